# Alerting rules for onceflow. Each alert links to its runbook in app/docs/alerts.md, and its
# comment explains the threshold and the duration.
#
# Severity: critical should page someone, because data is at risk or processing has stopped. warning
# can wait for working hours.
groups:
  - name: onceflow-correctness
    rules:
      # Any violation is a bug in onceflow. The worker exits within moments, so a scrape may miss
      # the count. The log event invariant_violated is more reliable, and OnceflowWorkerRestarts may
      # fire too.
      - alert: OnceflowInvariantViolation
        expr: increase(onceflow_invariant_violations_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the worker stopped after an invariant violation (a bug in onceflow)"
          runbook_url: app/docs/alerts.md#onceflowinvariantviolation

      # Kafka and a sink contradict each other. The coordinator logs this, so the alert also fires
      # if the worker exited (with exit code 4) before it was scraped.
      - alert: OnceflowHeuristicOutcome
        expr: >-
          increase(onceflow_heuristic_outcomes_total[1h]) > 0
          or delta(cluster:onceflow_meta_heuristic_transactions:max[1h]) > 0
          or delta(cluster:onceflow_meta_contradicted_decisions:max[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}{{ $labels.cluster }}: a sink and Kafka disagree about the outcome of a transaction"
          runbook_url: app/docs/alerts.md#onceflowheuristicoutcome

      # A transaction normally stays prepared for milliseconds; ten seconds means that a sink is not
      # responding. The two minutes allow for a database restart.
      - alert: OnceflowTransactionsInDoubt
        expr: onceflow_branch_oldest_age_seconds > 10
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a prepared sink transaction is stuck in doubt"
          runbook_url: app/docs/alerts.md#onceflowtransactionsindoubt

      # Based on the coordinator's log, so it also fires when no worker is left. Five minutes is
      # longer than a failover takes.
      - alert: OnceflowDoubtOnRecord
        expr: >-
          time() - onceflow_meta_oldest_open_begun_timestamp_seconds > 300
          and onceflow_meta_open_transactions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a transaction in the coordinator's log has been open for over 5 minutes"
          runbook_url: app/docs/alerts.md#onceflowdoubtonrecord

      # A single fencing can follow a pause that the consumer group took for a crash. Three in 15
      # minutes indicate two workers with the same name, or a machine that pauses repeatedly.
      - alert: OnceflowFencedRepeatedly
        expr: >-
          sum by (app) (
            increase(onceflow_transactions_total{outcome="fenced"}[15m])
            * on (job, instance) group_left (app) onceflow_build_info) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: workers are being fenced repeatedly"
          runbook_url: app/docs/alerts.md#onceflowfencedrepeatedly

      # The effects of dead-lettered records are missing until the records are replayed.
      - alert: OnceflowDeadLetters
        expr: >-
          sum by (app, topic) (
            increase(onceflow_dead_letters_total[15m])
            * on (job, instance) group_left (app) onceflow_build_info) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: records of {{ $labels.topic }} were sent to the dead-letter queue"
          runbook_url: app/docs/alerts.md#onceflowdeadletters

      # OnceflowDeadLetters ends by itself, so this alert takes over until a person has acted.
      # Several workers can report the same queue, and none does for a moment during a restart.
      - alert: OnceflowDeadLettersWaiting
        expr: >-
          max by (app) (
            max_over_time(onceflow_dead_letters_waiting[3m])
            * on (job, instance) group_left (app)
            max by (job, instance, app) (max_over_time(onceflow_build_info[3m]))) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: {{ $value }} dead-letter records have not been replayed"
          runbook_url: app/docs/alerts.md#onceflowdeadletterswaiting

      # Results lack late records until someone corrects them from the late topic.
      - alert: OnceflowLateRecords
        expr: >-
          sum by (app, store) (
            increase(onceflow_late_records_total[15m])
            * on (job, instance) group_left (app) onceflow_build_info) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: records arrived too late for {{ $labels.store }}"
          runbook_url: app/docs/alerts.md#onceflowlaterecords

      # Rejected rows are not retried, so each of them is missing from the database.
      - alert: OnceflowOutboxRefused
        expr: sum by (job, instance, sink) (increase(onceflow_outbox_refused_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the database of sink {{ $labels.sink }} is rejecting rows"
          runbook_url: app/docs/alerts.md#onceflowoutboxrefused

      # The state differs from what the input produces, or it has not been checked. The audit is
      # expected to run hourly or daily.
      - alert: OnceflowAuditFailed
        expr: onceflow_audit_differences > 0 or time() - onceflow_audit_timestamp_seconds > 90000
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: an audit found state differences, or no audit has run for a day"
          runbook_url: app/docs/alerts.md#onceflowauditfailed

      # With updates missing, `onceflow txn list` may omit in-doubt transactions. Kafka and the
      # sinks still have the complete information.
      - alert: OnceflowRecordIncomplete
        expr: increase(onceflow_coordinator_lost_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: updates are missing from the coordinator's transaction log"
          runbook_url: app/docs/alerts.md#onceflowrecordincomplete

      # A worker counts each diagnostic once, so the alert lasts until that worker restarts.
      - alert: OnceflowDiagnostic
        expr: onceflow_diagnostics_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the application has the diagnostic {{ $labels.name }} {{ $labels.subject }}"
          runbook_url: app/docs/alerts.md#onceflowdiagnostic

  - name: onceflow-progress
    rules:
      # A restart does not fix the cause of exit code 2 or 4. The worker cannot report its exit, so
      # the code comes from the file of `onceflow worker --metrics`, or from kube-state-metrics.
      # Kubernetes keeps the last code after a recovery, so that counts only while the container
      # keeps restarting, which it does at least every five minutes.
      - alert: OnceflowWorkerNeedsAttention
        expr: >-
          max by (instance, worker) (onceflow_exit_code == 2 or onceflow_exit_code == 4)
          or label_replace(
            max by (namespace, pod) (
              (kube_pod_container_status_last_terminated_exitcode == 2
                or kube_pod_container_status_last_terminated_exitcode == 4)
              and on (namespace, pod, container)
                increase(kube_pod_container_status_restarts_total[10m]) > 0
              and on (namespace, pod) last_over_time(onceflow_build_info[7d])),
            "worker", "$1", "pod", "(.*)")
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.worker }}: the worker exited with code {{ $value }}, and a restart will not fix the cause"
          runbook_url: app/docs/alerts.md#onceflowworkerneedsattention

      # A target counts as a worker if it was one within the last week, so no job name is assumed.
      # Remove a decommissioned worker from the scrape targets. The minute allows for a rolling
      # restart.
      - alert: OnceflowWorkerDown
        expr: >-
          max by (job, instance, app) (last_over_time(onceflow_build_info[7d]))
          * on (job, instance) group_left () up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a worker of {{ $labels.app }} is down"
          runbook_url: app/docs/alerts.md#onceflowworkerdown

      # Grouped by application, because several applications may share a job.
      - alert: OnceflowNoWorkerLeft
        expr: >-
          sum by (app) (
            max by (job, instance, app) (last_over_time(onceflow_build_info[7d]))
            * on (job, instance) group_left () up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.app }}: all workers are down; nothing is being processed"
          runbook_url: app/docs/alerts.md#onceflownoworkerleft

      # The versions of an application have different ids, but share the label lineage. A worker that
      # reports no role counts as active. A cutover takes seconds, and is cancelled after 45 s at
      # the latest.
      - alert: OnceflowNoActiveVersion
        expr: >-
          count by (lineage) (
            onceflow_upgrade_role unless on (lineage) onceflow_upgrade_role{role="active"}
            unless on (other) label_replace(
              onceflow_build_info unless on (job, instance) (
                onceflow_upgrade_role unless onceflow_upgrade_role{role="active"}),
              "other", "$1", "app", "(.*)"))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.lineage }}: no version is active; no output is being emitted"
          runbook_url: app/docs/alerts.md#onceflownoactiveversion

      # A supervisor restarts workers automatically. More than three starts in 15 minutes indicate a
      # problem that restarting does not fix.
      - alert: OnceflowWorkerRestarts
        expr: >-
          changes(process_start_time_seconds[15m]) > 3
          and on (job, instance) last_over_time(onceflow_build_info[15m])
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the worker is in a crash loop"
          runbook_url: app/docs/alerts.md#onceflowworkerrestarts

      # The worker reports a stall only after longer than a slow, failing record may legitimately
      # take. This covers any cause, including a single stalled partition. The worker exits if a
      # restart may help.
      - alert: OnceflowStandsStill
        expr: onceflow_standstill_seconds > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the worker is stalled"
          runbook_url: app/docs/alerts.md#onceflowstandsstill

      # By default, transactions end ten times per second, and after 30 s (the transaction timeout)
      # at the latest. A minute without a commit while input is waiting is therefore a stall.
      - alert: OnceflowNoCommit
        expr: >-
          time() - max by (job, instance) (onceflow_last_commit_timestamp_seconds) > 60
          and sum by (job, instance) (onceflow_offset_lag) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the worker has unread input but is not committing"
          runbook_url: app/docs/alerts.md#onceflownocommit

      # The lag must be both high and growing, so a shrinking backlog does not fire. One minute is
      # far above the commit interval. The slope is taken over five minutes to ignore bursts.
      - alert: OnceflowTimeLagHigh
        expr: >-
          app:onceflow_time_lag_seconds:max > 60
          and deriv(app:onceflow_time_lag_seconds:max[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: the time lag is above one minute and growing"
          runbook_url: app/docs/alerts.md#onceflowtimelaghigh

      # Ten minutes allow for input that arrives every five. A watermark that catches up, as in a
      # backfill, does not fire. One that keeps its distance from the wall clock does.
      - alert: OnceflowWatermarkBehind
        expr: >-
          onceflow_watermark_lag_seconds > 600
          and deriv(onceflow_watermark_lag_seconds[5m]) > -0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the watermark of {{ $labels.store }} is more than ten minutes behind"
          runbook_url: app/docs/alerts.md#onceflowwatermarkbehind

      # A rebalance aborts one or two transactions. One abort in twenty for ten minutes costs
      # throughput and has a persistent cause.
      - alert: OnceflowAbortRatioHigh
        expr: app:onceflow_transactions_failed:ratio_rate5m > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}: more than 5% of transactions are aborted or fenced"
          runbook_url: app/docs/alerts.md#onceflowabortratiohigh

      # Well above record_timeout_s (15 s) and below the transaction timeout (30 s), at which the
      # brokers abort the transaction.
      - alert: OnceflowTransactionOpenLong
        expr: max_over_time(onceflow_transaction_open_age_seconds[2m]) > 20
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a transaction was open for over 20 s, close to its timeout"
          runbook_url: app/docs/alerts.md#onceflowtransactionopenlong

      # A brief sink outage pauses partitions for only a few seconds.
      - alert: OnceflowPartitionsHeldBack
        expr: onceflow_partitions_held_back > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: partitions are paused because a sink or topic is not accepting their records"
          runbook_url: app/docs/alerts.md#onceflowpartitionsheldback

      # A database that keeps up lags by about one transaction, so one minute means that it is
      # falling behind. The five minutes allow for a database restart.
      - alert: OnceflowOutboxBehind
        expr: onceflow_outbox_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the database of sink {{ $labels.sink }} lags behind its outbox"
          runbook_url: app/docs/alerts.md#onceflowoutboxbehind

      # A restore may take long, so only a lack of progress fires the alert.
      - alert: OnceflowRestoreStuck
        expr: >-
          onceflow_restore_remaining_records > 0
          and delta(onceflow_restore_remaining_records[5m]) >= 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the restore of task {{ $labels.task }} is making no progress"
          runbook_url: app/docs/alerts.md#onceflowrestorestuck

      # A takeover waits at most about 40 s for fencing and pending offsets. Restores get 15 minutes
      # here, and also have their own alert.
      - alert: OnceflowTasksNotRunning
        expr: sum by (job, instance) (onceflow_tasks{state!="running"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: assigned tasks have not been running for 15 minutes"
          runbook_url: app/docs/alerts.md#onceflowtasksnotrunning

      # After a rebalance, new replicas need time to catch up. The metric is always 0 if standby
      # replicas are disabled.
      - alert: OnceflowTasksWithoutStandby
        expr: onceflow_tasks_without_standby > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: tasks have had no warm standby replica for 15 minutes"
          runbook_url: app/docs/alerts.md#onceflowtaskswithoutstandby

      # A deployment causes one or two rebalances per worker.
      - alert: OnceflowRebalanceStorm
        expr: sum by (job, instance) (increase(onceflow_rebalances_total[15m])) > 12
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the consumer group is rebalancing continually"
          runbook_url: app/docs/alerts.md#onceflowrebalancestorm

      # Any background error means that the disk is failing or full. The state store rejects further
      # writes.
      - alert: OnceflowStoreBroken
        expr: onceflow_rocksdb_background_errors > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the state store of task {{ $labels.task }} cannot write to disk"
          runbook_url: app/docs/alerts.md#onceflowstorebroken

      # Four hours leaves time to act; the forecast extrapolates the last hour. Less than 1 GB free
      # fires regardless of the trend.
      - alert: OnceflowDiskWillFill
        expr: >-
          predict_linear(onceflow_data_directory_free_bytes[1h], 4 * 3600) < 0
          or predict_linear(onceflow_meta_disk_free_bytes[1h], 4 * 3600) < 0
          or onceflow_data_directory_free_bytes < 1e9
          or onceflow_meta_disk_free_bytes < 1e9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the disk is nearly full or will fill within 4 hours"
          runbook_url: app/docs/alerts.md#onceflowdiskwillfill

  - name: onceflow-group
    rules:
      # An election takes a second or two, so 30 s without a leader is an outage. Processing
      # continues, but failovers of workers with two-phase-commit sinks are not logged meanwhile.
      - alert: OnceflowNoLeader
        expr: cluster:onceflow_meta_leaders:sum == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: the coordinator cluster has no leader"
          runbook_url: app/docs/alerts.md#onceflownoleader

      # Nodes are detected in the same way as workers. The cluster continues with a majority, but
      # may not tolerate another failure.
      - alert: OnceflowMemberDown
        expr: >-
          max by (job, instance, cluster) (last_over_time(onceflow_meta_info[7d]))
          * on (job, instance) group_left () up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a coordinator node of {{ $labels.cluster }} is down"
          runbook_url: app/docs/alerts.md#onceflowmemberdown

      # Each leader change pauses the cluster for about a second. More than five in 15 minutes
      # indicate a slow network or disk, or a node that keeps leaving and rejoining.
      - alert: OnceflowLeaderUnstable
        expr: >-
          max by (cluster) (
            increase(onceflow_meta_leader_changes_total[15m])
            * on (job, instance) group_left (cluster) onceflow_meta_info) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: the leader of the coordinator cluster keeps changing"
          runbook_url: app/docs/alerts.md#onceflowleaderunstable

      # A node applies tens of thousands of entries per second.
      - alert: OnceflowApplyLag
        expr: onceflow_meta_apply_lag > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the coordinator node is behind in applying committed log entries"
          runbook_url: app/docs/alerts.md#onceflowapplylag

      # During a disk stall, the node neither leads nor votes.
      - alert: OnceflowMemberDiskStalls
        expr: increase(onceflow_meta_disk_stalls_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the coordinator node's disk stalled"
          runbook_url: app/docs/alerts.md#onceflowmemberdiskstalls

      # The worker sends its pending updates when it reconnects. Five minutes is longer than any
      # election.
      - alert: OnceflowGroupUnreachable
        expr: onceflow_coordinator_waiting > 0 and onceflow_coordinator_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the worker cannot reach the coordinator cluster"
          runbook_url: app/docs/alerts.md#onceflowgroupunreachable
