{{/* Checks that values.schema.json cannot express with a useful message. */}}

{{/* Fail if "value", or any value inside it, is set. Takes "path" and "reason". */}}
{{- define "acp.rejectIfSet" }}
{{- if kindIs "map" .value }}
  {{- range $key, $value := .value }}
    {{- include "acp.rejectIfSet" (dict "path" (printf "%s.%s" $.path $key) "value" $value "reason" $.reason) }}
  {{- end }}
{{- else if or .value (has (kindOf .value) (list "bool" "float64" "int64")) }}
  {{- fail (printf "%s has no effect %s. Remove the value." .path .reason) }}
{{- end }}
{{- end }}

{{/* Fail unless "value" is set. Takes "path" and "advice". */}}
{{- define "acp.require" }}
{{- if not .value }}{{ fail (printf "%s is required. %s" .path .advice) }}{{ end }}
{{- end }}

{{- define "acp.validateMode" }}
{{- $values := .Values }}
{{- include "acp.require" (dict "path" "mode" "value" $values.mode "advice" "Use --set mode=trial to evaluate the product, or the modes issuer and voter in production.") }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$" .Release.Name) }}
  {{- fail (printf "The release name %q cannot be part of a Service's name. Use at most 40 lowercase letters, digits and hyphens, starting with a letter." .Release.Name) }}
{{- end }}
{{- $unused := dict
  "trial" (list "voter" "node.paused" "issuer.founders" "publisher.tokenSecret" "console.tokenSecret" "notifier.tokenSecret" "intake.tokenSecret")
  "issuer" (list "voter" "node" "backup" "publisher.tokenSecret" "console.tokenSecret" "notifier.tokenSecret" "intake.tokenSecret" "networkPolicy.nodeEgress")
  "voter" (list "issuer" "publisher.enabled" "console.enabled" "intake.replicas") }}
{{- range $path := get $unused $values.mode }}
  {{- $value := $values.AsMap }}
  {{- range splitList "." $path }}{{ $value = get $value . }}{{ end }}
  {{- include "acp.rejectIfSet" (dict "path" $path "value" $value "reason" (print "in mode " $values.mode)) }}
{{- end }}
{{- if eq $values.mode "voter" }}
  {{- include "acp.require" (dict "path" "voter.tokenSecret" "value" $values.voter.tokenSecret "advice" "Name the Secret whose key `token` contains the voter's join token.") }}
  {{- include "acp.require" (dict "path" "voter.address" "value" $values.voter.address "advice" "Set the HOST:PORT at which the other voters reach this voter.") }}
  {{- $tokens := compact (list $values.voter.tokenSecret $values.publisher.tokenSecret $values.console.tokenSecret $values.notifier.tokenSecret $values.intake.tokenSecret) }}
  {{- if ne (len $tokens) (len (uniq $tokens)) }}
    {{- fail (printf "Two workloads share a tokenSecret in %v. A join token works once, so give each workload its own Secret." $tokens) }}
  {{- end }}
{{- else if eq $values.mode "issuer" }}
  {{- include "acp.require" (dict "path" "issuer.founders" "value" $values.issuer.founders "advice" "List the names of the founding voters, such as {node-1}. You can add voters later.") }}
{{- end }}
{{- if $values.image.digest }}
  {{- include "acp.rejectIfSet" (dict "path" "image.tag" "value" $values.image.tag "reason" "with image.digest") }}
{{- end }}
{{- end }}

{{- define "acp.validateServices" }}
{{- $values := .Values }}
{{- $viewers := include "acp.viewers" . | fromJsonArray }}
{{- range $component := list "publisher" "console" "notifier" }}
  {{- if not (has $component $viewers) }}
    {{- $switch := ternary "tokenSecret" (ternary "configSecret" "enabled" (eq $component "notifier")) (eq $values.mode "voter") }}
    {{- include "acp.rejectIfSet" (dict "path" $component "value" (omit (get $values $component) "enabled") "reason" (printf "without %s.%s" $component $switch)) }}
  {{- end }}
{{- end }}
{{- if has "notifier" $viewers }}
  {{- include "acp.require" (dict "path" "notifier.configSecret" "value" $values.notifier.configSecret "advice" "Name the Secret whose key `notify.toml` contains the notifier's configuration.") }}
{{- end }}
{{- if $values.console.origin }}
  {{- include "acp.require" (dict "path" "console.tlsSecret" "value" $values.console.tlsSecret "advice" "Name the TLS Secret with the web server certificate for console.origin.") }}
{{- else }}
  {{- include "acp.rejectIfSet" (dict "path" "console" "value" (pick $values.console "tlsSecret" "service") "reason" "without console.origin") }}
{{- end }}
{{- if not (include "acp.hasBackups" .) }}
  {{- include "acp.rejectIfSet" (dict "path" "backup" "value" (omit $values.backup "enabled") "reason" "without backup.enabled") }}
{{- end }}
{{- if not (dig "enabled" true $values.networkPolicy) }}
  {{- include "acp.rejectIfSet" (dict "path" "networkPolicy" "value" (omit $values.networkPolicy "enabled") "reason" "without networkPolicy.enabled") }}
{{- else if not (has "publisher" $viewers) }}
  {{- include "acp.rejectIfSet" (dict "path" "networkPolicy.statusListReaders" "value" $values.networkPolicy.statusListReaders "reason" "without a publisher") }}
{{- else if has $values.publisher.service.type (list "NodePort" "LoadBalancer") }}
  {{- include "acp.require" (dict "path" "networkPolicy.statusListReaders" "value" $values.networkPolicy.statusListReaders "advice" (printf "publisher.service.type is %s, but by default only pods may download the status list. List all readers, such as [{ipBlock: {cidr: 10.0.0.0/8}}, {namespaceSelector: {}}]." $values.publisher.service.type)) }}
{{- end }}
{{- if and $values.issuer.service.type (ne $values.issuer.service.type "ClusterIP") }}
  {{- include "acp.require" (dict "path" "issuer.address" "value" $values.issuer.address "advice" "Set the HOST:PORT at which hosts outside Kubernetes reach the issuer's Service.") }}
{{- end }}
{{- range $key := list "name" "instance" "component" }}
  {{- if hasKey $values.podLabels (print "app.kubernetes.io/" $key) }}
    {{- fail (printf "podLabels contains app.kubernetes.io/%s, by which the chart selects its pods. Use another label." $key) }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "acp.validateIntake" }}
{{- $intake := .Values.intake }}
{{- $policy := .Values.networkPolicy }}
{{- if include "acp.hasIntake" . }}
  {{- include "acp.require" (dict "path" "intake.configSecret" "value" $intake.configSecret "advice" "Name the Secret that contains `intake.toml` and the senders' tokens.") }}
  {{- include "acp.require" (dict "path" "intake.tlsSecret" "value" $intake.tlsSecret "advice" "Name the TLS Secret with a server certificate that the senders of alerts trust.") }}
  {{- if $policy.clients }}
    {{- include "acp.require" (dict "path" "networkPolicy.alertSenders" "value" $policy.alertSenders "advice" "networkPolicy.clients is set, but does not apply to the intake. List every source of alerts, such as the pods of Alertmanager and Falco.") }}
  {{- end }}
{{- else }}
  {{- $reason := printf "without intake.%s" (ternary "tokenSecret" "configSecret" (eq .Values.mode "voter")) }}
  {{- include "acp.rejectIfSet" (dict "path" "intake" "value" $intake "reason" $reason) }}
  {{- include "acp.rejectIfSet" (dict "path" "networkPolicy.alertSenders" "value" $policy.alertSenders "reason" $reason) }}
{{- end }}
{{- end }}

