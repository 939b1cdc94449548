{{- if include "acp.hasNodes" . }}
{{- $context := dict "root" . "component" "node" }}
{{- $name := print .Release.Name "-node" }}
{{- $node := .Values.node }}
{{- $backup := .Values.backup }}
{{- $isTrial := eq .Values.mode "trial" }}
{{- $indexes := include "acp.indexes" . | fromJsonArray }}
{{- $files := include "acp.nodeFiles" . }}
{{- $resources := include "acp.nodeResources" . | fromJson }}
{{- $storage := $node.storage | default "10Gi" }}
{{- $backupStorage := ternary ($backup.storage | default "10Gi") "none" (not (empty (include "acp.hasBackups" .))) }}
{{- $claims := printf "node.storage=%s backup.storage=%s storageClass=%s accessMode=%s" $storage $backupStorage .Values.storageClass .Values.accessMode }}
{{- $installedClaims := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "metadata" "annotations" "agent-consensus/claims" $claims }}
{{- if ne $installedClaims $claims }}
  {{- fail (printf "Kubernetes cannot change the voters' volumes from %q to %q. Restore the values. To resize the volumes or to change backup.enabled, resize the existing claims yourself, and first run: kubectl delete statefulset %s --cascade=orphan" $installedClaims $claims $name) }}
{{- end }}
{{- $address := .Values.voter.address | default (printf "$(POD).%s.svc.%s:7001" .Release.Namespace .Values.clusterDomain) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
data:
  {{- $files | nindent 2 }}
{{- if not $node.existingConfigMap }}
---
# The pods have no checksum of these files, because a node reloads its policy when Kubernetes updates the volume.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acp.metadata" (merge (dict "name" "node-files") $context) | nindent 2 }}
data:
  {{- include "acp.policyFiles" . | nindent 2 }}
{{- end }}
{{- range $index := $indexes }}
---
# The address of one voter. Its IP address outlives the pod, so peers never wait for a DNS cache after a restart.
{{ include "acp.service" (merge (dict "name" (print "node-" $index) "pod" (print $name "-" $index) "service" $.Values.voter.service "port" (include "acp.port" $address) "target" "grpc") $context) }}
{{- end }}
---
# Gives each pod a DNS name for its metrics and health checks, which the voter's own Service does not expose.
apiVersion: v1
kind: Service
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "acp.selector" $context | nindent 4 }}
  ports:
    - {name: metrics, port: 9101, targetPort: metrics}
    {{- if include "acp.hasBackups" . }}
    - {name: backup-metrics, port: 9105, targetPort: backup-metrics}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
spec:
  maxUnavailable: {{ dig "maxUnavailable" 1 $node }}
  # Evicting a voter that is already unavailable costs no redundancy.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "acp.selector" $context | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "acp.metadata" $context | nindent 2 }}
  annotations:
    agent-consensus/claims: {{ quote $claims }}
