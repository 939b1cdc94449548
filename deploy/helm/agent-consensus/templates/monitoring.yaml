{{- $context := dict "root" . "component" "metrics" }}
{{- $monitor := .Values.serviceMonitor }}
{{- $cluster := $monitor.cluster | default (printf "%s/%s" .Release.Namespace .Release.Name) }}
{{- range $monitor.relabelings }}
  {{- if and (eq (toString .targetLabel) "cluster") .replacement (not .sourceLabels) }}
    {{- $cluster = .replacement }}
  {{- else if has .targetLabel (list "cluster" "job") }}
    {{- fail (printf "serviceMonitor.relabelings changes the label %s, so the alerts would miss their targets. Remove that item. To name the cluster, set serviceMonitor.cluster." .targetLabel) }}
  {{- end }}
{{- end }}
{{- $expected := list }}
{{- if $monitor.enabled }}
{{- /* The alerts select these jobs. deploy/monitoring/prometheus.yaml gives them the same names. */}}
{{- $targets := dict
  "node" (dict "component" "node" "port" 9101 "job" "agent-consensus")
  "backup" (dict "component" "node" "port" 9105 "job" "agent-consensus-backup")
  "issuer" (dict "component" "issuer" "port" 9104 "job" "agent-consensus-issuer")
  "intake" (dict "component" "intake" "port" 9106 "job" "agent-consensus-intake")
  "publisher" (dict "component" "publisher" "port" 9102 "job" "agent-consensus-list") }}
{{- $running := include "acp.workloads" . | fromJsonArray }}
{{- if include "acp.hasBackups" . }}{{ $running = append $running "backup" }}{{ end }}
{{- range keys $targets }}{{ if not (has . $running) }}{{ $_ := unset $targets . }}{{ end }}{{ end }}
{{- $ordinals := dict "node" (include "acp.indexes" . | fromJsonArray) "intake" (include "acp.intakeReplicas" . | int | until) }}
{{- range $name := $running }}
  {{- $target := get $targets $name }}
  {{- $labels := dict "cluster" $cluster "namespace" $.Release.Namespace }}
  {{- if $target }}
    {{- range dig $target.component (list 0) $ordinals }}
      {{- $pod := printf "%s-%s-%v" $.Release.Name $target.component . }}
      {{- $own := dict "job" $target.job "instance" (print $.Release.Namespace "/" $pod) "pod" $pod }}
      {{- $expected = append $expected (dict "record" "acp_target_expected" "expr" "vector(1)" "labels" (merge $own $labels)) }}
    {{- end }}
  {{- else }}
    {{- $own := dict "statefulset" (print $.Release.Name "-" $name) }}
    {{- $expected = append $expected (dict "record" "acp_workload_expected" "expr" "vector(1)" "labels" (merge $own $labels)) }}
  {{- end }}
{{- end }}
{{- range $name, $target := $targets }}
---
# Metrics have their own Service, so that no load balancer exposes them.
apiVersion: v1
kind: Service
metadata:
  {{- include "acp.metadata" (merge (dict "name" (print $name "-metrics")) $context) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "acp.selector" (dict "root" $ "component" $target.component) | nindent 4 }}
  ports:
    - {name: {{ $name }}, port: {{ $target.port }}}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "acp.metadata" (merge (dict "labels" $monitor.labels) $context) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "acp.selector" $context | nindent 6 }}
  endpoints:
    {{- range $name, $target := $targets }}
    - port: {{ $name }}
      interval: {{ $monitor.interval | default "15s" }}
      {{- with $monitor.scrapeTimeout }}
      scrapeTimeout: {{ . }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $target.job }}}
        - action: replace
          targetLabel: cluster
          replacement: {{ quote $cluster }}
        # The default is the pod's IP address, with which a restarted voter would count as a further voter.
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
        {{- range $monitor.relabelings }}
        - {{ toJson . }}
        {{- end }}
      {{- with $monitor.metricRelabelings }}
      metricRelabelings: {{ toJson . }}
      {{- end }}
    {{- end }}
{{- end }}

{{- /* Every monitored release declares its pods, so that the alerts of one release can miss those of all. */}}
{{- $values := .Values.prometheusRule }}
{{- $hasAlerts := not (empty $values.enabled) }}
{{- if or $hasAlerts (and $monitor.enabled (or $values.labels (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PrometheusRule"))) }}
{{- $spec := ternary (.Files.Get "files/alerts.yaml" | fromYaml) (dict "groups" list) $hasAlerts }}
{{- $unknown := $values.disabled | default list }}
{{- range $group := $spec.groups }}
  {{- $rules := list }}
  {{- range $rule := $group.rules }}
    {{- $unknown = without $unknown $rule.alert }}
    {{- if $rule.alert }}{{ $_ := mergeOverwrite $rule.labels ($values.additionalRuleLabels | default dict) }}{{ end }}
    {{- if not (has $rule.alert $values.disabled) }}{{ $rules = append $rules $rule }}{{ end }}
  {{- end }}
  {{- $_ := set $group "rules" $rules }}
{{- end }}
{{- with $unknown }}
  {{- fail (printf "prometheusRule.disabled contains %s, which is not an alert. Use a name from the chart's files/alerts.yaml." (first .)) }}
{{- end }}
{{- $_ := set $spec "groups" (append $spec.groups (dict "name" "agent-consensus-expected" "rules" $expected)) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "acp.metadata" (merge (dict "name" "alerts" "labels" (ternary $values.labels ($values.labels | default $monitor.labels) $hasAlerts)) $context) | nindent 2 }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- end }}
