# Sends notifications about missing votes. This file is not part of the Kustomize base.
# Issue a viewer's TLS certificate (deploy/docs/operate/access-control.md), and run these commands in its directory:
#     kubectl create secret generic acp-notify --from-file=notify.toml --from-file=clients/viewer.crt \
#         --from-file=clients/viewer.key --from-file=ca/ca.crt --from-file=genesis.json
#     kubectl apply -f PATH/TO/notify.yaml
# When the pod is recreated, it repeats the notifications for open proposals.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: notify
  namespace: agent-consensus
spec:
  replicas: 1
  strategy: {type: Recreate} # Two pods would send every notification twice.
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
        # A Secret's files are group-readable, and `acp` rejects such a private key, so copy the files with mode 0600.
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
