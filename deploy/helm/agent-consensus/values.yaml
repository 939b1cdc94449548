# The guide for this chart is deploy/docs/operate/kubernetes.md.
#
# An empty value selects the default that its comment names. An unknown value is an error, and so is a value that has no
# effect in the selected mode. A `resources` value replaces its whole default, so set both requests and limits.

# Required. Selects what the release contains:
#   trial   The issuer, four voters, the publisher and the console. It tolerates crashes only, because the
#           administrator of the namespace controls every voter.
#   issuer  The issuer, which gives TLS certificates to `voter` releases and to other hosts. The console, the
#           notifier and the intake also belong in this release, so that they depend on no single voter.
#   voter   One voter. One such release is a working cluster. Four, under different administrators, tolerate a fault.
mode: ""

image:
  repository: agent-consensus
  # Default: the chart's appVersion.
  tag: ""
  # The image's digest, as sha256:HEX, instead of the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # The names of Secrets with credentials for the registry.
  pullSecrets: []

# The DNS suffix of this Kubernetes cluster.
clusterDomain: cluster.local

# The StorageClass of all volumes. Default: the cluster's default class.
storageClass: ""
# Two pods must never run with the same signing key. Use ReadWriteOnce only if the storage driver lacks this mode.
accessMode: ReadWriteOncePod

# These values apply to every pod. Name an existing PriorityClass above that of the agents, so that Kubernetes does not
# evict a voter to make room for an agent.
priorityClassName: ""
nodeSelector: {}
tolerations: []
podLabels: {}
podAnnotations: {}

# The next three values apply to every pod. For one workload, set them under `node`, `issuer`, `publisher`, `console`,
# `notifier` or `intake`.
#
# A workload's own nodeAffinity, podAffinity or podAntiAffinity replaces the one here. Unless you set a podAntiAffinity,
# voters prefer machines and zones that have no other voter, and then machines without the issuer, console or notifier.
# The intake's replicas prefer separate machines.
affinity: {}
# More volumes, in the format of a pod's `volumes`. A workload gets these and its own.
extraVolumes: []
# The mounts of those volumes in all containers of the pod, in the format of a container's `volumeMounts`.
extraVolumeMounts: []

# The security contexts of every pod and container. The defaults meet the Pod Security level `restricted`.
podSecurityContext:
  runAsNonRoot: true
  # Change these three IDs together. Set them to null if your platform assigns them, as OpenShift does.
  # The user and fsGroup are fixed at installation, because they own the files on the volumes.
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Required. Otherwise each start makes the private keys group-readable, and `acp` rejects them.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# The service account of every pod except the issuer's. It needs no permissions, and the chart does not mount its token.
serviceAccount:
  # Set this value to false to use an existing account.
  create: true
  # Default: RELEASE-agent-consensus.
  name: ""
  annotations: {}

# The identity of the voter. Mode: voter.
voter:
  # Required. The Secret whose key `token` contains the voter's join token. Only a new volume needs the Secret to exist.
  tokenSecret: ""
  # Required. The HOST:PORT at which the other voters and the agents reach this voter. The audit log records it,
  # so a change also needs the voters' approval of `acp admin voters replace NAME --address HOST:PORT`.
  address: ""
  # The cluster ID, from a founder's own log. The release's pods then refuse any other cluster, and a founder
  # whose volume is lost can join again without a copy of the genesis file.
  clusterId: ""
  # The Service behind `address`. It uses the address's port, which is also the node port of a NodePort Service.
  service:
    # ClusterIP, NodePort or LoadBalancer. Default: ClusterIP.
    type: ""
    annotations: {}

