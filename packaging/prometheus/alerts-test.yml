# Run with: promtool test rules alerts-test.yml
# Each case describes a scenario and the alerts that must fire. Prometheus records "stale" when a scrape fails.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
- name: a rolling upgrade stops each of three nodes for 3 minutes and moves the leader each time
  interval: 15s
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '1x19 0x11 1x140'}
  - {series: 'up{job="mareedb",instance="n2"}', values: '1x31 0x11 1x128'}
  - {series: 'up{job="mareedb",instance="n3"}', values: '1x43 0x11 1x116'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n1"}', values: '1x19 stale _x11 0x12 1x127'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n2"}', values: '0x20 1x10 stale _x11 0x128'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n3"}', values: '0x32 1x10 stale _x11 0x116'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n1"}', values: '1x19 stale _x11 0x12 1x127'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n2"}', values: '0x20 1x10 stale _x11 0x128'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n3"}', values: '0x32 1x10 stale _x11 0x116'}
  - {series: 'mareedb_raft_term{job="mareedb",group="1",instance="n1"}', values: '5x19 stale _x11 6 7x11 8x116'}
  - {series: 'mareedb_raft_term{job="mareedb",group="1",instance="n2"}', values: '5x20 6x10 stale _x11 7 8x115'}
  - {series: 'mareedb_daemon_restarts_total{job="mareedb",daemon="storaged",instance="n1"}', values: '9x19 stale _x11 0x140'}
  - {series: 'mareedb_requests_total{job="mareedb",code="OK",operation="put",instance="n2"}', values: '0+1500x31 stale _x11 0+1500x128'}
  promql_expr_test:
  # No alert fires at any evaluation in 30 minutes.
  - {expr: 'count_over_time(ALERTS{alertstate="firing"}[40m])', eval_time: 40m, exp_samples: []}

- name: the leader fails and is replaced immediately, but Prometheus scrapes the new leader only a minute later
  interval: 1m
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '1x4 0x9'}
  - {series: 'up{job="mareedb",instance="n2"}', values: '1x14'}
  - {series: 'up{job="mareedb",instance="n3"}', values: '1x14'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n1"}', values: '1x4 stale'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n2"}', values: '0x5 1x8'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n3"}', values: '0x14'}
  promql_expr_test:
  - {expr: 'count_over_time(ALERTS{alertstate="firing"}[14m])', eval_time: 14m, exp_samples: []}