{{- define "acp.validateIdentity" }}
{{- range $path, $account := dict "serviceAccount" .Values.serviceAccount "issuer.serviceAccount" .Values.issuer.serviceAccount }}
  {{- if not (dig "create" true $account) }}
    {{- include "acp.require" (dict "path" (print $path ".name") "value" $account.name "advice" "Name the existing service account.") }}
    {{- include "acp.rejectIfSet" (dict "path" (print $path ".annotations") "value" $account.annotations "reason" "on an existing service account") }}
  {{- end }}
{{- end }}
{{- $issuer := include "acp.serviceAccountName" (dict "root" . "component" "issuer") }}
{{- $shared := list "default" (print .Release.Name "-discovery") (include "acp.serviceAccountName" (dict "root" . "component" "")) }}
{{- if and (include "acp.hasIssuer" .) (has $issuer $shared) }}
  {{- fail (printf "issuer.serviceAccount.name is %s, which other pods use too. That account can read the root CA, so give the issuer its own." $issuer) }}
{{- end }}
{{- $group := int64 .Values.podSecurityContext.fsGroup }}
{{- $isSystemGroup := or (eq $group 65534) (and (gt $group 0) (lt $group 100)) }}
{{- if or $isSystemGroup (and (eq $group 10001) (ne (include "acp.user" .) "10001")) }}
  {{- fail (printf "podSecurityContext.fsGroup is %d, which belongs to another user of the image, so `acp` would reject the mounted Secrets. Choose another ID, or null if your platform assigns one." $group) }}
{{- end }}
{{- end }}

