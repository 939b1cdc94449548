# Prometheus alerting rules for Agent Consensus. One cluster per `cluster` label, as prometheus.yaml sets it.
groups:
  - name: agent-consensus
    rules:
      - alert: AcpQuorumAtRisk
        expr: sum by (cluster) (acp_has_quorum * acp_signing_enabled) <= max by (cluster) (acp_commit_quorum) and max by (cluster) (acp_voters) > max by (cluster) (acp_commit_quorum)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: One more node lost, and cluster {{ $labels.cluster }} may decide nothing.
          description: Of its nodes only {{ $value }} sign and are in contact with a quorum.
          runbook: "deploy/README.md: Without a quorum."
      - alert: AcpNoQuorum
        expr: max by (cluster) (acp_has_quorum) == 0 or sum by (cluster) (up{job="agent-consensus"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} cannot decide anything.
          description: No node is in contact with a commit quorum of voters. It goes on by itself when enough are back.
          runbook: "deploy/README.md: Without a quorum."
      - alert: AcpNodeNotReady
        expr: acp_has_quorum * acp_signing_enabled == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is not ready.
          description: It signs nothing, or hears no quorum. GET /readyz says why.
          runbook: "deploy/README.md: Repair a damaged record, Restore a host that is lost."
      - alert: AcpNodeDown
        expr: up{job="agent-consensus"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} does not answer.
          description: The process or its host is gone, or the address of its metrics is wrong.
          runbook: "deploy/README.md: Replace a node."
      - alert: AcpDivergence
        expr: acp_voter_diverged == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.voter }} has another record than {{ $labels.instance }}, and as long a one."
          description: More voters than the cluster can bear are faulty, or one of the two lies about its head. Stop acting on decisions.
          runbook: "deploy/README.md: Read the evidence."
      - alert: AcpEquivocation
        expr: max by (cluster, voter) (acp_voter_faulty) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.voter }} has contradicted itself, and the proof is on record."
          description: Its key signed two statements that exclude each other. Its votes count as abstentions.
          runbook: "deploy/README.md: Read the evidence, Replace a node."
      - alert: AcpVoteMissing
        expr: min by (cluster) (acp_vote_midpoint_timestamp_seconds) < time()
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: A proposal of cluster {{ $labels.cluster }} waits for approvers, and half of its time is gone.
          description: No policy has settled it. When its time is over, it is decided without the votes that are missing.
          runbook: "deploy/README.md: Tell approvers."
      - alert: AcpVotesNotRecorded
        expr: acp_unrecorded_vote_age_seconds > 10
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The votes of {{ $labels.instance }} do not reach the audit log.
          description: The oldest vote on an open proposal has waited for {{ $value | humanizeDuration }}.
          runbook: "deploy/README.md: Unblock a voter."
      - alert: AcpEvidenceMissing
        expr: acp_missing_evidence_age_seconds > 10
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot vote, because it lacks the evidence of an open proposal."
          description: No peer has supplied the evidence for {{ $value | humanizeDuration }}.
          runbook: "deploy/README.md: Unblock a voter."
      - alert: AcpNodeListStale
        expr: acp_node_status_list_age_seconds > acp_node_status_list_max_age_seconds / 2
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The status list of {{ $labels.instance }} is {{ $value | humanizeDuration }} old.
          description: No quorum has signed a newer list. Gates close when the list reaches its maximum age.
          runbook: "deploy/README.md: Unblock a voter."
      - alert: AcpUnconfirmedExecution
        expr: max by (cluster) (acp_executions_pending) > 0 and max by (cluster) (acp_executors) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} approved decisions of cluster {{ $labels.cluster }} were not carried out."
          description: No executor has reported success for five minutes. acp proposal list --unconfirmed lists them.
          runbook: "Look at the executors' logs, and at acp show ID for what they reported."
      - alert: AcpSlowCoordinator
        expr: max by (cluster) (acp_pending_commands) > 0 and sum by (cluster) (rate(acp_blocks_total[2m])) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Commands wait in cluster {{ $labels.cluster }}, and no block is committed.
          description: The coordinator is slow or silent, or no quorum is there.
          runbook: "acp status names the coordinator of the view."
      - alert: AcpCoordinatorChanges
        expr: max by (cluster) (increase(acp_view_changes_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: The coordinator of cluster {{ $labels.cluster }} changes again and again.
          description: "{{ $value }} view changes in ten minutes: a node that flaps, a slow disk, a bad link, or clocks that differ."
          runbook: "acp audit log shows who coordinated when."
      - alert: AcpCertificateExpires
        expr: acp_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} ends in less than two weeks.
          description: After that no node accepts its connections.
          runbook: "deploy/README.md: Rotate transport certificates."
      - alert: AcpSlowDisk
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(acp_write_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: One write in a hundred of {{ $labels.instance }} takes {{ $value }} s or more.
          description: Every block waits for the disk of a quorum of nodes.
          runbook: "Look for what else uses the disk."
      - alert: AcpDiskFills
        expr: predict_linear(acp_disk_free_bytes[6h], 5 * 86400) < 0 or acp_disk_free_bytes < 2000000000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is full in less than five days.
          description: A node with a full disk stops, and all records grow alike. The rule audit_log_mib_per_day bounds it.
          runbook: "Give the node a larger disk. acp audit report shows who puts how much on record."
      - alert: AcpVoterReadsSlowly
        expr: acp_voter_queue_messages > 500
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages of {{ $labels.instance }} wait for {{ $labels.voter }}."
          description: It is connected, and takes messages more slowly than they come. From 4096 on the oldest are dropped.
          runbook: "Look at the processor and the disk of that voter, and at the network between the two."
      - alert: AcpInternalErrors
        expr: sum by (cluster, instance) (increase(acp_rpcs_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Calls to {{ $labels.instance }} failed inside the node.
          description: A defect, or a record that cannot be read. The clients were told to report it.
          runbook: "Look for level=error in the node's log."
      - alert: AcpClientsTurnedAway
        expr: sum by (cluster, instance) (rate(acp_rpcs_total{code="RESOURCE_EXHAUSTED"}[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} calls a second, for there are too many."
          description: A client floods the node, or several share one certificate; limits are per identity.
          runbook: "Find the client, and give each one a certificate of its own."
      - alert: AcpGatesClosed
        expr: acp_status_list_unusable == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The list at {{ $labels.list }} is {{ $labels.cause }}, as {{ $labels.instance }} sees it.
          description: Every gate that goes by this list alone is closed, whatever is decided.
          runbook: "On one host: the log of acp service follow, the clock and the disk. On many: acp doctor --status-list-url URL."
      - alert: AcpListGrowsOld
        expr: acp_status_list_source_age_seconds > ignoring (source) group_left acp_status_list_max_age_seconds / 2
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: The list from {{ $labels.source }} is {{ $value | humanizeDuration }} old.
          description: More than half of the age at which gates close, unless they have another source.
          runbook: "acp doctor --status-list-url URL. Look at acp service publish, the web server, and its caches."
      - alert: AcpListNotFollowed
        expr: up{job="agent-consensus-list"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: acp service follow does not answer at {{ $labels.instance }}.
          description: Nobody keeps its directory up to date, so the gates that go by it will close.
          runbook: "systemctl status acp-follow, or acp-publish@NAME, on that host."