# The process that runs each voter. Modes: trial and voter. A change to the pods or to `settings` restarts one pod at a
# time, even if another voter is down. Check first that every voter is ready.
node:
  # The tables of the node's settings file, with the keys in deploy/docs/reference/configuration.md.
  # The default kind of policy is `file`, and the chart sets `policy.file` itself. For example:
  #   policy: {kind: file, group: oncall, min_approvals: 2, min_rejections: 1}
  #   log: {format: json}
  settings: {}
  # The policy's files, by name. Each *.toml is a policy file, and each *.py is a module for a check or a voter
  # function. To vote with the function in my_voter.py, add this table to a policy file:
  #   [voter]
  #   entry = "my_voter:vote"
  # Default: a policy file without labels, which sends every call to review.
  # The voters reload changed files without a restart.
  files: {}
  # The name of your own ConfigMap with those files, in place of `files`.
  existingConfigMap: ""
  # A Secret whose keys become files in /run/acp/secrets, such as an API key that a voter function or a check reads.
  secret: ""
  # More environment variables, in the format of a container's `env`, such as the URL of a service that a check asks.
  env: []
  # Default: requests of 100m CPU and 256Mi memory, and a limit of 1Gi memory. Seven eighths of the memory limit
  # become the node's `memory_mib`.
  resources: {}
  # The size of the volume for the keys, the audit log, its archives and the verdict log. Default: 10Gi.
  # Enlarge it before you raise the voting rule `audit_log_mib` or the setting `archive_mib`.
  storage: ""
  # The number of this release's voters that a drain may evict: 1, or 0 to block drains. Default: 1.
  # The budget ignores other releases, so by default a drain also evicts a cluster's only voter.
  # maxUnavailable: 1
  # Whether the pod waits in its init container, where you can restore the only voter. Mode: voter. Default: false.
  # paused: false

# Scheduled backups of each node to a second volume. Modes: trial and voter.
backup:
  # Default: true. Kubernetes cannot add or remove the volume later without recreating the StatefulSet.
  # enabled: true
  # The time between backups, such as 30m, 6h or 1d. Default: 1d.
  interval: ""
  # The number of backups to keep. Default: 7.
  # keep: 7
  # The Secret whose key `passphrase` encrypts the voter's keys. Default: backups contain only the audit log.
  passphraseSecret: ""
  # The volume needs room for `keep` + 1 complete copies of the audit log, and for the archives. Default: 10Gi.
  storage: ""
  # Default: requests of 50m CPU and 96Mi memory, and a limit of 512Mi memory.
  resources: {}

# The service that issues and renews TLS certificates. Modes: trial and issuer.
issuer:
  # Required in mode issuer, and not used in mode trial. The names of the founding voters. Do not add later voters.
  founders: []
  # The name of the cluster. Default: the release's name.
  clusterName: ""
  # The initial voting rules, as the text of a TOML file. Default: the built-in rules.
  rules: ""
  # For a successor cluster, the text of recovery.json from `acp admin recover`, in place of `rules`.
  recovery: ""
  # The HOST:PORT at which hosts reach the issuer. Default: RELEASE-issuer.NAMESPACE.svc.CLUSTER_DOMAIN:7443.
  # This value and the four above are fixed at installation.
  address: ""
  # The Service behind that address, as for `voter.service`.
  service:
    type: ""
    annotations: {}
  # The lifetime of TLS certificates. Their holders renew them after two thirds of it. Default: 90d.
  # The certificate of a pod that joins with a service account lasts at most one hour.
  certificateLifetime: ""
  # How long the join tokens that the chart creates stay valid. Default: 1d.
  tokenLifetime: ""
  # Raise this number to replace the intermediate CA. The Secret RELEASE-root-ca must contain the root CA.
  # The number can never decrease. Default: 1.
  # generation: 1
  # The issuer's own service account, which the chart allows to read and write the Secrets that the chart creates.
  serviceAccount:
    # Set this value to false to use an existing account. Default: true.
    # create: true
    # Default: RELEASE-issuer.
    name: ""
    annotations: {}
  # Default: requests of 50m CPU and 96Mi memory, and a limit of 512Mi memory.
  resources: {}

# The publisher, the console and the notifier each have their own volume and their own viewer certificate.
# In the modes trial and issuer, the chart creates their join tokens. In mode voter, a service runs if its
# `tokenSecret` names a Secret whose key `token` contains a join token for the role viewer.

# Serves the status list at http://RELEASE-publisher:8080, without authentication.
publisher:
  # Modes: trial and issuer. Default: true in mode trial.
  # enabled: true
  # Mode: voter.
  tokenSecret: ""
  service:
    # ClusterIP, NodePort or LoadBalancer. Default: ClusterIP. The other types need `networkPolicy.statusListReaders`.
    type: ""
    annotations: {}
  # Default: requests of 50m CPU and 96Mi memory, and a limit of 512Mi memory.
  resources: {}