{{/* Each extraVolumeMounts must mount exactly the extraVolumes beside it. It could otherwise expose a join token. */}}
{{- define "acp.validateVolumes" }}
{{- $taken := list "backups" "config" "credentials" "data" "discovery" "home" "intake-tls" "passphrase" "prepare-tmp" "secret" "tmp" "token" }}
{{- range $component := prepend (include "acp.workloads" . | fromJsonArray) "" }}
  {{- $values := get $.Values $component | default $.Values }}
  {{- $prefix := and $component (print $component ".") }}
  {{- $names := list }}
  {{- range $values.extraVolumes }}
    {{- if has .name (concat $taken $names) }}
      {{- fail (printf "%sextraVolumes contains %q, which is the name of another volume. Choose another name." $prefix .name) }}
    {{- end }}
    {{- $names = append $names .name }}
  {{- end }}
  {{- $unmounted := $names }}
  {{- range $values.extraVolumeMounts }}
    {{- if not (has .name $names) }}
      {{- fail (printf "%sextraVolumeMounts contains %q. Add that volume to %sextraVolumes." $prefix .name $prefix) }}
    {{- end }}
    {{- $unmounted = without $unmounted .name }}
  {{- end }}
  {{- with $unmounted }}
    {{- fail (printf "%sextraVolumes contains %q, which has no effect. Add it to %sextraVolumeMounts." $prefix (first .) $prefix) }}
  {{- end }}
  {{- if not $component }}{{ $taken = concat $taken $names }}{{ end }}
{{- end }}
{{- end }}

{{/* The number of seconds in a duration such as 30s or 1m. */}}
{{- define "acp.seconds" -}}
{{ mul (regexFind "^[0-9]+" .) (get (dict "s" 1 "m" 60 "h" 3600 "d" 86400) (trunc -1 .)) }}
{{- end }}

