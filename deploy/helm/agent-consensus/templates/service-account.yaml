{{- /* The issuer has its own account, because its Role can read the root CA and the join tokens. */}}
{{- $accounts := dict "" .Values.serviceAccount }}
{{- if include "acp.hasIssuer" . }}{{ $_ := set $accounts "issuer" .Values.issuer.serviceAccount }}{{ end }}
{{- range $component, $account := $accounts }}
{{- if dig "create" true $account }}
{{- $context := dict "root" $ "component" $component }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "acp.serviceAccountName" $context | quote }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "acp.labels" $context | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
