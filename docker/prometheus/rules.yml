# Recording rules for the queries that dashboards and alerts share, per application and coordinator
# cluster.
#
# Names have the form level:metric:operation, where the level is the label that remains. `app` is
# joined from onceflow_build_info and `cluster` from onceflow_meta_info, by job and instance, so
# nothing depends on how targets are named. Rates use one minute for load, and five minutes where a
# ratio or quantile needs smoothing.
groups:
  - name: onceflow-applications
    interval: 15s
    rules:
      - record: app:onceflow_workers:count
        expr: count by (app) (onceflow_build_info)

      # Records that are reprocessed after an abort count again, both as consumed and as produced.
      - record: app:onceflow_records_consumed:rate1m
        expr: >-
          sum by (app) (
            rate(onceflow_records_consumed_total[1m])
            * on (job, instance) group_left (app) onceflow_build_info)

      - record: app:onceflow_records_produced:rate1m
        expr: >-
          sum by (app) (
            rate(onceflow_records_produced_total[1m])
            * on (job, instance) group_left (app) onceflow_build_info)

      # Only a partition's owner reports it, so nothing is counted twice.
      - record: app:onceflow_offset_lag:sum
        expr: >-
          sum by (app) (
            onceflow_offset_lag * on (job, instance) group_left (app) onceflow_build_info)

      - record: app:onceflow_time_lag_seconds:max
        expr: >-
          max by (app) (
            onceflow_time_lag_seconds * on (job, instance) group_left (app) onceflow_build_info)

      - record: app_outcome:onceflow_transactions:rate5m
        expr: >-
          sum by (app, outcome) (
            rate(onceflow_transactions_total[5m])
            * on (job, instance) group_left (app) onceflow_build_info)

      # 0 while no transaction ends. The lower bound on the divisor avoids NaN for an idle
      # application.
      - record: app:onceflow_transactions_failed:ratio_rate5m
        expr: >-
          sum by (app) (app_outcome:onceflow_transactions:rate5m{outcome!="committed"})
          / clamp_min(sum by (app) (app_outcome:onceflow_transactions:rate5m), 1e-9)

      - record: app:onceflow_commit_epoch_duration_seconds:p99_rate5m
        expr: >-
          histogram_quantile(0.99, sum by (app, le) (
            rate(onceflow_commit_epoch_duration_seconds_bucket[5m])
            * on (job, instance) group_left (app) onceflow_build_info))

      - record: app:onceflow_record_latency_seconds:p99_rate5m
        expr: >-
          histogram_quantile(0.99, sum by (app, le) (
            rate(onceflow_record_latency_seconds_bucket[5m])
            * on (job, instance) group_left (app) onceflow_build_info))

      - record: app:onceflow_gate_closed_ratio:avg
        expr: >-
          avg by (app) (
            onceflow_gate_closed_ratio * on (job, instance) group_left (app) onceflow_build_info)

      - record: app:onceflow_branches_in_doubt:sum
        expr: >-
          sum by (app) (
            onceflow_branches_in_doubt * on (job, instance) group_left (app) onceflow_build_info)

      - record: app:onceflow_tasks_not_running:sum
        expr: >-
          sum by (app) (
            onceflow_tasks{state!="running"}
            * on (job, instance) group_left (app) onceflow_build_info)

  - name: onceflow-groups
    interval: 15s
    rules:
      - record: cluster:onceflow_meta_members:count
        expr: count by (cluster) (onceflow_meta_info)

      # 1 in a healthy cluster, 0 without a leader, and briefly 2 until a deposed leader steps down.
      - record: cluster:onceflow_meta_leaders:sum
        expr: >-
          sum by (cluster) (
            onceflow_meta_role{role="leader"}
            * on (job, instance) group_left (cluster) onceflow_meta_info)

      # Totals from the coordinator's log. Take the maximum over the nodes, because a restarting
      # node counts up from 0 while it reads its log.
      - record: cluster:onceflow_meta_heuristic_transactions:max
        expr: >-
          max by (cluster) (
            onceflow_meta_heuristic_transactions
            * on (job, instance) group_left (cluster) onceflow_meta_info)

      - record: cluster:onceflow_meta_contradicted_decisions:max
        expr: >-
          max by (cluster) (
            onceflow_meta_contradicted_decisions_total
            * on (job, instance) group_left (cluster) onceflow_meta_info)

      - record: cluster:onceflow_meta_commands:rate1m
        expr: >-
          sum by (cluster) (
            rate(onceflow_meta_commands_total[1m])
            * on (job, instance) group_left (cluster) onceflow_meta_info)

      # Joined before the quantile: the nodes of a cluster have the same workload, and a slow disk
      # still shows.
      - record: cluster:onceflow_meta_append_seconds:p99_rate5m
        expr: >-
          histogram_quantile(0.99, sum by (cluster, le) (
            rate(onceflow_meta_append_seconds_bucket[5m])
            * on (job, instance) group_left (cluster) onceflow_meta_info))
