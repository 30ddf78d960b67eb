# Prometheus alerts for Maree-DB. See docs/metrics.md for setup instructions.
# Severity "page" needs immediate attention, and "ticket" can wait for working hours. Each alert has a runbook.
# Targets with the same `job` and optional `cluster` labels form one cluster. Job names must start with mareedb.
# Scrape every 15 s. A one-minute interval causes no false alerts, but delays some by a minute or two.
groups:
- name: mareedb
  rules:
  # The value is 1 if the group has a leader: either a node reports that it leads, or the commit index is advancing
  # under a leader that Prometheus cannot reach. Group 0 is excluded because it stores no keys.
  - record: mareedb:has_leader
    expr: |
      max by (job, cluster, group) (mareedb_raft_commit_index{group!="0"})
          > bool max by (job, cluster, group) (mareedb_raft_commit_index{group!="0"} offset 30s) == 1
        or max by (job, cluster, group) (mareedb_raft_leader{group!="0"})

  - alert: MareeNoLeader
    expr: mareedb:has_leader == 0
    for: 1m # allows time to scrape a new leader
    labels: {severity: page}
    annotations:
      summary: "There is no leader for group {{ $labels.group }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }}: reads and writes are blocked."
      runbook: docs/runbooks/no-leader.md

  # This also fires when all nodes are down and export no metrics. A minority of the nodes can still have a leader,
  # because learners replace failed voters.
  - alert: MareeQuorumGone
    expr: |
      sum by (job, cluster) (up{job=~"mareedb.*"}) <= count by (job, cluster) (up{job=~"mareedb.*"}) / 2
        unless on (job, cluster) mareedb:has_leader == 1
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "Reachable nodes in {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }}: {{ $value }}, which is not a majority. Reads and writes are blocked."
      runbook: docs/runbooks/lost-node.md

  # CANCELLED means that the client gave up first, which clients with short timeouts do when the cluster hangs.
  - alert: MareeRequestsFail
    expr: |
      sum by (job, cluster) (rate(mareedb_requests_total{code=~"NO_QUORUM|NOT_READY|OUTCOME_UNKNOWN|OVERLOADED|QUOTA_EXCEEDED|CANCELLED"}[2m]))
        / sum by (job, cluster) (rate(mareedb_requests_total[2m])) > 0.01
    for: 3m # longer than the range, so a brief spike does not fire
    labels: {severity: page}
    annotations:
      summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} are failing with server-side errors or timeouts."
      runbook: docs/runbooks/requests-fail.md

  # The left side counts the nodes that have a replica and can write it to disk. A node with an empty data directory or
  # a stalled disk responds to scrapes but does not count. The right side is a majority of the voters, of which there
  # are at most seven. With an even number of nodes, one is a learner that can replace a voter.
  # Without a leader, reads and writes have already stopped, which MareeQuorumGone and MareeNoLeader report. The
  # two-minute range prevents an election from resetting the `for` timer.
  - alert: MareeNothingToSpare
    expr: |
      count by (job, cluster) (
          mareedb_raft_leader{group="0"}
            unless on (job, cluster, instance) (mareedb_disk_stalled == 1 or mareedb_daemon_running == 0)
        ) <= clamp_max(ceil(count by (job, cluster) (up{job=~"mareedb.*"}) / 2), 4)
        and on (job, cluster) count by (job, cluster) (up{job=~"mareedb.*"}) > 2
        unless on (job, cluster) max by (job, cluster) (max_over_time(mareedb:has_leader[2m])) == 0
    for: 15m # longer than a rolling upgrade
    labels: {severity: page}
    annotations:
      summary: "Working nodes in {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }}: {{ $value }}. One more failure would break the quorum and block reads and writes."
      runbook: docs/runbooks/lost-node.md

  - alert: MareeDiskFull
    expr: mareedb_free_bytes < 2e9
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space. The node cannot write once its disk is full."
      runbook: docs/runbooks/disk-full.md
  # `for` is longer than the range, so temporary growth, such as a bulk load or a snapshot transfer, does not fire.
  - alert: MareeDiskFills
    expr: predict_linear(mareedb_free_bytes[30m], 4 * 3600) < 0
    for: 45m
    labels: {severity: page}
    annotations:
      summary: "The disk of {{ $labels.instance }} will be full within 4 hours."
      runbook: docs/runbooks/disk-full.md
  - alert: MareeDiskFills
    expr: predict_linear(mareedb_free_bytes[6h], 7 * 86400) < 0
    for: 12h
    labels: {severity: ticket}
    annotations:
      summary: "The disk of {{ $labels.instance }} will be full within a week."
      runbook: docs/runbooks/disk-full.md

  # 51.2 ms is a bucket boundary, so the comparison is exact. A stalled disk completes no writes and has no percentile.
  - alert: MareeDiskSlow
    expr: |
      histogram_quantile(0.99, rate(mareedb_log_write_seconds_bucket[5m])) > 0.0512
        or max_over_time(mareedb_disk_stalled[5m]) == 1
    for: 10m
    labels: {severity: ticket}
    annotations:
      summary: "The disk of {{ $labels.instance }} is slow: p99 log write latency exceeds 50 ms, or a write has stalled."
      runbook: docs/runbooks/disk-fault.md

  # A single crash is harmless. The threshold is 3.5 because increase() extrapolates three restarts to just over 3.
  - alert: MareeDaemonKeepsDying
    expr: |
      increase(mareedb_daemon_restarts_total[10m]) > 3.5
        or max_over_time(mareedb_daemon_running[5m]) == 0
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.daemon }} on {{ $labels.instance }} is crashing repeatedly or has failed to restart."
      runbook: docs/runbooks/crash-loop.md

  # Fires on more elections than a rolling restart can cause. It uses the highest term on any node, because a node that
  # was offline returns with an old term.
  - alert: MareeLeaderKeepsChanging
    expr: |
      max by (job, cluster, group) (mareedb_raft_term{group!="0"})
          - max by (job, cluster, group) (mareedb_raft_term{group!="0"} offset 15m)
        > on (job, cluster) group_left () clamp_min(count by (job, cluster) (up{job=~"mareedb.*"}), 3)
    labels: {severity: ticket}
    annotations:
      summary: "{{ $value }} leader elections in group {{ $labels.group }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} in 15 minutes."
      runbook: docs/runbooks/elections.md

  - alert: MareeCopyBehind
    expr: |
      mareedb_raft_applied_index
        < on (job, cluster, group) group_left () max by (job, cluster, group) (mareedb_raft_commit_index offset 1m)
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} has a replication lag of more than one minute."
      runbook: docs/runbooks/copy-behind.md

  # The node was down for most of the last 15 minutes, possibly intermittently. Requests are not blocked as long as
  # enough other nodes are up.
  - alert: MareeNodeDown
    expr: avg_over_time(up{job=~"mareedb.*"}[15m]) < 0.5
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} is unreachable."
      runbook: docs/runbooks/lost-node.md

  - alert: MareeClockAhead
    expr: mareedb_clock_ahead == 1
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "The clock of {{ $labels.instance }} is ahead of the majority's, so the node does not lead any group."
      runbook: docs/runbooks/clock.md

  # If a majority agrees, the diverged replica is quarantined within seconds. A persistent mismatch means that there is
  # no majority, and nodes may return different results.
  - alert: MareeCopiesDiffer
    expr: max by (job, cluster, group) (mareedb_tamperlock_mismatch) == 1
    for: 2m
    labels: {severity: page}
    annotations:
      summary: "The replicas of group {{ $labels.group }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} have diverged, and no majority agrees."
      runbook: docs/runbooks/chain-mismatch.md

  # The replica needs an operator, or has not been repaired within 30 minutes.
  - alert: MareeCopyInQuarantine
    expr: |
      mareedb_tamperlock_needs_operator == 1
        or (min_over_time(mareedb_tamperlock_quarantined[30m]) == 1 and mareedb_tamperlock_quarantined offset 30m == 1)
    for: 2m
    labels: {severity: page}
    annotations:
      summary: "The replica of group {{ $labels.group }} on {{ $labels.instance }} is still quarantined."
      runbook: docs/runbooks/chain-mismatch.md

  # A quarantine can start and end between two scrapes, but its cause still needs investigation.
  - alert: MareeCopyRebuilt
    expr: mareedb_tamperlock_last_rebuild_timestamp_seconds > 0 and time() - mareedb_tamperlock_last_rebuild_timestamp_seconds < 86400
    labels: {severity: ticket}
    annotations:
      summary: "The replica of group {{ $labels.group }} on {{ $labels.instance }} was rebuilt. Investigate the cause."
      runbook: docs/runbooks/chain-mismatch.md

  # BFT mode. A Byzantine node can export arbitrary metrics, so these alerts use what the majority reports.
  - alert: MareeBftHalted
    expr: avg by (job, cluster) (mareedb_bft_has_quorum) < 0.5
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "Too few validators of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} are voting: reads and writes are blocked."
      runbook: docs/runbooks/validator.md

  - alert: MareeValidatorLies
    expr: |
      quantile by (job, cluster, validator, kind) (0.5, mareedb_bft_evidence_total{kind="double_vote"}) > 0
        or quantile by (job, cluster, validator, kind) (0.5, increase(mareedb_bft_evidence_total{kind="invalid_message"}[10m])) > 0
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.validator }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} shows Byzantine behaviour: {{ $labels.kind }}."
      runbook: docs/runbooks/validator.md

  - alert: MareeValidatorSilent
    expr: avg by (job, cluster, validator) (mareedb_bft_voting) < 0.5
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.validator }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} is not voting."
      runbook: docs/runbooks/validator.md

  - alert: MareeCertificateExpires
    expr: >-
      mareedb_certificate_expiry_seconds < 21 * 86400
      unless mareedb_certificate_expiry_seconds > mareedb_certificate_lifetime_seconds / 4
    labels: {severity: ticket}
    annotations:
      summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
      runbook: docs/runbooks/certificate.md

  - alert: MareeAuditFails
    expr: mareedb_audit_failing == 1
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} cannot write its audit log."
      runbook: docs/runbooks/audit.md

  # The etcd API. MareeNoLeader and the other per-group alerts also cover its group, which has the id 1073741824.
  - alert: MareeEtcdQuotaLow
    expr: max by (job, cluster) (mareedb_etcd_data_bytes / (mareedb_etcd_quota_bytes > 0)) >= 0.8
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "The etcd keys of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} use {{ $value | humanizePercentage }} of their quota."
      runbook: docs/runbooks/etcd-space.md

  # Old versions make up most of the files, and neither a client nor etcd.history_ms removes them.
  - alert: MareeEtcdHistoryGrows
    expr: |
      max by (job, cluster) (
        mareedb_etcd_disk_bytes - mareedb_etcd_data_bytes > clamp(mareedb_free_bytes / 10, 250e6, 2e9)
          and mareedb_etcd_disk_bytes > 2 * mareedb_etcd_data_bytes
          and mareedb_etcd_history_seconds == 0
          and mareedb_etcd_compact_revision < mareedb_etcd_revision
          and changes(mareedb_etcd_compact_revision[1h]) == 0
      )
    for: 15m # longer than the compaction interval of Kubernetes
    labels: {severity: ticket}
    annotations:
      summary: "Old versions of the etcd keys of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} use {{ $value | humanize }}B, and nothing compacts them."
      runbook: docs/runbooks/etcd-space.md
