{{/*
One TOML table and the tables inside it. Takes "name" and "table". Helm's toToml would write the integers of a values
file as floats. JSON strings, integers, Booleans and lists of them are also valid TOML.
*/}}
{{- define "acp.tomlTable" }}
[{{ .name }}]
{{- range $key, $value := .table }}
{{- if not (kindIs "map" $value) }}
{{ regexMatch "^[A-Za-z0-9_-]+$" $key | ternary $key (toJson $key) }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{ range $key, $value := .table }}
{{- if kindIs "map" $value }}
{{- include "acp.tomlTable" (dict "name" (printf "%s.%s" $.name $key) "table" $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings file of a node. Takes the chart's context. */}}
{{- define "acp.settings" -}}
{{- $tables := deepCopy .Values.node.settings }}
{{- $_ := set $tables "policy" ($tables.policy | default (dict "kind" "monitor")) }}
{{- $_ := set $tables "monitoring" (dict "listen" "0.0.0.0:9101") }}
{{- range $name, $table := $tables }}
{{- include "acp.tomlTable" (dict "name" $name "table" $table) }}
{{- end }}
{{- end }}

{{/* The data of the nodes' ConfigMap, which the pods mount at /config. Takes the chart's context. */}}
{{- define "acp.nodeFiles" -}}
{{- $files := deepCopy .Values.node.files }}
{{- $settings := include "acp.settings" . | trim }}
{{- range $index := include "acp.indexes" . | fromJsonArray }}
{{- $_ := set $files (printf "%s-node-%v.toml" $.Release.Name $index) (print $settings "\n") }}
{{- end }}
{{- $_ := set $files "restore.sh" (.Files.Get "files/restore.sh") }}
{{- toYaml $files }}
{{- end }}
