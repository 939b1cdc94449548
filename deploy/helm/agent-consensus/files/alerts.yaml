# Prometheus alerting rules for Agent Consensus. The `cluster` label, which prometheus.yaml sets, identifies the cluster.
# Each `runbook` annotation is the path of a guide section in the repository.
#
# Every voter judges every tool call. Alerts about agents therefore use the median of the nodes, which counts each call
# once and which a faulty minority cannot move. The inner sum gives each node one value, however many series it exports.
#
# A target that leaves service discovery has no `up` series at all, so the first two rules derive `acp_target_missing`.
groups:
  - name: agent-consensus
    rules:
      - record: acp_targets
        expr: count by (cluster, job) (up{job=~"agent-consensus(-issuer|-intake|-backup|-list)?"})
      # The chart declares its targets as `acp_target_expected`, which also covers those that never appeared. Any other
      # job should have as many targets as in the last day. Sidecars come and go, so their job only must not be empty.
      - record: acp_target_missing
        expr: >-
          (acp_target_expected unless on (cluster, job, instance) up unless on (cluster, job, namespace, pod) up)
          or
          (
            (
              (max_over_time(up{job=~"agent-consensus(-issuer|-intake|-backup)?"}[1d]) >= bool 0)
              unless on (cluster, job, instance) up
              unless on (cluster, job) acp_targets >= max_over_time(acp_targets[1d])
              unless on (cluster, job, instance) max_over_time(acp_target_expected[25h])
              unless on (cluster, job, namespace, pod) max_over_time(acp_target_expected[25h])
            )
            or
            label_replace(
              (max_over_time(acp_targets{job="agent-consensus-list"}[1d]) > bool 0) unless acp_targets
              unless on (cluster, job) max_over_time(acp_target_expected[25h]),
              "instance", "every address", "", ""
            )
          )
      - alert: AcpDenialSpike
        expr: >-
          quantile by (cluster) (0.5, sum by (cluster, instance) (increase(acp_permit_verdicts_total{value="deny"}[5m]))) > 10
          unless
          quantile by (cluster) (0.5, sum by (cluster, instance) (rate(acp_permit_verdicts_total{value="deny"}[5m])))
          <= 3 * quantile by (cluster) (0.5, sum by (cluster, instance) (rate(acp_permit_verdicts_total{value="deny"}[1h] offset 5m)))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} denied about {{ $value | printf "%.0f" }} tool calls in five minutes.
          description: The rate is more than three times that of the preceding hour. An agent may be under attack, or a new policy may be too strict.
          runbook: deploy/docs/operate/troubleshooting.md#respond-to-alerts-about-agents-and-policies
      - alert: AcpReviewBacklog
        expr: >-
          quantile by (cluster) (0.5, sum by (cluster, instance) (acp_pending_calls)) > 20
          or
          quantile by (cluster) (0.5, sum by (cluster, instance) (acp_pending_call_age_seconds)) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Tool calls in cluster {{ $labels.cluster }} are waiting for approvers.
          description: More than 20 calls are pending, or one call has waited for 15 minutes. A call that gets no decision in its voting window does not run.
          runbook: deploy/docs/operate/troubleshooting.md#respond-to-alerts-about-agents-and-policies
      - alert: AcpPolicyFailing
        expr: acp_policy_recent_errors >= 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The policy of node {{ $labels.instance }} failed {{ $value }} times in ten minutes.
          description: The voter sends the affected tool calls to review. Run acp doctor to see the last error.
          runbook: deploy/docs/operate/troubleshooting.md#respond-to-alerts-about-agents-and-policies
      - alert: AcpPolicyEditNotActive
        expr: acp_policy_change_pending + acp_policy_reload_failed > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} does not run the policy in its files.
          description: The policy was edited but not reloaded, or the reload failed. The previous policy is still active.
          runbook: deploy/docs/operate/troubleshooting.md#respond-to-alerts-about-agents-and-policies
      - alert: AcpPoliciesDiffer
        expr: count by (cluster) (count by (cluster, kind, digest) (acp_policy_info{kind!="manual"})) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The automatic voters of cluster {{ $labels.cluster }} run {{ $value }} different policies.
          description: A check is guaranteed only if a verdict quorum of voters runs it. Run acp status to compare the policies.
          runbook: deploy/docs/operate/troubleshooting.md#respond-to-alerts-about-agents-and-policies
      - alert: AcpVoterDisagrees
        expr: >-
          abs(
            sum by (cluster, instance, value) (increase(acp_permit_verdicts_total{value=~"deny|review"}[15m]))
            - on (cluster, value) group_left
            quantile by (cluster, value) (0.5, sum by (cluster, instance, value) (increase(acp_permit_verdicts_total[15m])))
          )
          > on (cluster, value) group_left
          clamp_min(quantile by (cluster, value) (0.5, sum by (cluster, instance, value) (increase(acp_permit_verdicts_total[15m]))) / 2, 10)
          unless on (cluster, instance) acp_policy_info{kind="manual"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} signs far more or far fewer {{ $labels.value }} verdicts than the other voters.
          description: Its count differs from the median by about {{ $value | printf "%.0f" }} in 15 minutes. The voter runs another policy, misses calls, or is compromised.
          runbook: deploy/docs/operate/troubleshooting.md#respond-to-alerts-about-agents-and-policies
      - alert: AcpQuorumAtRisk
        expr: sum by (cluster) (acp_has_quorum * acp_signing_enabled) <= max by (cluster) (acp_commit_quorum) and max by (cluster) (acp_voters) > max by (cluster) (acp_commit_quorum)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} will lose its quorum if one more node fails.
          description: Only {{ $value }} nodes are signing and can reach a quorum.
          runbook: deploy/docs/operate/troubleshooting.md#the-cluster-is-down
      - alert: AcpNoQuorum
        expr: >-
          max by (cluster) (acp_has_quorum) == 0
          or sum by (cluster) (up{job="agent-consensus"} or 0 * acp_target_missing{job="agent-consensus"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no quorum.
          description: No node can reach a commit quorum of voters. The cluster resumes when enough nodes return with their own data.
          runbook: deploy/docs/operate/troubleshooting.md#the-cluster-is-down
      - alert: AcpNodeNotReady
        expr: acp_has_quorum * acp_signing_enabled == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is not ready.
          description: The node is not signing or cannot reach a quorum. Its /readyz endpoint returns the reason.
          runbook: deploy/docs/operate/troubleshooting.md#recover-a-node
      - alert: AcpNodeDown
        expr: up{job="agent-consensus"} == 0 or acp_target_missing{job="agent-consensus"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is down.
          description: Prometheus cannot scrape the node. The process or its host is down, it is missing from service discovery, or the metrics address is wrong.
          runbook: deploy/docs/operate/troubleshooting.md#recover-a-node
      - alert: AcpDivergence
        expr: acp_voter_diverged == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The audit logs of {{ $labels.voter }} and {{ $labels.instance }} have the same length but different hashes.
          description: Either a node is misreporting its audit log, or more voters are faulty than the cluster tolerates. Stop acting on decisions.
          runbook: deploy/docs/operate/troubleshooting.md#investigate-a-faulty-voter
      - alert: AcpEquivocation
        expr: max by (cluster, voter) (acp_voter_faulty) == 1
        labels: {severity: critical}
        annotations:
          summary: Voter {{ $labels.voter }} has signed conflicting statements.
          description: The audit log contains an equivocation proof against the voter. Its votes now count as abstentions.
          runbook: deploy/docs/operate/troubleshooting.md#investigate-a-faulty-voter
      - alert: AcpVoteMissing
        expr: min by (cluster) (acp_vote_midpoint_timestamp_seconds) < time()
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: A proposal in cluster {{ $labels.cluster }} still needs votes halfway through its voting window.
          description: When the voting window ends, the proposal is decided without the missing votes.
          runbook: deploy/docs/agents/approvals.md#respond-to-a-notification
      - alert: AcpVotesNotRecorded
        expr: acp_unrecorded_vote_age_seconds > 10
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The votes of {{ $labels.instance }} are not reaching the audit log.
          description: The oldest uncommitted vote on an open proposal was cast {{ $value | humanizeDuration }} ago.
          runbook: deploy/docs/operate/troubleshooting.md#unblock-a-voter
      - alert: AcpEvidenceMissing
        expr: acp_missing_evidence_age_seconds > 10
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} cannot vote, because it lacks the evidence of an open proposal.
          description: No peer has supplied the evidence for {{ $value | humanizeDuration }}.
          runbook: deploy/docs/operate/troubleshooting.md#unblock-a-voter
      - alert: AcpNodeStatusListStale
        expr: acp_node_status_list_age_seconds > acp_node_status_list_max_age_seconds / 2
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The status list of {{ $labels.instance }} is {{ $value | humanizeDuration }} old.
          description: No quorum has signed a newer status list. Gates deny all agents when the list reaches its maximum age.
          runbook: deploy/docs/operate/troubleshooting.md#unblock-a-voter
      - alert: AcpBlockTimeAhead
        expr: acp_node_status_list_age_seconds < -10
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Block time is ahead of the clock of {{ $labels.instance }}.
          description: Gates deny all agents while the status list is dated in the future. Correct the clocks, and run acp doctor.
          runbook: deploy/docs/operate/troubleshooting.md#recover-from-wrong-clocks
      - alert: AcpUnconfirmedExecution
        expr: max by (cluster) (acp_executions_pending) > 0 and max by (cluster) (acp_executors) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} approved proposals in cluster {{ $labels.cluster }} have not been executed."
          description: No executor has reported success for five minutes. Run `acp proposal list --unconfirmed` to list the proposals.
          runbook: deploy/docs/operate/troubleshooting.md#complete-a-pending-execution
      - alert: AcpSlowCoordinator
        expr: max by (cluster) (acp_pending_commands) > 0 and sum by (cluster) (rate(acp_blocks_total[2m])) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has pending commands but is not committing blocks.
          description: The coordinator is slow or unresponsive, or the cluster has no quorum.
          runbook: deploy/docs/operate/troubleshooting.md#diagnose-slowness-and-internal-errors
      - alert: AcpCoordinatorChanges
        expr: max by (cluster) (increase(acp_view_changes_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: The coordinator of cluster {{ $labels.cluster }} is changing frequently.
          description: There were {{ $value }} view changes in ten minutes. Check for a restarting node, a slow disk, a bad network link or clock skew.
          runbook: deploy/docs/operate/troubleshooting.md#diagnose-slowness-and-internal-errors
      - alert: AcpCertificateExpiring
        expr: acp_tls_certificate_expiry_timestamp_seconds - time() < clamp_max(acp_tls_certificate_lifetime_seconds / 4, 14 * 86400)
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: Nodes reject connections that rely on an expired TLS certificate.
          runbook: deploy/docs/operate/membership.md#renew-a-tls-certificate
      - alert: AcpCertificateRenewalFailing
        expr: acp_tls_renewal_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot renew its TLS certificate through the issuer.'
          description: The process retries, and works until its certificate expires. Its log has the cause.
          runbook: deploy/docs/operate/membership.md#renew-a-tls-certificate
      - alert: AcpIssuerDown
        expr: up{job="agent-consensus-issuer"} == 0 or acp_target_missing{job="agent-consensus-issuer"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The issuer {{ $labels.instance }} is down.
          description: No host can join or renew its TLS certificate. Agents that join with a Kubernetes service account stop within 18 to 60 minutes.
          runbook: deploy/docs/operate/membership.md#renew-a-tls-certificate
      - alert: AcpIssuerExpiring
        expr: acp_issuer_expiry_timestamp_seconds - time() < 90 * 86400
        labels: {severity: warning}
        annotations:
          summary: The intermediate CA of the issuer {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: Every TLS certificate that the issuer has signed expires by then. The rotation needs the root CA.
          runbook: deploy/docs/operate/membership.md#rotate-the-issuers-key
      - alert: AcpBackupOverdue
        expr: acp_backup_overdue_seconds > 3600 or up{job="agent-consensus-backup"} == 0 or acp_target_missing{job="agent-consensus-backup"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The scheduled backups of {{ $labels.instance }} have stopped.
          description: A backup is more than an hour late, or the backup process is down. Check its log and the free space.
          runbook: deploy/docs/operate/backup.md#schedule-daily-backups
      - alert: AcpSlowDisk
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(acp_write_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of the write latency on {{ $labels.instance }} is {{ $value }} seconds.
          description: Slow disks delay decisions, because every block waits for the disks of a quorum of nodes.
          runbook: deploy/docs/operate/troubleshooting.md#diagnose-slowness-and-internal-errors
      - alert: AcpDiskFillingUp
        expr: predict_linear(acp_disk_free_bytes[6h], 5 * 86400) < 0 or acp_disk_free_bytes < 2000000000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within five days, or has less than 2 GB free.
          description: A node stops when its disk is full. Run acp doctor to see whether the volume fits the audit log.
          runbook: deploy/docs/operate/backup.md#size-the-volume
      - alert: AcpPeerQueueBacklog
        expr: acp_voter_queue_messages > 500
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has {{ $value }} messages queued for {{ $labels.voter }}.
          description: The peer is connected but cannot keep up. When the queue reaches 4096 messages, the oldest messages are dropped.
          runbook: deploy/docs/operate/troubleshooting.md#diagnose-slowness-and-internal-errors
      - alert: AcpInternalErrors
        # The series of a method and a code begins with its first error, in which Prometheus sees no increase.
        expr: >-
          sum by (cluster, instance) (
            increase(acp_rpcs_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"}[10m]) > 0
            or (acp_rpcs_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"} unless acp_rpcs_total offset 10m)
            and on (cluster, instance) up{job="agent-consensus"} offset 10m == 1
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: Calls to {{ $labels.instance }} are failing with internal errors.
          description: The cause is a bug or an unreadable database. Search the node's log for level=error.
          runbook: deploy/docs/operate/troubleshooting.md#diagnose-slowness-and-internal-errors
      - alert: AcpClientsRateLimited
        expr: sum by (cluster, instance) (rate(acp_rpcs_total{code="RESOURCE_EXHAUSTED"}[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is rejecting {{ $value }} calls per second because of its rate limits.
          description: A client is flooding the node, or several clients share one TLS certificate and therefore one limit.
          runbook: deploy/docs/reference/quotas.md#rate-limits
      - alert: AcpStatusListUnusable
        expr: acp_status_list_unusable == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The status list at {{ $labels.list }} is unusable ({{ $labels.cause }}), according to {{ $labels.instance }}.
          description: Gates that depend on this copy of the status list deny all agents.
          runbook: deploy/docs/operate/troubleshooting.md#fix-a-stale-status-list
      - alert: AcpStatusListSourceStale
        expr: acp_status_list_source_age_seconds > ignoring (source) group_left acp_status_list_max_age_seconds / 2
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: The status list from {{ $labels.source }} is {{ $value | humanizeDuration }} old.
          description: The list has passed half of its maximum age. At the maximum age, gates without another source deny all agents.
          runbook: deploy/docs/operate/troubleshooting.md#fix-a-stale-status-list
      - alert: AcpStatusListServiceDown
        expr: up{job="agent-consensus-list"} == 0 or acp_target_missing{job="agent-consensus-list"}
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The status list publisher or sidecar at {{ $labels.instance }} is down.
          description: The agents of a sidecar can call no tool. The status list of a publisher will become stale, and gates that depend on it will deny all agents.
          runbook: deploy/docs/operate/troubleshooting.md#fix-a-stale-status-list
      - alert: AcpPermitRequestsRefused
        expr: sum by (cluster, instance, cause) (rate(acp_permit_problems_total{cause=~"clock_skew|queue_quota|policy_overloaded"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} answers permit requests with errors ({{ $labels.cause }}).
          description: Run acp doctor to find the affected agent and enforcement point.
          runbook: deploy/docs/operate/troubleshooting.md#fix-refused-permit-requests
      - alert: AcpPermitQuotaNearlyFull
        expr: acp_permit_quota_used_ratio{quota!~"verdict_log|audit_log_.*"} >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The quota {{ $labels.quota }} on node {{ $labels.instance }} is nearly full.
          description: The quota is {{ $value | humanizePercentage }} full. Run acp doctor to find the agent and the enforcement point.
          runbook: deploy/docs/operate/troubleshooting.md#fix-refused-permit-requests
      - alert: AcpAuditLogNearlyFull
        expr: acp_permit_quota_used_ratio{quota=~"audit_log_.*"} >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The quota {{ $labels.quota }} on node {{ $labels.instance }} is nearly full.
          description: A full quota refuses reviews and proposals, and a full or unusable archive directory keeps the nodes from freeing space. Run acp doctor to find the cause.
          runbook: deploy/docs/operate/backup.md#archive-the-audit-log
      - alert: AcpVerdictLogFull
        expr: acp_permit_quota_used_ratio{quota="verdict_log"} >= 0.8 or increase(acp_permit_problems_total{cause="verdicts_dropped"}[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The verdict log of node {{ $labels.instance }} is full or nearly full.
          description: A full log drops the oldest verdicts of the largest account before their retention period ends. Permits continue.
          runbook: deploy/docs/operate/backup.md#size-the-volume
      - alert: AcpShadowMode
        expr: max by (cluster) (acp_shadow_mode) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has agents in shadow mode.
          description: Only holds and restrictions block the tool calls of these agents. acp status names them.
          runbook: deploy/docs/agents/false-positives.md#enforce-the-policy
      - alert: AcpIntakeDroppedAlerts
        expr: sum by (cluster, instance, source) (increase(acp_intake_alerts_total{result="dropped"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: The intake at {{ $labels.instance }} has dropped alerts from {{ $labels.source }}, because its queue was full.
          description: Unless the sender repeats these alerts, the voters never see them. The intake's log names the rules and the agents.
          runbook: deploy/docs/operate/troubleshooting.md#fix-alerts-that-do-not-reach-the-voters
      - alert: AcpIntakeQueueNotDraining
        expr: acp_intake_queue_age_seconds > 120
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: An alert from {{ $labels.source }} has waited for {{ $value | humanizeDuration }} in the intake at {{ $labels.instance }}.
          description: The cluster is unreachable, has no room for more open proposals, or gets more alerts than it can decide. The accused agents may still be running.
          runbook: deploy/docs/operate/troubleshooting.md#fix-alerts-that-do-not-reach-the-voters
      - alert: AcpIntakeUnusableAlerts
        expr: sum by (cluster, instance, source, result) (increase(acp_intake_alerts_total{result=~"invalid|refused"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Alerts from {{ $labels.source }} did not become proposals at {{ $labels.instance }} ({{ $labels.result }}).
          description: An alert was malformed, a rule failed on it, or the cluster refused its proposal. The intake's log has the cause.
          runbook: deploy/docs/operate/troubleshooting.md#fix-alerts-that-do-not-reach-the-voters
      - alert: AcpIntakeDown
        expr: up{job="agent-consensus-intake"} == 0 or acp_target_missing{job="agent-consensus-intake"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The intake at {{ $labels.instance }} is down.
          description: It proposes neither new alerts nor those in its queue. Senders that do not retry lose their alerts, unless they reach another replica.
          runbook: deploy/docs/operate/troubleshooting.md#fix-alerts-that-do-not-reach-the-voters
      # The console and the notifier serve no metrics. The chart declares them, and kube-state-metrics reports on them.
      - alert: AcpWorkloadDown
        expr: >-
          acp_workload_expected and on (namespace) kube_statefulset_status_replicas_ready
          unless on (namespace, statefulset) min_over_time(kube_statefulset_status_replicas_ready[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The StatefulSet {{ $labels.namespace }}/{{ $labels.statefulset }} has no pod that stays ready.
          description: Approvers cannot vote in a console that is down, and do not learn of pending calls from a notifier that is down.
          runbook: deploy/docs/operate/kubernetes.md#monitor-with-the-prometheus-operator