spec:
  serviceName: {{ $name }}
  replicas: {{ len $indexes }}
  ordinals: {start: 1}
  # The pods start together, because a voter needs its peers to become ready. An update still replaces one at a time,
  # but does not wait for an unready pod that it has yet to replace. Readiness includes the time for clients to reconnect.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- include "acp.selector" $context | nindent 6 }}
  template:
    metadata:
      {{- include "acp.podMetadata" (merge (dict "configuration" $files) $context) | nindent 6 }}
    spec:
      {{- include "acp.pod" $context | nindent 6 }}
      {{- if $isTrial }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "acp.selector" $context | nindent 14 }}
        {{- end }}
      {{- end }}
      initContainers:
        - name: join
          {{- include "acp.container" . | nindent 10 }}
          {{- if $node.paused }}
          # The container never succeeds, because the node would then start.
          command: [sh, -ec, 'trap "exit 1" TERM; echo "The node is paused."; while :; do sleep 1; done', join]
          {{- else }}
          command: [sh, -ec, 'sh /config/restore.sh --finish; exec acp join "$@"', join]
          {{- end }}
          args:
            - --wait
            - --token-file=/join/token
            - --role=node
            - --dir=$(ACP_NODE_DIR)
            - --address={{ $address }}
            - --listen=0.0.0.0:7001
            - --settings=/config/$(POD).conf
            {{- if $isTrial }}
            # A trial tolerates only crashes, and its administrator controls the issuer and every voter.
            - --trust-issuer
            {{- else if .Values.voter.clusterId }}
            - --cluster-id={{ .Values.voter.clusterId }}
            {{- end }}
          env: &environment
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: ACP_NODE_DIR, value: /var/lib/acp/node}
            {{- with $node.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources: {{ toJson $resources }}
          volumeMounts:
            - &data {name: data, mountPath: /var/lib/acp}
            - &config {name: config, mountPath: /config, readOnly: true}
            - &tmp {name: tmp, mountPath: /tmp}
            {{- if $isTrial }}
            # The volume has the tokens of all voters, but the container sees only its own.
            - {name: token, mountPath: /join/token, subPathExpr: $(POD), readOnly: true}
            {{- else }}
            - {name: token, mountPath: /join, readOnly: true}
            {{- end }}
            {{- if $node.secret }}
            - &secret {name: secret, mountPath: /run/acp/secrets, readOnly: true}
            {{- end }}
            {{- if include "acp.hasBackups" . }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- include "acp.extraMounts" $context | indent 12 }}
      containers:
        - name: node
          {{- include "acp.container" . | nindent 10 }}
          command: [acp, node, run]
          env: *environment
          ports:
            - {name: grpc, containerPort: 7001}
            - {name: metrics, containerPort: 9101}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # Liveness does not depend on a quorum, because a restart cannot restore a quorum.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 15
            failureThreshold: 4
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson $resources }}
          volumeMounts:
            - *data
            - *config
            - *tmp
            {{- if $node.secret }}
            - *secret
            {{- end }}
            {{- include "acp.extraMounts" $context | indent 12 }}
        {{- if include "acp.hasBackups" . }}
        # A CronJob could not mount the node's volume, which belongs to one pod.
        - name: backup
          {{- include "acp.container" . | nindent 10 }}
          command: [acp, node, backup, /backups]
          args:
            - --every={{ $backup.interval | default "1d" }}
            - --keep={{ dig "keep" 7 $backup }}
            - --metrics=0.0.0.0:9105
            - {{ ternary "--data-only" "--passphrase-file=/passphrase/passphrase" (empty $backup.passphraseSecret) }}
          env: *environment
          # This container has no probe, because a failing backup must not make the voter unready.
          ports:
            - {name: backup-metrics, containerPort: 9105}
          {{- include "acp.resources" $backup.resources | nindent 10 }}
          volumeMounts:
            - *data
            - *config
            - *tmp
            {{- if $node.secret }}
            - *secret
            {{- end }}
            - {name: backups, mountPath: /backups}
            {{- if $backup.passphraseSecret }}
            - {name: passphrase, mountPath: /passphrase, readOnly: true}
            {{- end }}
            {{- include "acp.extraMounts" $context | indent 12 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            sources:
              - configMap: {name: {{ $node.existingConfigMap | default (print $name "-files") | quote }}}
              - configMap: {name: {{ $name }}}
        - {name: tmp, emptyDir: {}}
        - name: token
          secret:
            defaultMode: 0440
            {{- if $isTrial }}
            # The pod starts once the issuer has added these keys.
            secretName: {{ $name }}-tokens
            items:
              {{- range $indexes }}
              - {key: node-{{ . }}, path: {{ $name }}-{{ . }}}
              {{- end }}
            {{- else }}
            secretName: {{ quote .Values.voter.tokenSecret }}
            optional: true
            {{- end }}
        {{- with $node.secret }}
        - {name: secret, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- with $backup.passphraseSecret }}
        - {name: passphrase, secret: {secretName: {{ quote . }}, defaultMode: 0440, items: [{key: passphrase, path: passphrase}]}}
        {{- end }}
        {{- include "acp.extraVolumes" $context | indent 8 }}
  volumeClaimTemplates:
    {{- include "acp.claim" (dict "root" . "name" "data" "size" $storage) | nindent 4 }}
    {{- if include "acp.hasBackups" . }}
    {{- include "acp.claim" (dict "root" . "name" "backups" "size" $backupStorage) | nindent 4 }}
    {{- end }}
{{- end }}
