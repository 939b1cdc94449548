# Gives each pod a DNS name: node-1.acp, node-2.acp and so on. Pods that are not ready keep their names, so that the
# nodes can reconnect after the cluster has lost its quorum.
apiVersion: v1
kind: Service
metadata:
  name: acp
  labels: {app: acp-node}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: acp-node}
  ports:
    - {name: grpc, port: 7001, targetPort: grpc}
    - {name: metrics, port: 9101, targetPort: metrics}
