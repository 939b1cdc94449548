{{/* The parts of the monitor workers that the nodes' templates need too. */}}

{{/*
The data of the Secret for one voter's workers, as JSON. Takes "root" and "index". An upgrade keeps the installed
Secret. New credentials are stored in the values, so that all templates of one rendering get the same credentials.
*/}}
{{- define "acp.workerCredentials" -}}
{{- $name := include "acp.workerSecret" . }}
{{- $slot := print "credentials of " $name }}
{{- if not (hasKey .root.Values $slot) }}
  {{- $data := (lookup "v1" "Secret" .root.Release.Namespace $name).data | default dict }}
  {{- if not (or $data .root.Values.workers.existingSecret) }}
    {{- $pair := genSelfSignedCertWithKey "workers" nil nil 3650 (genPrivateKey "ecdsa") }}
    {{- $data = dict "token" (randAlphaNum 48 | b64enc) "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key) }}
  {{- end }}
  {{- $_ := set .root.Values $slot $data }}
{{- end }}
{{- get .root.Values $slot | toJson }}
{{- end }}

{{/* The name of that Secret. Takes "root" and "index". */}}
{{- define "acp.workerSecret" -}}
{{ .root.Values.workers.existingSecret | default (printf "%s-workers-%v" .root.Release.Name .index) }}
{{- end }}

{{/* The [policy] table of a voter that has workers, as JSON. Takes "root", "index" and "policy", the monitor's table. */}}
{{- define "acp.workerPolicy" -}}
{{- $host := include "acp.host" (dict "root" .root "name" (print "workers-" .index)) }}
{{- /* The final dot keeps the resolver from trying each search domain first. */}}
{{- $http := dict "protocol" "monitor" "url" (printf "https://%s.:8443" $host) "token_file" "/run/acp/workers/token" "pinned_certificate" "/run/acp/workers/tls.crt" }}
{{- merge (dict "kind" "http" "http" $http) (omit .policy "kind" "file") | toJson }}
{{- end }}

{{/* The remaining helpers take the chart's context. */}}

{{/* The text that changes when the credentials of any voter's workers change. */}}
{{- define "acp.workerChecksums" -}}
{{- if .Values.workers.replicas }}
{{- range $index := include "acp.indexes" . | fromJsonArray }}
{{- include "acp.workerCredentials" (dict "root" $ "index" $index) | sha256sum }}
{{- end }}
{{- end }}
{{- end }}

{{/* The nodes' volume with the token and the TLS certificate of each voter's workers. It lacks their private keys. */}}
{{- define "acp.workerVolume" -}}
- name: workers
  projected:
    defaultMode: 0440
    sources:
      {{- range $index := include "acp.indexes" . | fromJsonArray }}
      - secret:
          name: {{ include "acp.workerSecret" (dict "root" $ "index" $index) | quote }}
          items:
            {{- range list "token" "tls.crt" }}
            - {key: {{ . }}, path: {{ $.Release.Name }}-node-{{ $index }}/{{ . }}}
            {{- end }}
      {{- end }}
{{- end }}

{{- define "acp.validateWorkers" }}
{{- $workers := .Values.workers }}
{{- $policy := .Values.node.settings.policy | default dict }}
{{- $kind := $policy.kind | default "monitor" }}
{{- if not $workers.replicas }}
  {{- include "acp.rejectIfSet" (dict "path" "workers" "value" (omit $workers "replicas") "reason" "without workers.replicas") }}
{{- else if ne $kind "monitor" }}
  {{- fail (printf "Workers run only the built-in monitor, but node.settings.policy.kind is %q. Set the kind to monitor, or remove workers.replicas." $kind) }}
{{- else }}
  {{- include "acp.rejectIfSet" (dict "path" "node.settings.policy.http" "value" $policy.http "reason" "with workers.replicas") }}
{{- end }}
{{- end }}
