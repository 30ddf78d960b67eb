# Alerts on etcd's metric names, with windows that are short enough for a test.
groups:
  - name: etcd-names
    rules:
      - alert: QuotaFull
        expr: etcd_mvcc_db_total_size_in_bytes > 0.95 * etcd_server_quota_backend_bytes
        for: 2s
      - alert: SlowFsync
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[10s])) > 0.5
        for: 2s
      - alert: RequestsFail
        expr: >
          sum(increase(grpc_server_handled_total{grpc_code="Unavailable"}[10s]))
          > 0.05 * sum(increase(grpc_server_handled_total[10s]))
        for: 2s
      - alert: ProposalsFail
        expr: increase(etcd_server_proposals_failed_total[10s]) > 0
        for: 2s
      - alert: NoLeader
        expr: etcd_server_has_leader < 1
        for: 2s
      - alert: LeaderChanged
        expr: increase(etcd_server_leader_changes_seen_total[1m]) > 0