- name: two of three nodes are down, and one still has the data
  interval: 15s
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '1x60'}
  - {series: 'up{job="mareedb",instance="n2"}', values: '1x10 0x49'}
  - {series: 'up{job="mareedb",instance="n3"}', values: '1x4 0x55'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n1"}', values: '1x10 0x49'}
  - {series: 'mareedb_raft_commit_index{job="mareedb",group="1",instance="n1"}', values: '0+90x10 900x49'}
  - {series: 'mareedb_requests_total{job="mareedb",instance="n1",code="OK",operation="put"}', values: '0+15000x10 150000x49'}
  - {series: 'mareedb_requests_total{job="mareedb",instance="n1",code="NO_QUORUM",operation="put"}', values: '0x10 0+9000x49'}
  alert_rule_test:
  - {eval_time: 3m, alertname: MareeQuorumGone}
  - eval_time: 5m
    alertname: MareeQuorumGone
    exp_alerts:
    - exp_labels: {severity: page, job: mareedb}
      exp_annotations:
        summary: "Reachable nodes in mareedb: 1, which is not a majority. Reads and writes are blocked."
        runbook: docs/runbooks/lost-node.md
  - eval_time: 5m
    alertname: MareeNoLeader
    exp_alerts:
    - exp_labels: {severity: page, job: mareedb, group: "1"}
      exp_annotations:
        summary: "There is no leader for group 1 of mareedb: reads and writes are blocked."
        runbook: docs/runbooks/no-leader.md
  - eval_time: 10m
    alertname: MareeRequestsFail
    exp_alerts:
    - exp_labels: {severity: page, job: mareedb}
      exp_annotations:
        summary: "100% of the requests to mareedb are failing with server-side errors or timeouts."
        runbook: docs/runbooks/requests-fail.md

- name: all three nodes are down and export no metrics, while another cluster is healthy
  interval: 15s
  input_series:
  - {series: 'up{job="mareedb",cluster="a",instance="a1"}', values: '1x10 0x49'}
  - {series: 'up{job="mareedb",cluster="a",instance="a2"}', values: '1x10 0x49'}
  - {series: 'up{job="mareedb",cluster="a",instance="a3"}', values: '1x10 0x49'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="a",group="1",instance="a1"}', values: '1x10 stale'}
  - {series: 'up{job="mareedb",cluster="b",instance="b1"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="b",instance="b2"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="b",instance="b3"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="b",instance="b4"}', values: '1x60'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="b",group="1",instance="b1"}', values: '1x60'}
  promql_expr_test:
  - {expr: 'count by (cluster, alertname) (ALERTS{alertstate="firing"})', eval_time: 6m, exp_samples: [{labels: '{cluster="a",alertname="MareeQuorumGone"}', value: 1}]}

- name: one cluster has no leader, while another has one
  interval: 15s
  input_series:
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="a",group="1",instance="a1"}', values: '0x60'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="b",group="1",instance="b1"}', values: '1x60'}
  promql_expr_test:
  - {expr: 'count by (cluster, alertname) (ALERTS{alertstate="firing"})', eval_time: 6m, exp_samples: [{labels: '{cluster="a",alertname="MareeNoLeader"}', value: 1}]}

- name: Prometheus reaches only one follower of a working cluster
  interval: 15s
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '0x60'}
  - {series: 'up{job="mareedb",instance="n2"}', values: '0x60'}
  - {series: 'up{job="mareedb",instance="n3"}', values: '1x60'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n3"}', values: '0x60'}
  - {series: 'mareedb_raft_commit_index{job="mareedb",group="1",instance="n3"}', values: '70+90x60'}
  promql_expr_test:
  - {expr: 'count(ALERTS{alertstate="firing",severity="page"})', eval_time: 10m, exp_samples: []}

- name: a standalone node restarts twice in 15 minutes and then stays down
  interval: 15s
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '1x10 0x1 1x10 0x1 1x60 0x30'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n1"}', values: '1x10 stale _ 1x10 stale _ 1x60 stale'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n1"}', values: '1x10 stale _ 1x10 stale _ 1x60 stale'}
  - {series: 'mareedb_raft_term{job="mareedb",group="1",instance="n1"}', values: '1x10 stale _ 2x10 stale _ 3x60 stale'}
  promql_expr_test:
  - {expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])', eval_time: 20m, exp_samples: []}
  - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 26m, exp_samples: [{labels: '{alertname="MareeQuorumGone"}', value: 1}]}

- name: one of three nodes is down for longer than an upgrade takes, and another is flapping
  interval: 1m
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '1x40'}
  - {series: 'up{job="mareedb",instance="n2"}', values: '1x12 0 1x27'}
  - {series: 'up{job="mareedb",instance="n3"}', values: '1x4 0x35'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n1"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n2"}', values: '0x12 stale 0x27'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n3"}', values: '0x4 stale'}
  alert_rule_test:
  - {eval_time: 18m, alertname: MareeNothingToSpare}
  - eval_time: 21m
    alertname: MareeNothingToSpare
    exp_alerts:
    - exp_labels: {severity: page, job: mareedb}
      exp_annotations:
        summary: "Working nodes in mareedb: 2. One more failure would break the quorum and block reads and writes."
        runbook: docs/runbooks/lost-node.md
  - eval_time: 25m
    alertname: MareeNodeDown
    exp_alerts:
    - exp_labels: {severity: ticket, job: mareedb, instance: n3}
      exp_annotations: {summary: n3 is unreachable., runbook: docs/runbooks/lost-node.md}