{{- define "acp.validateMonitoring" }}
{{- range $path, $values := pick .Values "serviceMonitor" "prometheusRule" }}
  {{- if not $values.enabled }}
    {{- $unused := ternary (omit $values "enabled") (omit $values "enabled" "labels") (empty $.Values.serviceMonitor.enabled) }}
    {{- include "acp.rejectIfSet" (dict "path" $path "value" $unused "reason" (printf "without %s.enabled" $path)) }}
  {{- end }}
{{- end }}
{{- $monitor := .Values.serviceMonitor }}
{{- if .Values.prometheusRule.enabled }}
  {{- include "acp.require" (dict "path" "serviceMonitor.enabled" "value" $monitor.enabled "advice" "The alerts of prometheusRule select the labels that the ServiceMonitor sets.") }}
{{- end }}
{{- if and $monitor.enabled (ne .Values.mode "trial") }}
  {{- include "acp.require" (dict "path" "serviceMonitor.cluster" "value" $monitor.cluster "advice" "Set the same name in the releases of all voters and the issuer, so that the alerts count them together.") }}
{{- end }}
{{- $interval := $monitor.interval | default "15s" }}
{{- with $monitor.scrapeTimeout }}
  {{- if gt (include "acp.seconds" . | int) (include "acp.seconds" $interval | int) }}
    {{- fail (printf "serviceMonitor.scrapeTimeout is %s, so Prometheus would ignore the ServiceMonitor. Use at most the interval, %s." . $interval) }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "acp.validatePolicy" }}
{{- $node := .Values.node }}
{{- $policy := $node.settings.policy | default dict }}
{{- if hasKey $policy "file" }}
  {{- fail "node.settings.policy.file is set, but the voters load every *.toml in node.files. Remove the value." }}
{{- end }}
{{- if and $node.existingConfigMap $node.files }}
  {{- fail "node.files has no effect with node.existingConfigMap. Move the files to that ConfigMap, and remove the value." }}
{{- end }}
{{- if eq ($policy.kind | default "file") "manual" }}
  {{- include "acp.rejectIfSet" (dict "path" "node.existingConfigMap" "value" $node.existingConfigMap "reason" "with the manual policy") }}
{{- end }}
{{- $policyFiles := dict }}
{{- range $name, $text := $node.files }}
  {{- if and (hasSuffix ".toml" $name) (eq ($policy.kind | default "file") "file") }}
    {{- $_ := set $policyFiles $name $text }}
  {{- end }}
{{- end }}
{{- $texts := values $policyFiles | join "\n" }}
{{- range $name, $_ := $node.files }}
  {{- if or (eq $name "restore.sh") (hasPrefix (print $.Release.Name "-node-") $name) }}
    {{- fail (printf "node.files contains %q, which is the name of one of the chart's own files. Choose another name." $name) }}
  {{- end }}
  {{- $isModule := and (hasSuffix ".py" $name) (contains "entry" $texts) }}
  {{- if not (or $isModule (hasKey $policyFiles $name) (contains (print $name "\"") $texts)) }}
    {{- fail (printf "node.files contains %q, which has no effect because the policy does not use it. Remove the file. A policy file's name must end with .toml, and needs the kind file. A module needs a [voter] or a [[check]] that names it." $name) }}
  {{- end }}
{{- end }}
{{- range $node.env }}
  {{- if has .name (list "POD" "ACP_NODE_DIR") }}
    {{- fail (printf "node.env contains %s, which the chart sets itself. Remove the variable." .name) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The values that the volumes record at the first start. A later change would have no effect. */}}
{{- define "acp.fixedValues" -}}
mode: {{ .Values.mode }}
podSecurityContext.runAsUser: {{ include "acp.user" . | quote }}
podSecurityContext.fsGroup: {{ toJson .Values.podSecurityContext.fsGroup | quote }}
{{- if include "acp.hasIssuer" . }}
clusterDomain: {{ quote .Values.clusterDomain }}
issuer.address: {{ include "acp.issuerAddress" . | quote }}
issuer.clusterName: {{ .Values.issuer.clusterName | default .Release.Name | quote }}
issuer.founders: {{ include "acp.founders" . | fromJsonArray | join "," | quote }}
issuer.rules: {{ toJson .Values.issuer.rules }}
issuer.recovery: {{ and .Values.issuer.recovery (sha256sum .Values.issuer.recovery) | quote }}
{{- end }}
{{- end }}

{{- define "acp.validateUpgrade" }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-fixed") }}
{{- if $installed }}
  {{- range $path, $value := include "acp.fixedValues" . | fromYaml }}
    {{- $previous := get $installed.data $path }}
    {{- if ne $previous $value }}
      {{- fail (printf "%s cannot change from %q to %q after installation. Restore the value. To add a voter, install a `voter` release with a new join token. For other changes to the voters or the voting rules, create a proposal with `acp admin`." $path $previous $value) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
