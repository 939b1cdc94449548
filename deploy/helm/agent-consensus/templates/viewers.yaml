{{- /* The publisher, the console and the notifier. None of them mounts a node's volume. */}}
{{- range $component := include "acp.viewers" . | fromJsonArray }}
{{- $context := dict "root" $ "component" $component }}
{{- $values := get $.Values $component }}
{{- $name := print $.Release.Name "-" $component }}
{{- if eq $component "publisher" }}
---
{{ include "acp.service" (merge (dict "service" $values.service "port" 8080 "target" "http") $context) }}
{{- else if $values.origin }}
---
{{ include "acp.service" (merge (dict "service" $values.service "port" (include "acp.port" $values.origin) "target" "https") $context) }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: 1
  # With this policy, an update also replaces a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "acp.selector" $context | nindent 6 }}
  template:
    metadata:
      {{- include "acp.podMetadata" $context | nindent 6 }}
    spec:
      {{- include "acp.pod" $context | nindent 6 }}
      initContainers:
        - name: join
          {{- include "acp.container" $ | nindent 10 }}
          command: [acp, join, --wait, --token-file=/join/token, --role=viewer, --dir=/var/lib/acp/viewer]
          {{- with $.Values.voter.clusterId }}
          args: [--cluster-id={{ . }}]
          {{- end }}
          {{- include "acp.resources" $values.resources | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/acp}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /join, readOnly: true}
            {{- include "acp.extraMounts" $context | indent 12 }}
      containers:
        - name: {{ $component }}
          {{- include "acp.container" $ | nindent 10 }}
          env:
            - {name: ACP_DIR, value: /var/lib/acp/viewer}
          {{- if eq $component "publisher" }}
          command: [acp, service, publish, /var/lib/acp/status-list, --listen=0.0.0.0:8080, --metrics=0.0.0.0:9102]
          ports:
            - {name: http, containerPort: 8080}
            - {name: metrics, containerPort: 9102}
          startupProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 900}
          readinessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /metrics, port: metrics}, periodSeconds: 30, timeoutSeconds: 15}
          {{- else if eq $component "notifier" }}
          command: [acp, service, notify, --config=/secret/notify.toml, --state=/var/lib/acp/notify.state]
          {{- else if $values.origin }}
          command:
            - acp
            - console
            - --origin={{ $values.origin }}
            - --listen=0.0.0.0:8443
            - --tls-cert=/secret/tls.crt
            - --tls-key=/secret/tls.key
          ports:
            - {name: https, containerPort: 8443}
          readinessProbe: {tcpSocket: {port: https}, periodSeconds: 5}
          {{- else }}
          # The sign-in link goes to a file, because more users can read a pod's log than can run commands in the pod.
          command: [sh, -ec, "exec acp console --port=8080 --forwarded > /tmp/link"]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 5}
          {{- end }}
          {{- include "acp.resources" $values.resources | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/acp}
            - {name: tmp, mountPath: /tmp}
            {{- if or $values.configSecret $values.tlsSecret }}
            - {name: secret, mountPath: /secret, readOnly: true}
            {{- end }}
            {{- include "acp.extraMounts" $context | indent 12 }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory}}
        - name: token
          secret:
            defaultMode: 0440
            {{- if $values.tokenSecret }}
            secretName: {{ quote $values.tokenSecret }}
            optional: true
            {{- else }}
            # The pod starts once the issuer has added this key.
            secretName: {{ $name }}-token
            items: [{key: token, path: token}]
            {{- end }}
        {{- with or $values.configSecret $values.tlsSecret }}
        - {name: secret, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- include "acp.extraVolumes" $context | indent 8 }}
  volumeClaimTemplates:
    {{- include "acp.claim" (dict "root" $ "name" "data" "size" "1Gi") | nindent 4 }}
{{- end }}