- name: one of three nodes is down for 30 minutes; MareeNothingToSpare survives elections and resolves when a second node fails
  interval: 15s
  input_series:
  - {series: 'up{job="mareedb",instance="n1"}', values: '1x200'}
  - {series: 'up{job="mareedb",instance="n2"}', values: '1x120 0x80'}
  - {series: 'up{job="mareedb",instance="n3"}', values: '0x200'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n1"}', values: '0x200'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="0",instance="n2"}', values: '1x120 stale'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n1"}', values: '0x200'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="n2"}', values: '1x20 0x2 1x97 stale'}
  promql_expr_test:
  - {expr: 'count(ALERTS{alertstate="firing",alertname="MareeNothingToSpare"})', eval_time: 16m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'count by (alertname) (ALERTS{alertstate="firing",severity="page"})', eval_time: 35m, exp_samples: [{labels: '{alertname="MareeNoLeader"}', value: 1}, {labels: '{alertname="MareeQuorumGone"}', value: 1}]}

- name: one of three reachable nodes does not count, because of a stalled disk (cluster a) or an empty directory (b)
  interval: 1m
  input_series:
  - {series: 'up{job="mareedb-a",instance="a1"}', values: '1x40'}
  - {series: 'up{job="mareedb-a",instance="a2"}', values: '1x40'}
  - {series: 'up{job="mareedb-a",instance="a3"}', values: '1x40'}
  - {series: 'up{job="mareedb-b",instance="b1"}', values: '1x40'}
  - {series: 'up{job="mareedb-b",instance="b2"}', values: '1x40'}
  - {series: 'up{job="mareedb-b",instance="b3"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb-a",group="0",instance="a1"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb-a",group="0",instance="a2"}', values: '0x40'}
  - {series: 'mareedb_raft_leader{job="mareedb-a",group="0",instance="a3"}', values: '0x40'}
  - {series: 'mareedb_disk_stalled{job="mareedb-a",instance="a2"}', values: '0x40'}
  - {series: 'mareedb_disk_stalled{job="mareedb-a",instance="a3"}', values: '1x40'}
  # A stalled disk completes no writes.
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb-a",instance="a3",le="0.0512"}', values: '88x40'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb-a",instance="a3",le="+Inf"}', values: '88x40'}
  - {series: 'mareedb_raft_leader{job="mareedb-b",group="0",instance="b1"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb-b",group="0",instance="b2"}', values: '0x40'}
  promql_expr_test:
  - expr: 'count by (job, instance, alertname) (ALERTS{alertstate="firing"})'
    eval_time: 20m
    exp_samples:
    - {labels: '{job="mareedb-a",alertname="MareeNothingToSpare"}', value: 1}
    - {labels: '{job="mareedb-a",instance="a3",alertname="MareeDiskSlow"}', value: 1}
    - {labels: '{job="mareedb-b",alertname="MareeNothingToSpare"}', value: 1}

- name: clusters with one of four, one of five and two of six nodes down can still tolerate a failure
  interval: 1m
  input_series:
  - {series: 'up{job="mareedb",cluster="4",instance="1"}', values: '0x40'}
  - {series: 'up{job="mareedb",cluster="4",instance="2"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="4",instance="3"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="4",instance="4"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="4",group="0",instance="2"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="4",group="0",instance="3"}', values: '0x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="4",group="0",instance="4"}', values: '0x40'}
  - {series: 'up{job="mareedb",cluster="5",instance="1"}', values: '0x40'}
  - {series: 'up{job="mareedb",cluster="5",instance="2"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="5",instance="3"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="5",instance="4"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="5",instance="5"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="5",group="0",instance="2"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="5",group="0",instance="3"}', values: '0x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="5",group="0",instance="4"}', values: '0x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="5",group="0",instance="5"}', values: '0x20 stale'}
  - {series: 'up{job="mareedb",cluster="6",instance="1"}', values: '0x40'}
  - {series: 'up{job="mareedb",cluster="6",instance="2"}', values: '0x40'}
  - {series: 'up{job="mareedb",cluster="6",instance="3"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="6",instance="4"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="6",instance="5"}', values: '1x40'}
  - {series: 'up{job="mareedb",cluster="6",instance="6"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="6",group="0",instance="3"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="6",group="0",instance="4"}', values: '0x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="6",group="0",instance="5"}', values: '0x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",cluster="6",group="0",instance="6"}', values: '0x40'}
  promql_expr_test:
  - {expr: 'count(ALERTS{alertstate="firing",severity="page"})', eval_time: 20m, exp_samples: []}
  # A second node of the five is down.
  - {expr: 'count by (cluster) (ALERTS{alertstate="firing",alertname="MareeNothingToSpare"})', eval_time: 40m, exp_samples: [{labels: '{cluster="5"}', value: 1}]}

