# The agent support-bot, with a sidecar that holds the key. The guide is deploy/docs/operate/kubernetes.md.
#
# The manifest needs the ConfigMap support-bot with agent.py. Replace the two placeholders in capital letters with the
# output of `acp admin issuer token`. Neither value is secret.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: support-bot
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: support-bot
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: support-bot}
  template:
    metadata:
      labels: {app.kubernetes.io/name: support-bot}
      annotations: {kubectl.kubernetes.io/default-container: agent}
    spec:
      serviceAccountName: support-bot
      automountServiceAccountToken: false
      enableServiceLinks: false
      # With a shared process namespace, the agent could read the sidecar's key through /proc.
      shareProcessNamespace: false
      terminationGracePeriodSeconds: 15
      securityContext:
        runAsNonRoot: true
        # Both containers need the same user, because only the sidecar's user can open the socket.
        runAsUser: 10001
        runAsGroup: 10001
        # Do not set fsGroup. The kubelet would make the key group-readable, and the sidecar would reject it.
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Generates this pod's key, and gets a TLS certificate for it.
        - name: join
          image: agent-consensus:0.5.0
          command:
            - acp
            - join
            - JOIN_TOKEN
            - --service-account-token=/join/token
            - --dir=/var/lib/acp/enforcer
            - --wait
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: &resources
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/acp}
            - {name: token, mountPath: /join, readOnly: true}
        # A native sidecar: it starts before the agent, and stops after it.
        - name: sidecar
          restartPolicy: Always
          image: agent-consensus:0.5.0
          command:
            - acp
            - sidecar
            - --dir=/var/lib/acp/enforcer
            - --agent=support-bot=unix:/run/acp/sidecar.sock
            - --metrics=0.0.0.0:9101
          ports:
            - {name: metrics, containerPort: 9101}
          # The agent starts when the sidecar has a fresh status list.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          securityContext: *restricted
          resources: *resources
          volumeMounts:
            - {name: data, mountPath: /var/lib/acp}
            - {name: token, mountPath: /join, readOnly: true}
            - {name: socket, mountPath: /run/acp}
      containers:
        - name: agent
          # Use your agent's image, with the package agent-consensus installed.
          image: agent-consensus:0.5.0
          # The supervisor stops the agent on a hold, and refuses to start it again until the hold ends.
          command: [acp, supervise, --agent=support-bot, --dir=/status, --]
          args: [python, /app/agent.py]
          env:
            - {name: ACP_SIDECAR, value: "unix:/run/acp/sidecar.sock"}
          # An agent can disable a supervisor that has the same user. The kubelet then stops the container.
          livenessProbe:
            httpGet: {path: /gate/support-bot, port: 9101}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 4
            terminationGracePeriodSeconds: 1
          securityContext: *restricted
          resources: *resources
          volumeMounts:
            - {name: socket, mountPath: /run/acp, readOnly: true}
            # The supervisor reads only these public parts of the sidecar's directory. The two files stay as they were
            # when the container started, and later changes of the voters arrive with the status list.
            - {name: data, mountPath: /status/genesis.json, subPath: enforcer/genesis.json, readOnly: true}
            - {name: data, mountPath: /status/epochs.json, subPath: enforcer/epochs.json, readOnly: true}
            - {name: data, mountPath: /status/gate, subPath: enforcer/gate, readOnly: true}
            - {name: program, mountPath: /app, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: data, emptyDir: {}}
        # Never mount this volume in the agent's container. The token lets its holder get a TLS certificate.
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: "AUDIENCE", expirationSeconds: 600}
        - {name: socket, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
        - {name: program, configMap: {name: support-bot}}
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
---
# Another pod could flood the probe's port until the kubelet stops the agent. Add a rule for any port that your agent serves.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: support-bot
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: support-bot}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 9101}
