{{/* Helpers that take a dict expect "root", the chart's context, and usually "component". */}}

{{- define "acp.selector" -}}
app.kubernetes.io/name: agent-consensus
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
{{- with .component }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{- define "acp.labels" -}}
{{ include "acp.selector" . }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ .root.Chart.Name }}-{{ .root.Chart.Version }}
{{- end }}

{{/* The name, namespace and labels of an object. The name is RELEASE-COMPONENT, or RELEASE-NAME if "name" is given. */}}
{{- define "acp.metadata" -}}
name: {{ .root.Release.Name }}-{{ .name | default .component }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- include "acp.labels" . | nindent 2 }}
{{- end }}

{{/* The metadata of a pod template. A change of the text in "configuration" restarts the pod. */}}
{{- define "acp.podMetadata" -}}
labels:
  {{- include "acp.selector" . | nindent 2 }}
  {{- with .root.Values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
annotations:
  kubectl.kubernetes.io/default-container: {{ .component }}
  {{- with .configuration }}
  checksum/configuration: {{ sha256sum . | quote }}
  {{- end }}
  {{- with .root.Values.podAnnotations }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The fields that all pods share. They meet the Pod Security level `restricted`. */}}
{{- define "acp.pod" -}}
{{- $values := .root.Values -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  {{- /* Otherwise each start makes the private keys group-readable, and `acp` rejects them. */}}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with pick $values "priorityClassName" "nodeSelector" "tolerations" }}
{{- range $key, $value := . }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. Takes the chart's context. */}}
{{- define "acp.container" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
image: {{ printf "%s@%s" $image.repository $image.digest | quote }}
{{- else -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default .Chart.AppVersion) | quote }}
{{- end }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The resources of a container other than a node. Takes the component's `resources` value. */}}
{{- define "acp.resources" -}}
{{- $default := dict "requests" (dict "cpu" "10m" "memory" "96Mi") "limits" (dict "memory" "512Mi") -}}
resources: {{ . | default $default | toJson }}
{{- end }}

{{/* An entry of volumeClaimTemplates. Takes "name" and "size". */}}
{{- define "acp.claim" -}}
- metadata:
    name: {{ .name }}
  spec:
    accessModes: [{{ .root.Values.accessMode }}]
    {{- with .root.Values.storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests: {storage: {{ .size }}}
{{- end }}

{{/* A Service with one port. Takes "service" (the values), "port" and "target", and "pod" to select a single pod. */}}
{{- define "acp.service" -}}
{{- $type := .service.type | default "ClusterIP" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "acp.metadata" . | nindent 2 }}
  {{- with .service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $type }}
  {{- if .pod }}
  {{- /* A voter becomes ready only after its peers have reached it. */}}
  publishNotReadyAddresses: true
  {{- end }}
  selector:
    {{- include "acp.selector" . | nindent 4 }}
    {{- with .pod }}
    statefulset.kubernetes.io/pod-name: {{ . }}
    {{- end }}
  ports:
    - name: {{ .target }}
      port: {{ .port }}
      targetPort: {{ .target }}
      {{- if and (eq $type "NodePort") (ne .component "publisher") }}
      nodePort: {{ .port }}
      {{- end }}
{{- end }}

{{/* The fully qualified name of the Service RELEASE-NAME. Takes "name". */}}
{{- define "acp.host" -}}
{{ .root.Release.Name }}-{{ .name }}.{{ .root.Release.Namespace }}.svc.{{ .root.Values.clusterDomain }}
{{- end }}

{{/* The port of a HOST:PORT address or of an HTTPS origin. */}}
{{- define "acp.port" -}}
{{ regexFind ":[0-9]+$" . | trimPrefix ":" | default "443" }}
{{- end }}

{{/* The remaining helpers take the chart's context. A condition is empty if it is false. */}}

{{/* The ordinals of the node pods, as a JSON list. */}}
{{- define "acp.indexes" -}}
{{ get (dict "trial" "[1, 2, 3, 4]" "voter" "[1]") .Values.mode | default "[]" }}
{{- end }}

{{- define "acp.hasNodes" }}{{ if has .Values.mode (list "trial" "voter") }}true{{ end }}{{ end }}

{{- define "acp.hasIssuer" }}{{ if has .Values.mode (list "trial" "issuer") }}true{{ end }}{{ end }}

{{- define "acp.hasBackups" }}{{ if and (include "acp.hasNodes" .) (dig "enabled" true .Values.backup) }}true{{ end }}{{ end }}

{{/* The enabled services that run with a viewer certificate, as a JSON list. */}}
{{- define "acp.viewers" -}}
{{- $enabled := list }}
{{- range $component := list "publisher" "console" "notifier" }}
  {{- $values := get $.Values $component }}
  {{- $inTrial := ternary $values.configSecret (dig "enabled" true $values) (eq $component "notifier") }}
  {{- if or (and (eq $.Values.mode "trial") $inTrial) (and (eq $.Values.mode "voter") $values.tokenSecret) }}
    {{- $enabled = append $enabled $component }}
  {{- end }}
{{- end }}
{{- toJson $enabled }}
{{- end }}

{{- define "acp.issuerAddress" -}}
{{ .Values.issuer.address | default (printf "%s:7443" (include "acp.host" (dict "root" . "name" "issuer"))) }}
{{- end }}

{{/* The names of the founding voters, as a JSON list. */}}
{{- define "acp.founders" -}}
{{ ternary (list "node-1" "node-2" "node-3" "node-4") .Values.issuer.founders (eq .Values.mode "trial") | toJson }}
{{- end }}
