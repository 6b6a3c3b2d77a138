# Tests of the recording rules, with two applications and a coordinator cluster of two nodes.
#
#     promtool test rules docker/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 15s
tests:
  - name: "applications and groups are summed apart"
    interval: 30s
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x40"
      - series: 'onceflow_build_info{job="w", instance="a:2", app="shop", worker=""}'
        values: "1x40"
      - series: 'onceflow_build_info{job="w", instance="b:1", app="bank", worker=""}'
        values: "1x40"
      - series: 'onceflow_records_consumed_total{job="w", instance="a:1", topic="o", partition="0"}'
        values: "0+60x40"
      - series: 'onceflow_records_consumed_total{job="w", instance="a:2", topic="o", partition="1"}'
        values: "0+120x40"
      - series: 'onceflow_records_consumed_total{job="w", instance="b:1", topic="o", partition="0"}'
        values: "0+6x40"
      - series: 'onceflow_records_produced_total{job="w", instance="a:1", topic="t"}'
        values: "0+30x40"
      - series: 'onceflow_offset_lag{job="w", instance="a:1", topic="o", partition="0"}'
        values: "5x40"
      - series: 'onceflow_offset_lag{job="w", instance="a:2", topic="o", partition="1"}'
        values: "7x40"
      - series: 'onceflow_time_lag_seconds{job="w", instance="a:1", topic="o", partition="0"}'
        values: "2x40"
      - series: 'onceflow_time_lag_seconds{job="w", instance="a:2", topic="o", partition="1"}'
        values: "9x40"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="committed"}'
        values: "0+90x40"
      - series: 'onceflow_transactions_total{job="w", instance="a:2", outcome="aborted"}'
        values: "0+30x40"
      - series: 'onceflow_transactions_total{job="w", instance="b:1", outcome="committed"}'
        values: "0x40"
      - series: 'onceflow_transactions_total{job="w", instance="b:1", outcome="aborted"}'
        values: "0x40"
      - series: 'onceflow_commit_epoch_duration_seconds_bucket{job="w", instance="a:1", le="0.1"}'
        values: "0+100x40"
      - series: 'onceflow_commit_epoch_duration_seconds_bucket{job="w", instance="a:1", le="+Inf"}'
        values: "0+100x40"
      - series: 'onceflow_record_latency_seconds_bucket{job="w", instance="a:1", le="0.1"}'
        values: "0+100x40"
      - series: 'onceflow_record_latency_seconds_bucket{job="w", instance="a:1", le="+Inf"}'
        values: "0+100x40"
      - series: 'onceflow_gate_closed_ratio{job="w", instance="a:1"}'
        values: "0.1x40"
      - series: 'onceflow_gate_closed_ratio{job="w", instance="a:2"}'
        values: "0.3x40"
      - series: 'onceflow_branches_in_doubt{job="w", instance="a:1"}'
        values: "1x40"
      - series: 'onceflow_branches_in_doubt{job="w", instance="a:2"}'
        values: "2x40"
      - series: 'onceflow_tasks{job="w", instance="a:1", role="active", state="running"}'
        values: "4x40"
      - series: 'onceflow_tasks{job="w", instance="a:1", role="active", state="restoring"}'
        values: "1x40"
      - series: 'onceflow_tasks{job="w", instance="a:2", role="active", state="taking_over"}'
        values: "2x40"
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x40"
      - series: 'onceflow_meta_role{job="m", instance="m:1", role="leader"}'
        values: "1x40"
      - series: 'onceflow_meta_heuristic_transactions{job="m", instance="m:1"}'
        values: "1x40"
      - series: 'onceflow_meta_contradicted_decisions_total{job="m", instance="m:1"}'
        values: "0x40"
      - series: 'onceflow_meta_commands_total{job="m", instance="m:1"}'
        values: "0+60x40"
      - series: 'onceflow_meta_append_seconds_bucket{job="m", instance="m:1", le="0.01"}'
        values: "0+99x40"
      - series: 'onceflow_meta_append_seconds_bucket{job="m", instance="m:1", le="+Inf"}'
        values: "0+99x40"
      - series: 'onceflow_meta_info{job="m", instance="m:2", cluster="c", member="2", engine="raft"}'
        values: "1x40"
      - series: 'onceflow_meta_role{job="m", instance="m:2", role="leader"}'
        values: "0x40"
      - series: 'onceflow_meta_heuristic_transactions{job="m", instance="m:2"}'
        values: "2x40"
      - series: 'onceflow_meta_contradicted_decisions_total{job="m", instance="m:2"}'
        values: "1x40"
      - series: 'onceflow_meta_commands_total{job="m", instance="m:2"}'
        values: "0x40"
      - series: 'onceflow_meta_append_seconds_bucket{job="m", instance="m:2", le="0.01"}'
        values: "0+99x40"
      - series: 'onceflow_meta_append_seconds_bucket{job="m", instance="m:2", le="+Inf"}'
        values: "0+99x40"
    promql_expr_test:
      - expr: app:onceflow_workers:count
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_workers:count{app="shop"}'
            value: 2
          - labels: 'app:onceflow_workers:count{app="bank"}'
            value: 1
      - expr: app:onceflow_records_consumed:rate1m
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_records_consumed:rate1m{app="shop"}'
            value: 6
          - labels: 'app:onceflow_records_consumed:rate1m{app="bank"}'
            value: 0.2
      - expr: app:onceflow_records_produced:rate1m
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_records_produced:rate1m{app="shop"}'
            value: 1
      - expr: app:onceflow_offset_lag:sum
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_offset_lag:sum{app="shop"}'
            value: 12
      - expr: app:onceflow_time_lag_seconds:max
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_time_lag_seconds:max{app="shop"}'
            value: 9
      - expr: app_outcome:onceflow_transactions:rate5m
        eval_time: 15m
        exp_samples:
          - labels: 'app_outcome:onceflow_transactions:rate5m{app="shop", outcome="committed"}'
            value: 3
          - labels: 'app_outcome:onceflow_transactions:rate5m{app="shop", outcome="aborted"}'
            value: 1
          - labels: 'app_outcome:onceflow_transactions:rate5m{app="bank", outcome="committed"}'
            value: 0
          - labels: 'app_outcome:onceflow_transactions:rate5m{app="bank", outcome="aborted"}'
            value: 0
      - expr: app:onceflow_transactions_failed:ratio_rate5m
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_transactions_failed:ratio_rate5m{app="shop"}'
            value: 0.25
          - labels: 'app:onceflow_transactions_failed:ratio_rate5m{app="bank"}'
            value: 0
      - expr: app:onceflow_commit_epoch_duration_seconds:p99_rate5m
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_commit_epoch_duration_seconds:p99_rate5m{app="shop"}'
            value: 0.099
      - expr: app:onceflow_record_latency_seconds:p99_rate5m
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_record_latency_seconds:p99_rate5m{app="shop"}'
            value: 0.099
      - expr: app:onceflow_gate_closed_ratio:avg
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_gate_closed_ratio:avg{app="shop"}'
            value: 0.2
      - expr: app:onceflow_branches_in_doubt:sum
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_branches_in_doubt:sum{app="shop"}'
            value: 3
      - expr: app:onceflow_tasks_not_running:sum
        eval_time: 15m
        exp_samples:
          - labels: 'app:onceflow_tasks_not_running:sum{app="shop"}'
            value: 3
      - expr: cluster:onceflow_meta_members:count
        eval_time: 15m
        exp_samples:
          - labels: 'cluster:onceflow_meta_members:count{cluster="c"}'
            value: 2
      - expr: cluster:onceflow_meta_leaders:sum
        eval_time: 15m
        exp_samples:
          - labels: 'cluster:onceflow_meta_leaders:sum{cluster="c"}'
            value: 1
      - expr: cluster:onceflow_meta_heuristic_transactions:max
        eval_time: 15m
        exp_samples:
          - labels: 'cluster:onceflow_meta_heuristic_transactions:max{cluster="c"}'
            value: 2
      - expr: cluster:onceflow_meta_contradicted_decisions:max
        eval_time: 15m
        exp_samples:
          - labels: 'cluster:onceflow_meta_contradicted_decisions:max{cluster="c"}'
            value: 1
      - expr: cluster:onceflow_meta_commands:rate1m
        eval_time: 15m
        exp_samples:
          - labels: 'cluster:onceflow_meta_commands:rate1m{cluster="c"}'
            value: 2
      - expr: cluster:onceflow_meta_append_seconds:p99_rate5m
        eval_time: 15m
        exp_samples:
          - labels: 'cluster:onceflow_meta_append_seconds:p99_rate5m{cluster="c"}'
            value: 0.0099
