# Four nodes tolerate one fault, so only one pod may be drained at a time. Keep this value for a larger cluster too, so
# that the cluster survives a crash during a drain.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: acp
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: acp-node}
