apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: node
  labels: {app: acp-node}
spec:
  serviceName: acp
  replicas: 4
  ordinals: {start: 1} # node-1 to node-4
  podManagementPolicy: Parallel # A node becomes ready only when it can reach its peers.
  updateStrategy: {type: RollingUpdate} # Each pod must be ready before the next pod restarts.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app: acp-node}
  template:
    metadata:
      labels: {app: acp-node}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Set the group only on a new volume. Otherwise the key files become group-readable, and the node rejects them.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: acp-node}
      initContainers:
        # Generates the node's keys on its own volume, and waits for the certificate bundle from the CA.
        - name: enroll
          image: agent-consensus
          command: [sh, /opt/acp/bin/node.sh, enroll]
          env: &env
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: ADDRESS, value: "$(NAME).acp:7001"}
            - {name: ACP_INBOX, value: /exchange}
            - {name: ACP_METRICS, value: "0.0.0.0:9101"} # Use "[::]:9101" if pods have only IPv6.
          securityContext: &hardened
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: &resources
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts: &mounts
            - {name: node-dir, mountPath: /var/lib/acp}
            - {name: exchange, mountPath: /exchange, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: node
          image: agent-consensus
          command: [acp, node, run]
          ports:
            - {name: grpc, containerPort: 7001}
            - {name: metrics, containerPort: 9101}
          env: *env
          securityContext: *hardened
          resources: *resources
          volumeMounts: *mounts
          # The kubelet does not support mutual TLS, so the probes run in the container and use the node's local socket.
          startupProbe:
            exec: {command: [acp, node, health]}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 60 # Five minutes. Startup normally takes seconds, regardless of the audit log's size.
          # Liveness does not depend on a quorum, because restarting a node cannot restore a quorum.
          livenessProbe:
            exec: {command: [acp, node, health]}
            periodSeconds: 30
            timeoutSeconds: 15
            failureThreshold: 4
          readinessProbe:
            exec: {command: [acp, node, health, --service, ready]}
            periodSeconds: 15
            timeoutSeconds: 10
            failureThreshold: 2
      volumes:
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
        # Public files only: invitation.json and NAME.bundle.json of each pod.
        - name: exchange
          configMap: {name: acp-exchange, optional: true}
  volumeClaimTemplates:
    - metadata: {name: node-dir}
      spec:
        accessModes: [ReadWriteOncePod] # Two nodes must never run with the same signing key.
        resources: {requests: {storage: 10Gi}}
