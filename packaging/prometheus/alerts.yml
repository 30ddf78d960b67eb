# Alerts of Maree-DB for Prometheus; how to use them: docs/metrics.md, section "Alerts and the board".
# severity "page" wakes somebody, "ticket" waits for the morning. Each has its runbook.
# Targets with the same labels `job` and `cluster` are one cluster; `cluster` may be missing. Jobs are called mareedb, or begin with it.
# Scrape every 15 s. Every minute works, too: nothing fires falsely by it, and some alerts come a minute or two later.
groups:
- name: mareedb
  rules:
  # 1: the group has a leader. Either a node says that it leads, or commits go on: then the leader's node is one that Prometheus does not reach.
  # Group 0 has no keys.
  - record: mareedb:has_leader
    expr: |
      max by (job, cluster, group) (mareedb_raft_commit_index{group!="0"})
          > bool max by (job, cluster, group) (mareedb_raft_commit_index{group!="0"} offset 30s) == 1
        or max by (job, cluster, group) (mareedb_raft_leader{group!="0"})

  - alert: MareeNoLeader
    expr: mareedb:has_leader == 0
    for: 1m # after a change of leader, until the new one is scraped
    labels: {severity: page}
    annotations:
      summary: "Nobody leads group {{ $labels.group }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }}: reads and writes wait."
      runbook: docs/runbooks/no-leader.md

  # Also when all nodes are down, and tell nothing. A minority that is left may have a leader: learners take the place of voters.
  - alert: MareeQuorumGone
    expr: |
      sum by (job, cluster) (up{job=~"mareedb.*"}) <= count by (job, cluster) (up{job=~"mareedb.*"}) / 2
        unless on (job, cluster) mareedb:has_leader == 1
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "Nodes of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} that answer: {{ $value }}, which is no majority. Reads and writes wait."
      runbook: docs/runbooks/lost-node.md

  # CANCELLED: the client gave up first, as those with short timeouts do when the cluster hangs.
  - alert: MareeRequestsFail
    expr: |
      sum by (job, cluster) (rate(mareedb_requests_total{code=~"NO_QUORUM|NOT_READY|OUTCOME_UNKNOWN|OVERLOADED|QUOTA_EXCEEDED|CANCELLED"}[2m]))
        / sum by (job, cluster) (rate(mareedb_requests_total[2m])) > 0.01
    for: 3m # longer than the range: a single bad moment does not count
    labels: {severity: page}
    annotations:
      summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} fail, and not by what they ask for."
      runbook: docs/runbooks/requests-fail.md

  # Left: the nodes that have a copy and write it to disk. One with an empty directory or a disk that hangs answers, too, but counts for nothing.
  # Right: a majority of the voters, of which there are seven at most. With an even number of nodes one is a learner, and takes a voter's place.
  # Once nobody leads any more, reads and writes have stopped already, which MareeQuorumGone and MareeNoLeader say. 2 minutes: an election is no reason
  # to begin anew with `for`.
  - alert: MareeNothingToSpare
    expr: |
      count by (job, cluster) (
          mareedb_raft_leader{group="0"}
            unless on (job, cluster, instance) (mareedb_disk_stalled == 1 or mareedb_daemon_running == 0)
        ) <= clamp_max(ceil(count by (job, cluster) (up{job=~"mareedb.*"}) / 2), 4)
        and on (job, cluster) count by (job, cluster) (up{job=~"mareedb.*"}) > 2
        unless on (job, cluster) max by (job, cluster) (max_over_time(mareedb:has_leader[2m])) == 0
    for: 15m # an update of all nodes takes less
    labels: {severity: page}
    annotations:
      summary: "Nodes of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} that work: {{ $value }}. No other one may fail: reads and writes need a majority."
      runbook: docs/runbooks/lost-node.md

  - alert: MareeDiskFull
    expr: mareedb_free_bytes < 2e9
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left on its disk. On a full one it writes nothing."
      runbook: docs/runbooks/disk-full.md
  # `for` is longer than the range, so that what ends by itself, as a bulk load or a copy to a new node, does not count.
  - alert: MareeDiskFills
    expr: predict_linear(mareedb_free_bytes[30m], 4 * 3600) < 0
    for: 45m
    labels: {severity: page}
    annotations:
      summary: "The disk of {{ $labels.instance }} is full within 4 hours."
      runbook: docs/runbooks/disk-full.md
  - alert: MareeDiskFills
    expr: predict_linear(mareedb_free_bytes[6h], 7 * 86400) < 0
    for: 12h
    labels: {severity: ticket}
    annotations:
      summary: "The disk of {{ $labels.instance }} is full within a week."
      runbook: docs/runbooks/disk-full.md

  # 51.2 ms is the bound of a bucket, so that the comparison is exact. A disk that hangs completes no write, and has no percentile.
  - alert: MareeDiskSlow
    expr: |
      histogram_quantile(0.99, rate(mareedb_log_write_seconds_bucket[5m])) > 0.0512
        or max_over_time(mareedb_disk_stalled[5m]) == 1
    for: 10m
    labels: {severity: ticket}
    annotations:
      summary: "The disk of {{ $labels.instance }} is slow: 1 of 100 log writes takes more than 50 ms, or one hangs."
      runbook: docs/runbooks/disk-fault.md

  # One death costs nothing. 3.5, since increase() makes a little more than 3 of three.
  - alert: MareeDaemonKeepsDying
    expr: |
      increase(mareedb_daemon_restarts_total[10m]) > 3.5
        or max_over_time(mareedb_daemon_running[5m]) == 0
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.daemon }} on {{ $labels.instance }} dies again and again, or does not come back."
      runbook: docs/runbooks/crash-loop.md

  # More elections than a restart of all nodes, one by one, can cause. The highest term that any node knows: one that was away comes back with an old one.
  - alert: MareeLeaderKeepsChanging
    expr: |
      max by (job, cluster, group) (mareedb_raft_term{group!="0"})
          - max by (job, cluster, group) (mareedb_raft_term{group!="0"} offset 15m)
        > on (job, cluster) group_left () clamp_min(count by (job, cluster) (up{job=~"mareedb.*"}), 3)
    labels: {severity: ticket}
    annotations:
      summary: "{{ $value }} elections of group {{ $labels.group }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} in 15 minutes."
      runbook: docs/runbooks/elections.md

  - alert: MareeCopyBehind
    expr: |
      mareedb_raft_applied_index
        < on (job, cluster, group) group_left () max by (job, cluster, group) (mareedb_raft_commit_index offset 1m)
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} lacks writes that are older than a minute."
      runbook: docs/runbooks/copy-behind.md

  # Down for most of 15 minutes, also in pieces. With enough other nodes nothing waits for it.
  - alert: MareeNodeDown
    expr: avg_over_time(up{job=~"mareedb.*"}[15m]) < 0.5
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} does not answer."
      runbook: docs/runbooks/lost-node.md

  - alert: MareeClockAhead
    expr: mareedb_clock_ahead == 1
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "The clock of {{ $labels.instance }} is ahead of a majority's: it leads nothing."
      runbook: docs/runbooks/clock.md

  # With a majority the odd copy is in quarantine within seconds. What lasts has none, and answers may differ.
  - alert: MareeCopiesDiffer
    expr: max by (job, cluster, group) (mareedb_tamperlock_mismatch) == 1
    for: 2m
    labels: {severity: page}
    annotations:
      summary: "The copies of group {{ $labels.group }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} differ, and no majority agrees."
      runbook: docs/runbooks/chain-mismatch.md

  # It waits for somebody, or has not healed for half an hour.
  - alert: MareeCopyInQuarantine
    expr: |
      mareedb_tamperlock_needs_operator == 1
        or (min_over_time(mareedb_tamperlock_quarantined[30m]) == 1 and mareedb_tamperlock_quarantined offset 30m == 1)
    for: 2m
    labels: {severity: page}
    annotations:
      summary: "The copy of group {{ $labels.group }} on {{ $labels.instance }} stays in quarantine."
      runbook: docs/runbooks/chain-mismatch.md

  # A quarantine may be over between two scrapes. Its cause is not.
  - alert: MareeCopyRebuilt
    expr: mareedb_tamperlock_last_rebuild_timestamp_seconds > 0 and time() - mareedb_tamperlock_last_rebuild_timestamp_seconds < 86400
    labels: {severity: ticket}
    annotations:
      summary: "The copy of group {{ $labels.group }} on {{ $labels.instance }} was rebuilt: find out why."
      runbook: docs/runbooks/chain-mismatch.md

  # BFT mode. A node that lies may say anything, so that these go by what most nodes say.
  - alert: MareeBftHalted
    expr: avg by (job, cluster) (mareedb_bft_has_quorum) < 0.5
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "Too few validators of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} vote: reads and writes wait."
      runbook: docs/runbooks/validator.md

  - alert: MareeValidatorLies
    expr: |
      quantile by (job, cluster, validator, kind) (0.5, mareedb_bft_evidence_total{kind="double_vote"}) > 0
        or quantile by (job, cluster, validator, kind) (0.5, increase(mareedb_bft_evidence_total{kind="invalid_message"}[10m])) > 0
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.validator }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} does what no honest node does: {{ $labels.kind }}."
      runbook: docs/runbooks/validator.md

  - alert: MareeValidatorSilent
    expr: avg by (job, cluster, validator) (mareedb_bft_voting) < 0.5
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.validator }} of {{ $labels.job }}{{ with $labels.cluster }} {{ . }}{{ end }} does not vote."
      runbook: docs/runbooks/validator.md

  - alert: MareeCertificateExpires
    expr: >-
      mareedb_certificate_expiry_seconds < 21 * 86400
      unless mareedb_certificate_expiry_seconds > mareedb_certificate_lifetime_seconds / 4
    labels: {severity: ticket}
    annotations:
      summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
      runbook: docs/runbooks/certificate.md

  - alert: MareeAuditFails
    expr: mareedb_audit_failing == 1
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} cannot write its audit log."
      runbook: docs/runbooks/audit.md
