# Tells approvers which votes are missing. No part of the base: kubectl apply -f notify.yaml, once its Secret is there, made in
# the directory of a viewer (README.md in deploy/ says how one gets a certificate):
#     kubectl create secret generic acp-notify --from-file=notify.toml --from-file=clients/viewer.crt \
#         --from-file=clients/viewer.key --from-file=ca/ca.crt --from-file=genesis.json
# When the pod moves, approvers hear again of what is open.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: notify
  namespace: agent-consensus
spec:
  replicas: 1
  strategy: {type: Recreate} # two would say everything twice
  selector:
    matchLabels: {app: acp-notify}
  template:
    metadata:
      labels: {app: acp-notify, acp-client: "true"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Files of a Secret can be read by their group, and `acp` takes no such key.
        - name: files
          image: agent-consensus:0.1.0
          command: [sh, -c, "umask 077 && cd /secret && cp -rL clients ca genesis.json notify.toml /home/acp/"]
          securityContext: &hardened
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: node-dir, mountPath: /home/acp}
      containers:
        - name: notify
          image: agent-consensus:0.1.0
          command: [acp, service, notify, --dir, /home/acp, --role, viewer, --config, /home/acp/notify.toml]
          securityContext: *hardened
          resources:
            requests: {cpu: 20m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: node-dir, mountPath: /home/acp}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: node-dir, emptyDir: {medium: Memory, sizeLimit: 16Mi}}
        - {name: tmp, emptyDir: {sizeLimit: 16Mi}}
        - name: secret
          secret:
            secretName: acp-notify
            items:
              - {key: notify.toml, path: notify.toml}
              - {key: genesis.json, path: genesis.json}
              - {key: ca.crt, path: ca/ca.crt}
              - {key: viewer.crt, path: clients/viewer.crt}
              - {key: viewer.key, path: clients/viewer.key}