- name: two of four nodes fail in sequence; the learner replaces the first, so a majority of the voters remains
  interval: 1m
  input_series:
  - {series: 'up{job="mareedb",instance="1"}', values: '0x40'}
  - {series: 'up{job="mareedb",instance="2"}', values: '0x40'}
  - {series: 'up{job="mareedb",instance="3"}', values: '1x40'}
  - {series: 'up{job="mareedb",instance="4"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="3"}', values: '1x40'}
  - {series: 'mareedb_raft_leader{job="mareedb",group="1",instance="4"}', values: '0x40'}
  promql_expr_test:
  - {expr: 'count(ALERTS{alertstate="firing",alertname="MareeQuorumGone"})', eval_time: 20m, exp_samples: []}

- name: all requests fail for 5 seconds; later, clients with short timeouts cancel one request in ten
  interval: 15s
  input_series:
  - {series: 'mareedb_requests_total{job="mareedb",instance="n1",code="OK",operation="put"}', values: '0+15000x20 310000+15000x100'}
  - {series: 'mareedb_requests_total{job="mareedb",instance="n1",code="NO_QUORUM",operation="put"}', values: '0x20 5000x100'}
  - {series: 'mareedb_requests_total{job="mareedb",instance="n1",code="CANCELLED",operation="put"}', values: '0x60 0+1500x60'}
  # These are client errors.
  - {series: 'mareedb_requests_total{job="mareedb",instance="n1",code="PRECONDITION_FAILED",operation="txn"}', values: '0+9000x120'}
  promql_expr_test:
  - {expr: 'count_over_time(ALERTS{alertstate="firing"}[15m])', eval_time: 15m, exp_samples: []}
  - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{alertname="MareeRequestsFail"}', value: 1}]}

- name: replicas that are lagging, up to date, in an idle cluster, and in another cluster with fewer writes
  interval: 15s
  input_series:
  - {series: 'mareedb_raft_commit_index{job="mareedb",cluster="a",group="1",instance="n1"}', values: '0+1000x80'}
  - {series: 'mareedb_raft_applied_index{job="mareedb",cluster="a",group="1",instance="n1"}', values: '0+1000x80'}
  - {series: 'mareedb_raft_applied_index{job="mareedb",cluster="a",group="1",instance="n2"}', values: '0x10 0+1000x70'}
  - {series: 'mareedb_raft_commit_index{job="mareedb",cluster="a",group="2",instance="n1"}', values: '7x80'}
  - {series: 'mareedb_raft_applied_index{job="mareedb",cluster="a",group="2",instance="n2"}', values: '7x80'}
  - {series: 'mareedb_raft_commit_index{job="mareedb",cluster="b",group="1",instance="m1"}', values: '5x80'}
  - {series: 'mareedb_raft_applied_index{job="mareedb",cluster="b",group="1",instance="m1"}', values: '5x80'}
  alert_rule_test:
  - eval_time: 15m
    alertname: MareeCopyBehind
    exp_alerts:
    - exp_labels: {severity: ticket, job: mareedb, cluster: a, group: "1", instance: n2}
      exp_annotations: {summary: n2 has a replication lag of more than one minute., runbook: docs/runbooks/copy-behind.md}