# The web console. By default it is read-only, and you reach it with `kubectl port-forward` and a sign-in link.
console:
  # Modes: trial and issuer. Default: true in mode trial.
  # enabled: true
  # Mode: voter.
  tokenSecret: ""
  # The permanent https://HOST[:PORT] of a shared console, at which approvers vote with their devices.
  origin: ""
  # Required with `origin`. The Secret of type kubernetes.io/tls with a web server certificate for that host.
  tlsSecret: ""
  # The Service of a shared console, as for `voter.service`.
  service:
    type: ""
    annotations: {}
  # Default: requests of 50m CPU and 96Mi memory, and a limit of 512Mi memory.
  resources: {}

# Sends notifications about proposals that need votes, and the doctor's warnings.
notifier:
  # The Secret whose key `notify.toml` contains the configuration. Default: no notifier.
  configSecret: ""
  # Mode: voter.
  tokenSecret: ""
  # Default: requests of 50m CPU and 96Mi memory, and a limit of 512Mi memory.
  resources: {}

# Turns alerts into proposals, at https://RELEASE-intake:8095. Each replica has its own operator certificate, which can
# propose but not vote, and its own volume for the alerts that the cluster cannot take yet.
intake:
  # The Secret whose key `intake.toml` contains the rules, and whose other keys are the token files that it names.
  # After changing a rule, restart the StatefulSet. Default: no intake.
  configSecret: ""
  # Required. The Secret of type kubernetes.io/tls with a server certificate that the senders of alerts trust.
  tlsSecret: ""
  # Modes: trial and issuer, in which the chart creates the replicas' join tokens. Default: 2.
  # Only its own replica proposes a queued alert, so let the queues drain before you lower this number.
  # replicas: 2
  # Mode: voter. The Secret whose key `token` contains a join token for the role operator, with which one replica runs.
  tokenSecret: ""
  service:
    # ClusterIP, NodePort or LoadBalancer. Default: ClusterIP.
    type: ""
    annotations: {}
  # The size of each replica's volume. The queue of each source takes up to 64 MiB there and in memory. Default: 1Gi.
  storage: ""
  # Default: requests of 100m CPU and 256Mi memory, and a limit of 1Gi memory.
  resources: {}

# Each list of sources has the format of `from` in a NetworkPolicy. The release's own pods are always admitted.
networkPolicy:
  # Default: true.
  # enabled: true
  # The sources that may reach the ports with TLS: the voters, the issuer and a shared console. Include the agents,
  # the approvers and the pods of all other releases, and add a new voter before it joins. Default: any source.
  clients: []
  # The sources that may reach the intake, which also needs a sender's token. Default: any source.
  # Required if a release with an intake sets `clients`.
  alertSenders: []
  # The sources that may download the status list. Default: all pods of this Kubernetes cluster.
  # Required if the publisher's Service has the type NodePort or LoadBalancer.
  statusListReaders: []
  # The sources that may read metrics. Default: all pods of the namespace `monitoring`.
  metricsReaders: []
  # NetworkPolicy egress rules for the voters, in addition to DNS and the release's own pods. Default: no restriction.
  nodeEgress: []

# A ServiceMonitor for the voters, their backups, the issuer, the publisher and the intake. It needs the Prometheus
# Operator. If Prometheus runs outside the namespace `monitoring`, also set `networkPolicy.metricsReaders`.
serviceMonitor:
  enabled: false
  # The labels by which your Prometheus selects ServiceMonitors.
  labels: {}
  # The `cluster` label of all metrics, by which the alerts group the voters. Required in the modes issuer and voter:
  # use the same name in all releases of one cluster. Default in mode trial: NAMESPACE/RELEASE.
  cluster: ""
  # Default: 15s.
  interval: ""
  # Default: the timeout of your Prometheus.
  scrapeTimeout: ""
  # More rules in the operator's format. The alerts need the labels `job`, `cluster` and `instance`.
  relabelings: []
  metricRelabelings: []

# A PrometheusRule with the alerts in files/alerts.yaml. The alerts cover every release that a Prometheus scrapes, so
# enable them in only one of those releases. Every other release with a ServiceMonitor gets a PrometheusRule that only
# lists its pods, so that the alerts notice a missing one.
prometheusRule:
  enabled: false
  # The labels by which your Prometheus selects PrometheusRules. Default without the alerts: `serviceMonitor.labels`.
  labels: {}
  # More labels for every alert, such as the team to which Alertmanager routes it.
  additionalRuleLabels: {}
  # The names of alerts to omit. If your Prometheus does not scrape all voters, omit AcpQuorumAtRisk.
  disabled: []
