# Allows traffic between nodes, from client pods with the label acp-client, and from Prometheus in the namespace
# "monitoring" to the metrics port. All other traffic is blocked in both directions, except for DNS.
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
