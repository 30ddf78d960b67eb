# Scenarios that span hours or days. They are separate from alerts-test.yml because a file has one evaluation interval.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
- name: one disk fills at 60 GB per hour, one has 1.5 GB left, and one is idle after receiving 80 GB in ten minutes
  interval: 1m
  input_series:
  - {series: 'mareedb_free_bytes{job="mareedb",instance="fills"}', values: '300000000000-1000000000x200'}
  - {series: 'mareedb_free_bytes{job="mareedb",instance="full"}', values: '1500000000x200'}
  - {series: 'mareedb_free_bytes{job="mareedb",instance="copy"}', values: '100000000000x30 100000000000-8000000000x10 20000000000x160'}
  promql_expr_test:
  - {expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{alertname="MareeDiskFull",instance="full"}', value: 1}]}
  - expr: 'count by (alertname, instance, severity) (ALERTS{alertstate="firing"})'
    eval_time: 120m
    exp_samples:
    - {labels: '{alertname="MareeDiskFull",instance="full",severity="page"}', value: 1}
    - {labels: '{alertname="MareeDiskFills",instance="fills",severity="page"}', value: 1}
  - {expr: 'count_over_time(ALERTS{alertstate="firing",instance="copy"}[200m])', eval_time: 200m, exp_samples: []}

- name: one disk fills at 10 GB per day, and another is idle
  interval: 5m
  input_series:
  - {series: 'mareedb_free_bytes{job="mareedb",instance="fills"}', values: '60000000000-34722222x300'}
  - {series: 'mareedb_free_bytes{job="mareedb",instance="idle"}', values: '60000000000x300'}
  promql_expr_test:
  - {expr: 'count by (instance, severity) (ALERTS{alertstate="firing"})', eval_time: 20h, exp_samples: [{labels: '{instance="fills",severity="ticket"}', value: 1}]}

- name: a rebuild is reported for a day
  interval: 5m
  input_series:
  - {series: 'mareedb_tamperlock_last_rebuild_timestamp_seconds{job="mareedb",group="1",instance="never"}', values: '0x320'}
  - {series: 'mareedb_tamperlock_last_rebuild_timestamp_seconds{job="mareedb",group="1",instance="once"}', values: '0x11 3600x308'}
  promql_expr_test:
  - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    eval_time: 24h
    exp_samples:
    - {labels: '{alertname="MareeCopyRebuilt",instance="once"}', value: 1}
  - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    eval_time: 26h
    exp_samples: []
