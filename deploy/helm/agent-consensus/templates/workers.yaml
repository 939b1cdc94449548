{{- if .Values.workers.replicas }}
{{- $workers := .Values.workers }}
{{- $node := .Values.node }}
{{- range $index := include "acp.indexes" . | fromJsonArray }}
{{- $context := dict "root" $ "component" "workers" "name" (print "workers-" $index) "index" $index }}
{{- $voterPod := printf "%s-node-%v" $.Release.Name $index }}
{{- $selector := merge (dict "agent-consensus/node" $voterPod) (include "acp.selector" $context | fromYaml) }}
{{- $credentials := include "acp.workerCredentials" $context }}
{{- $metadata := include "acp.podMetadata" (merge (dict "configuration" (print $credentials (toJson $node.files))) $context) | fromYaml }}
{{- if not $workers.existingSecret }}
---
# The workers decide this voter's verdicts, so they share neither the key nor the token with another voter's workers.
apiVersion: v1
kind: Secret
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
data: {{ $credentials }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  selector: {{ toJson $selector }}
  ports:
    - {name: https, port: 8443, targetPort: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ toJson $selector }}
{{- if dig "enabled" true $.Values.networkPolicy }}
{{- $egress := $.Values.networkPolicy.nodeEgress }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ toJson $selector }}
  policyTypes: [Ingress{{ if $egress }}, Egress{{ end }}]
  ingress:
    - ports: [{protocol: TCP, port: 8443}]
      from:
        - podSelector:
            matchLabels: {statefulset.kubernetes.io/pod-name: {{ $voterPod }}}
  {{- with $egress }}
  egress:
    - ports: [{protocol: UDP, port: 53}, {protocol: TCP, port: 53}]
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  replicas: {{ $workers.replicas }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      {{- merge (dict "labels" (deepCopy $selector)) $metadata | toYaml | nindent 6 }}
    spec:
      {{- include "acp.pod" $context | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ toJson $selector }}
      containers:
        - name: workers
          {{- include "acp.container" $ | nindent 10 }}
          command: [acp, policy, serve]
          args:
            - --listen=0.0.0.0:8443
            - --token-file=/run/acp/workers/token
            - --tls-cert=/run/acp/workers/tls.crt
            - --tls-key=/run/acp/workers/tls.key
            {{- with dig "policy" "file" "" $node.settings }}
            - --file=/config/{{ . }}
            {{- end }}
            {{- with dig "permits" "timeout_seconds" 0 $node.settings }}
            - --policy-timeout={{ . }}
            {{- end }}
          env:
            - {name: PYTHONPATH, value: /config}
            {{- with $node.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: https, containerPort: 8443}
          # A worker listens only after it has loaded the monitor, which may download a model.
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 30
            timeoutSeconds: 15
            failureThreshold: 4
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 10
          resources: {{ $workers.resources | default (dict "requests" (dict "cpu" "100m" "memory" "192Mi") "limits" (dict "memory" "1Gi")) | toJson }}
          volumeMounts:
            - {name: credentials, mountPath: /run/acp/workers, readOnly: true}
            - {name: config, mountPath: /config, readOnly: true}
            - {name: cache, mountPath: /var/lib/acp}
            - {name: tmp, mountPath: /tmp}
            {{- if $node.secret }}
            - {name: secret, mountPath: /run/acp/secrets, readOnly: true}
            {{- end }}
      volumes:
        - {name: credentials, secret: {secretName: {{ include "acp.workerSecret" $context | quote }}, defaultMode: 0440}}
        - {name: config, configMap: {name: {{ $.Release.Name }}-node}}
        - {name: cache, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- with $node.secret }}
        - {name: secret, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
{{- end }}
