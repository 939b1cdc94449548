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

{{/* The resources of a node's container, as JSON. Takes the chart's context. */}}
{{- define "acp.nodeResources" -}}
{{- .Values.node.resources | default (dict "requests" (dict "cpu" "100m" "memory" "256Mi") "limits" (dict "memory" "1Gi")) | toJson }}
{{- end }}

{{/*
The node's `memory_mib`: seven eighths of its container's limit, unless the settings have a lower value. The rest is for
the kernel, and for the commands that an operator runs in the container. Takes the chart's context.
*/}}
{{- define "acp.memoryMib" -}}
{{- $settings := .Values.node.settings }}
{{- $mib := $settings.memory_mib | default 1024 | int64 }}
{{- with include "acp.nodeResources" . | fromJson | dig "limits" "memory" "" }}
  {{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
  {{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
  {{- if not (hasKey $units $unit) }}
    {{- fail (printf "node.resources.limits.memory is %v. Use a size such as 1536Mi or 2Gi." .) }}
  {{- end }}
  {{- $most := divf (mulf (trimSuffix $unit (toString .)) (get $units $unit) 0.875) 1048576 | floor | int64 }}
  {{- $mib = $settings.memory_mib | default $most | int64 }}
  {{- if gt $mib $most }}
    {{- fail (printf "node.settings.memory_mib is %d, but node.resources.limits.memory allows %d. Remove the setting, or raise the limit." $mib $most) }}
  {{- end }}
{{- end }}
{{- $least := dig "permits" "workers" 1 $settings | mul 176 | add 264 }}
{{- if lt $mib $least }}
  {{- fail (printf "The node would get a memory_mib of %d, but needs %d. Raise node.resources.limits.memory, of which the node gets seven eighths." $mib $least) }}
{{- end }}
{{- $mib }}
{{- end }}

{{/* The settings file of a node. Takes the chart's context. */}}
{{- define "acp.settings" -}}
{{- $tables := deepCopy .Values.node.settings }}
{{- $_ := set $tables "policy" ($tables.policy | default (dict "kind" "file")) }}
{{- if eq $tables.policy.kind "file" }}
  {{- $_ := set $tables.policy "file" "." }}
{{- end }}
{{- $_ := set $tables "monitoring" (dict "listen" "0.0.0.0:9101") }}
memory_mib = {{ include "acp.memoryMib" . }}
{{- with $tables.archive_dir }}
archive_dir = {{ toJson . }}
{{- end }}
{{- with $tables.archive_mib }}
archive_mib = {{ int64 . }}
{{- end }}
{{- if $tables.delete_old_archives }}
delete_old_archives = true
{{- end }}
{{ range $name, $table := omit $tables "memory_mib" "archive_dir" "archive_mib" "delete_old_archives" }}
{{- include "acp.tomlTable" (dict "name" $name "table" $table) }}
{{- end }}
{{- end }}

{{/* The data of the ConfigMap with the policy's files. Takes the chart's context. */}}
{{- define "acp.policyFiles" -}}
{{- $files := deepCopy .Values.node.files }}
{{- if and (empty $files) (eq (dig "policy" "kind" "file" .Values.node.settings) "file") }}
  {{- $_ := set $files "policy.toml" "# No tool has labels. Put your policy files in node.files.\n" }}
{{- end }}
{{- toYaml $files }}
{{- end }}

{{/*
The chart's own files, which share /config with the policy's files. A voter loads each *.toml there as a policy file, so
the settings files have another suffix. Takes the chart's context.
*/}}
{{- define "acp.nodeFiles" -}}
{{- $files := dict }}
{{- $settings := include "acp.settings" . | trim }}
{{- range $index := include "acp.indexes" . | fromJsonArray }}
{{- $_ := set $files (printf "%s-node-%v.conf" $.Release.Name $index) (print $settings "\n") }}
{{- end }}
{{- $_ := set $files "restore.sh" (.Files.Get "files/restore.sh") }}
{{- toYaml $files }}
{{- end }}