- name: disks on which 2% and 0.1% of log writes exceed 51.2 ms, and an idle disk
  interval: 1m
  input_series:
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n1",le="0.0512"}', values: '0+980x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n1",le="0.1024"}', values: '0+1000x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n1",le="+Inf"}', values: '0+1000x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n2",le="0.0512"}', values: '0+999x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n2",le="0.1024"}', values: '0+1000x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n2",le="+Inf"}', values: '0+1000x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n3",le="0.0512"}', values: '9x50'}
  - {series: 'mareedb_log_write_seconds_bucket{job="mareedb",instance="n3",le="+Inf"}', values: '9x50'}
  promql_expr_test:
  - {expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{alertname="MareeDiskSlow",instance="n1"}', value: 1}]}

- name: daemons that crash three times, crash every minute (also across node restarts), or fail to start
  interval: 1m
  input_series:
  - {series: 'mareedb_daemon_restarts_total{job="mareedb",daemon="storaged",instance="three"}', values: '0x14 1x2 2x2 3x30'}
  - {series: 'mareedb_daemon_restarts_total{job="mareedb",daemon="storaged",instance="dies"}', values: '0x12 0+1x4 0+1x4 0+1x4 0+1x20'}
  - {series: 'mareedb_daemon_running{job="mareedb",daemon="storaged",instance="three"}', values: '1x50'}
  - {series: 'mareedb_daemon_running{job="mareedb",daemon="gatewayd",instance="stays"}', values: '1x10 0x40'}
  promql_expr_test:
  - {expr: 'count_over_time(ALERTS{alertstate="firing",instance="three"}[50m])', eval_time: 50m, exp_samples: []}
  - expr: 'count by (alertname, instance, daemon) (ALERTS{alertstate="firing"})'
    eval_time: 26m
    exp_samples:
    - {labels: '{alertname="MareeDaemonKeepsDying",daemon="storaged",instance="dies"}', value: 1}
    - {labels: '{alertname="MareeDaemonKeepsDying",daemon="gatewayd",instance="stays"}', value: 1}

- name: the leader changes every minute in cluster a; a node returns with an old term in b; c is as large as both
  interval: 1m
  input_series:
  - {series: 'up{job="mareedb",cluster="a",instance="a1"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="a",instance="a2"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="a",instance="a3"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="b",instance="b1"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="b",instance="b2"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="b",instance="b3"}', values: '0x20 1x40'}
  - {series: 'up{job="mareedb",cluster="c",instance="c1"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="c",instance="c2"}', values: '1x60'}
  - {series: 'up{job="mareedb",cluster="c",instance="c3"}', values: '1x60'}
  - {series: 'mareedb_raft_term{job="mareedb",cluster="a",group="1",instance="a1"}', values: '1x20 2x2 3x2 4x2 5x2 6x2 7x30'}
  - {series: 'mareedb_raft_term{job="mareedb",cluster="b",group="1",instance="b1"}', values: '50x60'}
  - {series: 'mareedb_raft_term{job="mareedb",cluster="b",group="1",instance="b3"}', values: '_x20 9 50x39'}
  - {series: 'mareedb_raft_term{job="mareedb",cluster="c",group="1",instance="c1"}', values: '1x60'}
  promql_expr_test:
  - {expr: 'count_over_time(ALERTS{alertstate="firing",cluster!="a",alertname!="MareeNodeDown"}[60m])', eval_time: 60m, exp_samples: []}
  - {expr: 'count by (alertname, cluster) (ALERTS{alertstate="firing"})', eval_time: 34m, exp_samples: [{labels: '{alertname="MareeLeaderKeepsChanging",cluster="a"}', value: 1}]}

- name: one clock is briefly ahead, and another stays ahead
  interval: 1m
  input_series:
  - {series: 'mareedb_clock_ahead{job="mareedb",instance="n1"}', values: '0x5 1x2 0x30'}
  - {series: 'mareedb_clock_ahead{job="mareedb",instance="n2"}', values: '0x5 1x30'}
  promql_expr_test:
  - {expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{alertname="MareeClockAhead",instance="n2"}', value: 1}]}
  - {expr: 'count_over_time(ALERTS{alertstate="firing",instance="n1"}[30m])', eval_time: 30m, exp_samples: []}

- name: a replica is outvoted immediately in cluster a; no majority agrees in b
  interval: 1m
  input_series:
  - {series: 'mareedb_tamperlock_mismatch{job="mareedb",group="1",cluster="a",instance="a1"}', values: '0x5 1 0x20'}
  - {series: 'mareedb_tamperlock_mismatch{job="mareedb",group="1",cluster="b",instance="b1"}', values: '0x5 1x20'}
  - {series: 'mareedb_tamperlock_mismatch{job="mareedb",group="1",cluster="b",instance="b2"}', values: '0x5 1x20'}
  promql_expr_test:
  - expr: 'count by (alertname, cluster) (ALERTS{alertstate="firing"})'
    eval_time: 10m
    exp_samples:
    - {labels: '{alertname="MareeCopiesDiffer",cluster="b"}', value: 1}
  - {expr: 'count_over_time(ALERTS{alertstate="firing",cluster="a"}[25m])', eval_time: 25m, exp_samples: []}

- name: replicas that are repaired in ten minutes, are repaired slowly, or need an operator
  interval: 1m
  input_series:
  - {series: 'mareedb_tamperlock_quarantined{job="mareedb",group="1",instance="heals"}', values: '1x10 0x40'}
  - {series: 'mareedb_tamperlock_quarantined{job="mareedb",group="1",instance="slow"}', values: '0x5 1x45'}
  - {series: 'mareedb_tamperlock_quarantined{job="mareedb",group="1",instance="waits"}', values: '0x5 1x45'}
  - {series: 'mareedb_tamperlock_needs_operator{job="mareedb",group="1",instance="waits"}', values: '0x5 1x45'}
  promql_expr_test:
  - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    eval_time: 9m
    exp_samples:
    - {labels: '{alertname="MareeCopyInQuarantine",instance="waits"}', value: 1}
  - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    eval_time: 45m
    exp_samples:
    - {labels: '{alertname="MareeCopyInQuarantine",instance="waits"}', value: 1}
    - {labels: '{alertname="MareeCopyInQuarantine",instance="slow"}', value: 1}

- name: Byzantine node n3 accuses n1 and falsely reports a halt; later, the cluster does halt
  interval: 1m
  input_series:
  - {series: 'mareedb_bft_has_quorum{job="mareedb",instance="n1"}', values: '1x20 0x5'}
  - {series: 'mareedb_bft_has_quorum{job="mareedb",instance="n2"}', values: '1x20 0x5'}
  - {series: 'mareedb_bft_has_quorum{job="mareedb",instance="n3"}', values: '0x26'}
  - {series: 'mareedb_bft_evidence_total{job="mareedb",instance="n1",validator="n3",kind="double_vote"}', values: '1x26'}
  - {series: 'mareedb_bft_evidence_total{job="mareedb",instance="n2",validator="n3",kind="double_vote"}', values: '1x26'}
  - {series: 'mareedb_bft_evidence_total{job="mareedb",instance="n3",validator="n3",kind="double_vote"}', values: '0x26'}
  - {series: 'mareedb_bft_evidence_total{job="mareedb",instance="n1",validator="n1",kind="double_vote"}', values: '0x26'}
  - {series: 'mareedb_bft_evidence_total{job="mareedb",instance="n2",validator="n1",kind="double_vote"}', values: '0x26'}
  - {series: 'mareedb_bft_evidence_total{job="mareedb",instance="n3",validator="n1",kind="double_vote"}', values: '9x26'}
  - {series: 'mareedb_bft_voting{job="mareedb",instance="n1",validator="n3"}', values: '0x26'}
  promql_expr_test:
  - expr: 'count by (alertname, validator) (ALERTS{alertstate="firing"})'
    eval_time: 10m
    exp_samples:
    - {labels: '{alertname="MareeValidatorLies",validator="n3"}', value: 1}
  - expr: 'count by (alertname, validator) (ALERTS{alertstate="firing"})'
    eval_time: 25m
    exp_samples:
    - {labels: '{alertname="MareeValidatorLies",validator="n3"}', value: 1}
    - {labels: '{alertname="MareeValidatorSilent",validator="n3"}', value: 1}
    - {labels: '{alertname="MareeBftHalted"}', value: 1}

- name: the certificate of n1 expires in twenty days, and n2 cannot write its audit log
  interval: 1m
  input_series:
  - {series: 'mareedb_certificate_expiry_seconds{job="mareedb",instance="n1"}', values: '1728000-60x10'}
  - {series: 'mareedb_certificate_expiry_seconds{job="mareedb",instance="n2"}', values: '2592000-60x10'}
  # A new certificate that is valid for one day.
  - {series: 'mareedb_certificate_expiry_seconds{job="mareedb",instance="n3"}', values: '86000-60x10'}
  - {series: 'mareedb_certificate_lifetime_seconds{job="mareedb",instance="n3"}', values: '86400x10'}
  - {series: 'mareedb_audit_failing{job="mareedb",instance="n1"}', values: '0x10'}
  - {series: 'mareedb_audit_failing{job="mareedb",instance="n2"}', values: '1x10'}
  promql_expr_test:
  - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    eval_time: 10m
    exp_samples:
    - {labels: '{alertname="MareeCertificateExpires",instance="n1"}', value: 1}
    - {labels: '{alertname="MareeAuditFails",instance="n2"}', value: 1}

- name: one etcd key space is never compacted, and another is compacted but close to its quota
  interval: 1m
  input_series:
  - {series: 'mareedb_etcd_data_bytes{job="mareedb",cluster="patroni"}', values: '1000000x20'}
  - {series: 'mareedb_etcd_disk_bytes{job="mareedb",cluster="patroni"}', values: '3000000000x20'}
  - {series: 'mareedb_etcd_quota_bytes{job="mareedb",cluster="patroni"}', values: '0x20'}
  - {series: 'mareedb_etcd_history_seconds{job="mareedb",cluster="patroni"}', values: '0x20'}
  - {series: 'mareedb_etcd_revision{job="mareedb",cluster="patroni"}', values: '100+50x20'}
  - {series: 'mareedb_etcd_compact_revision{job="mareedb",cluster="patroni"}', values: '0x20'}
  - {series: 'mareedb_free_bytes{job="mareedb",cluster="patroni"}', values: '90000000000x20'}
  - {series: 'mareedb_etcd_data_bytes{job="mareedb",cluster="kubernetes"}', values: '1000000x20'}
  - {series: 'mareedb_etcd_disk_bytes{job="mareedb",cluster="kubernetes"}', values: '3000000000x20'}
  - {series: 'mareedb_etcd_quota_bytes{job="mareedb",cluster="kubernetes"}', values: '1100000x20'}
  - {series: 'mareedb_etcd_history_seconds{job="mareedb",cluster="kubernetes"}', values: '0x20'}
  - {series: 'mareedb_etcd_revision{job="mareedb",cluster="kubernetes"}', values: '100+50x20'}
  - {series: 'mareedb_etcd_compact_revision{job="mareedb",cluster="kubernetes"}', values: '0+50x20'}
  - {series: 'mareedb_free_bytes{job="mareedb",cluster="kubernetes"}', values: '90000000000x20'}
  promql_expr_test:
  - expr: 'count by (alertname, cluster) (ALERTS{alertstate="firing"})'
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="MareeEtcdHistoryGrows",cluster="patroni"}', value: 1}
    - {labels: '{alertname="MareeEtcdQuotaLow",cluster="kubernetes"}', value: 1}
