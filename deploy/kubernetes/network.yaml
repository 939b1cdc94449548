# Voters reach voters; clients need the label; metrics, which are plain HTTP, are for Prometheus in the namespace
# "monitoring". Everything else is closed, in both directions.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: acp
spec:
  podSelector:
    matchLabels: {app: acp-node}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: acp-node}
        - podSelector:
            matchLabels: {acp-client: "true"}
      ports:
        - {protocol: TCP, port: 7001}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {protocol: TCP, port: 9101}
  egress:
    - to:
        - podSelector:
            matchLabels: {app: acp-node}
      ports:
        - {protocol: TCP, port: 7001}
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
      ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
