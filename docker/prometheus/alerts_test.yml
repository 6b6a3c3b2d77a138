# Each alert has one test case in which it fires and one in which it does not.
#
#     promtool test rules docker/prometheus/alerts_test.yml
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 1m
tests:
  - name: "OnceflowInvariantViolation fires: the count grew between two scrapes"
    interval: 1m
    input_series:
      - series: 'onceflow_invariant_violations_total{job="w", instance="a:1"}'
        values: "0x5 1x30"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowInvariantViolation
        exp_alerts:
          - exp_labels: {severity: "critical", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the worker stopped after an invariant violation (a bug in onceflow)"
              runbook_url: "app/docs/alerts.md#onceflowinvariantviolation"
  - name: "OnceflowInvariantViolation is silent: a worker that found none"
    interval: 1m
    input_series:
      - series: 'onceflow_invariant_violations_total{job="w", instance="a:1"}'
        values: "0x30"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowInvariantViolation
        exp_alerts: []
  - name: "OnceflowDiagnostic fires: the series appears with its first count"
    interval: 1m
    input_series:
      - series: 'onceflow_diagnostics_total{job="w", instance="a:1", name="field_dropped", subject="hourly"}'
        values: "_x5 1x30"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowDiagnostic
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1", name: "field_dropped", subject: "hourly"}
            exp_annotations:
              summary: "a:1: the application has the diagnostic field_dropped hourly"
              runbook_url: "app/docs/alerts.md#onceflowdiagnostic"
  - name: "OnceflowDiagnostic is silent: the worker has restarted with a fix"
    interval: 1m
    input_series:
      - series: 'onceflow_diagnostics_total{job="w", instance="a:1", name="field_dropped", subject="hourly"}'
        values: "1x5 stale"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowDiagnostic
        exp_alerts: []
  - name: "OnceflowHeuristicOutcome fires: the record holds one more, and no worker is left to tell"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'onceflow_meta_heuristic_transactions{job="m", instance="m:1"}'
        values: "2x10 3x30"
      - series: 'onceflow_meta_contradicted_decisions_total{job="m", instance="m:1"}'
        values: "0x40"
    alert_rule_test:
      - eval_time: 20m
        alertname: OnceflowHeuristicOutcome
        exp_alerts:
          - exp_labels: {severity: "critical", cluster: "c"}
            exp_annotations:
              summary: "c: a sink and Kafka disagree about the outcome of a transaction"
              runbook_url: "app/docs/alerts.md#onceflowheuristicoutcome"
  - name: "OnceflowHeuristicOutcome is silent: an old one on record, and a member that starts again and reads its log"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'onceflow_meta_heuristic_transactions{job="m", instance="m:1"}'
        values: "0 2x40"
      - series: 'onceflow_meta_info{job="m", instance="m:2", cluster="c", member="2", engine="raft"}'
        values: "1x80"
      - series: 'onceflow_meta_heuristic_transactions{job="m", instance="m:2"}'
        values: "2x80"
      - series: 'onceflow_heuristic_outcomes_total{job="w", instance="a:1"}'
        values: "0x80"
    alert_rule_test:
      - eval_time: 30m
        alertname: OnceflowHeuristicOutcome
        exp_alerts: []
  - name: "OnceflowTransactionsInDoubt fires: a branch that gets older and older"
    interval: 1m
    input_series:
      - series: 'onceflow_branch_oldest_age_seconds{job="w", instance="a:1"}'
        values: "0+60x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: OnceflowTransactionsInDoubt
        exp_alerts:
          - exp_labels: {severity: "critical", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: a prepared sink transaction is stuck in doubt"
              runbook_url: "app/docs/alerts.md#onceflowtransactionsindoubt"
  - name: "OnceflowTransactionsInDoubt is silent: epochs that take their time, and a sink that was away for two minutes"
    interval: 1m
    input_series:
      - series: 'onceflow_branch_oldest_age_seconds{job="w", instance="a:1"}'
        values: "0 2 9 0 60 110 0x10"
    alert_rule_test:
      - eval_time: 6m
        alertname: OnceflowTransactionsInDoubt
        exp_alerts: []
  - name: "OnceflowDoubtOnRecord fires: begun at 0 and never ended"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_oldest_open_begun_timestamp_seconds{job="m", instance="m:1"}'
        values: "1x20"
      - series: 'onceflow_meta_open_transactions{job="m", instance="m:1"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowDoubtOnRecord
        exp_alerts:
          - exp_labels: {severity: "critical", job: "m", instance: "m:1"}
            exp_annotations:
              summary: "m:1: a transaction in the coordinator's log has been open for over 5 minutes"
              runbook_url: "app/docs/alerts.md#onceflowdoubtonrecord"
  - name: "OnceflowDoubtOnRecord is silent: open ones that are young, then none"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_oldest_open_begun_timestamp_seconds{job="m", instance="m:1"}'
        values: "0+60x10 0x10"
      - series: 'onceflow_meta_open_transactions{job="m", instance="m:1"}'
        values: "1x10 0x10"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowDoubtOnRecord
        exp_alerts: []
  - name: "OnceflowFencedRepeatedly fires: four within a quarter of an hour"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="fenced"}'
        values: "0 1 1 2 2 3 4x20"
    alert_rule_test:
      - eval_time: 12m
        alertname: OnceflowFencedRepeatedly
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop"}
            exp_annotations:
              summary: "shop: workers are being fenced repeatedly"
              runbook_url: "app/docs/alerts.md#onceflowfencedrepeatedly"
  - name: "OnceflowFencedRepeatedly is silent: one, as after a pause"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="fenced"}'
        values: "0 1x20"
    alert_rule_test:
      - eval_time: 12m
        alertname: OnceflowFencedRepeatedly
        exp_alerts: []
  - name: "OnceflowDeadLetters fires: the first one after the start"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_dead_letters_total{job="w", instance="a:1", topic="orders"}'
        values: "0x3 1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowDeadLetters
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop", topic: "orders"}
            exp_annotations:
              summary: "shop: records of orders were sent to the dead-letter queue"
              runbook_url: "app/docs/alerts.md#onceflowdeadletters"
  - name: "OnceflowDeadLetters is silent: old ones only"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_dead_letters_total{job="w", instance="a:1", topic="orders"}'
        values: "7x60"
    alert_rule_test:
      - eval_time: 40m
        alertname: OnceflowDeadLetters
        exp_alerts: []
  - name: "OnceflowDeadLettersWaiting fires: across a gap, and with two workers that count"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x9 stale"
      - series: 'onceflow_dead_letters_waiting{job="w", instance="a:1", queue="shop-dead-letter"}'
        values: "3x9 stale"
      - series: 'onceflow_build_info{job="w", instance="b:1", app="shop", worker=""}'
        values: "_x11 1x30"
      - series: 'onceflow_dead_letters_waiting{job="w", instance="b:1", queue="shop-dead-letter"}'
        values: "_x11 3x30"
      - series: 'onceflow_build_info{job="w", instance="c:1", app="shop", worker=""}'
        values: "1x41"
      - series: 'onceflow_dead_letters_waiting{job="w", instance="c:1", queue="shop-dead-letter"}'
        values: "_x14 3x27"
    alert_rule_test:
      - eval_time: 17m
        alertname: OnceflowDeadLettersWaiting
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop"}
            exp_annotations:
              summary: "shop: 3 dead-letter records have not been replayed"
              runbook_url: "app/docs/alerts.md#onceflowdeadletterswaiting"
      - eval_time: 40m
        alertname: OnceflowDeadLettersWaiting
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop"}
            exp_annotations:
              summary: "shop: 3 dead-letter records have not been replayed"
              runbook_url: "app/docs/alerts.md#onceflowdeadletterswaiting"
  - name: "OnceflowDeadLettersWaiting is silent: at first, and after the replay"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x40"
      - series: 'onceflow_dead_letters_waiting{job="w", instance="a:1", queue="shop-dead-letter"}'
        values: "3x20 0x19"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowDeadLettersWaiting
        exp_alerts: []
      - eval_time: 25m
        alertname: OnceflowDeadLettersWaiting
        exp_alerts: []
  - name: "OnceflowLateRecords fires: the first one after the start"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_late_records_total{job="w", instance="a:1", store="hourly"}'
        values: "0x3 1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowLateRecords
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop", store: "hourly"}
            exp_annotations:
              summary: "shop: records arrived too late for hourly"
              runbook_url: "app/docs/alerts.md#onceflowlaterecords"
  - name: "OnceflowLateRecords is silent: old ones only"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_late_records_total{job="w", instance="a:1", store="hourly"}'
        values: "7x60"
    alert_rule_test:
      - eval_time: 40m
        alertname: OnceflowLateRecords
        exp_alerts: []
  - name: "OnceflowOutboxRefused fires: a row is refused"
    interval: 1m
    input_series:
      - series: 'onceflow_outbox_refused_total{job="w", instance="a:1", sink="log"}'
        values: "0x3 1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowOutboxRefused
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1", sink: "log"}
            exp_annotations:
              summary: "a:1: the database of sink log is rejecting rows"
              runbook_url: "app/docs/alerts.md#onceflowoutboxrefused"
  - name: "OnceflowOutboxRefused is silent: none is"
    interval: 1m
    input_series:
      - series: 'onceflow_outbox_refused_total{job="w", instance="a:1", sink="log"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowOutboxRefused
        exp_alerts: []
  - name: "OnceflowRecordIncomplete fires: a change was given up"
    interval: 1m
    input_series:
      - series: 'onceflow_coordinator_lost_total{job="w", instance="a:1"}'
        values: "0x3 1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowRecordIncomplete
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: updates are missing from the coordinator's transaction log"
              runbook_url: "app/docs/alerts.md#onceflowrecordincomplete"
  - name: "OnceflowRecordIncomplete is silent: all were told"
    interval: 1m
    input_series:
      - series: 'onceflow_coordinator_lost_total{job="w", instance="a:1"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowRecordIncomplete
        exp_alerts: []
  - name: "OnceflowWorkerNeedsAttention fires: codes 2 and 4, from files and from pods in a crash loop"
    interval: 1m
    input_series:
      - series: 'onceflow_exit_code{job="node", instance="h:1", worker="a"}'
        values: "0x3 2x30"
      - series: 'onceflow_exit_code{job="node", instance="h:1", worker="b"}'
        values: "0x3 4x30"
      - series: 'kube_pod_container_status_last_terminated_exitcode{job="ksm", instance="k:1", namespace="n", pod="shop-0", container="worker"}'
        values: "_x3 2x30"
      - series: 'kube_pod_container_status_restarts_total{job="ksm", instance="k:1", namespace="n", pod="shop-0", container="worker"}'
        values: "0x3 1+1x30"
      - series: 'onceflow_build_info{job="w", instance="shop-0:1", namespace="n", pod="shop-0", app="shop"}'
        values: "1x3 stale"
      - series: 'kube_pod_container_status_last_terminated_exitcode{job="ksm", instance="k:1", namespace="n", pod="shop-1", container="worker"}'
        values: "_x3 4x30"
      - series: 'kube_pod_container_status_restarts_total{job="ksm", instance="k:1", namespace="n", pod="shop-1", container="worker"}'
        values: "0x3 1x4 2x4 3x4 4x4 5x4 6x4"
      - series: 'onceflow_build_info{job="w", instance="shop-1:1", namespace="n", pod="shop-1", app="shop"}'
        values: "1x3 stale"
    alert_rule_test:
      - eval_time: 25m
        alertname: OnceflowWorkerNeedsAttention
        exp_alerts:
          - exp_labels: {severity: "critical", instance: "h:1", worker: "a"}
            exp_annotations:
              summary: "a: the worker exited with code 2, and a restart will not fix the cause"
              runbook_url: "app/docs/alerts.md#onceflowworkerneedsattention"
          - exp_labels: {severity: "critical", instance: "h:1", worker: "b"}
            exp_annotations:
              summary: "b: the worker exited with code 4, and a restart will not fix the cause"
              runbook_url: "app/docs/alerts.md#onceflowworkerneedsattention"
          - exp_labels: {severity: "critical", namespace: "n", pod: "shop-0", worker: "shop-0"}
            exp_annotations:
              summary: "shop-0: the worker exited with code 2, and a restart will not fix the cause"
              runbook_url: "app/docs/alerts.md#onceflowworkerneedsattention"
          - exp_labels: {severity: "critical", namespace: "n", pod: "shop-1", worker: "shop-1"}
            exp_annotations:
              summary: "shop-1: the worker exited with code 4, and a restart will not fix the cause"
              runbook_url: "app/docs/alerts.md#onceflowworkerneedsattention"
  - name: "OnceflowWorkerNeedsAttention is silent: a shutdown, other codes, a recovery, another program"
    interval: 1m
    input_series:
      - series: 'onceflow_exit_code{job="node", instance="h:1", worker="stopped"}'
        values: "0x30"
      - series: 'onceflow_exit_code{job="node", instance="h:1", worker="failed"}'
        values: "0x3 1x30"
      - series: 'onceflow_exit_code{job="node", instance="h:1", worker="unreachable"}'
        values: "0x3 3x30"
      - series: 'onceflow_exit_code{job="node", instance="h:1", worker="recovered"}'
        values: "0x3 4x5 0x30"
      - series: 'kube_pod_container_status_last_terminated_exitcode{job="ksm", instance="k:1", namespace="n", pod="stopped", container="worker"}'
        values: "_x20 0x10"
      - series: 'kube_pod_container_status_restarts_total{job="ksm", instance="k:1", namespace="n", pod="stopped", container="worker"}'
        values: "0x20 1x10"
      - series: 'onceflow_build_info{job="w", instance="stopped:1", namespace="n", pod="stopped", app="shop"}'
        values: "1x3 stale"
      - series: 'kube_pod_container_status_last_terminated_exitcode{job="ksm", instance="k:1", namespace="n", pod="recovered", container="worker"}'
        values: "_x3 4x30"
      - series: 'kube_pod_container_status_restarts_total{job="ksm", instance="k:1", namespace="n", pod="recovered", container="worker"}'
        values: "0x3 1x30"
      - series: 'onceflow_build_info{job="w", instance="recovered:1", namespace="n", pod="recovered", app="shop"}'
        values: "1x3 stale"
      - series: 'kube_pod_container_status_last_terminated_exitcode{job="ksm", instance="k:1", namespace="n", pod="database", container="worker"}'
        values: "_x3 2x30"
      - series: 'kube_pod_container_status_restarts_total{job="ksm", instance="k:1", namespace="n", pod="database", container="worker"}'
        values: "0x3 1+1x30"
    alert_rule_test:
      - eval_time: 25m
        alertname: OnceflowWorkerNeedsAttention
        exp_alerts: []
  - name: "OnceflowWorkerDown fires: a worker that was there does not answer"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x3 stale"
      - series: 'up{job="w", instance="a:1"}'
        values: "1x3 0x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowWorkerDown
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1", app: "shop"}
            exp_annotations:
              summary: "a:1: a worker of shop is down"
              runbook_url: "app/docs/alerts.md#onceflowworkerdown"
  - name: "OnceflowWorkerDown is silent: another kind of target is down, and a worker was for a moment"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'up{job="w", instance="a:1"}'
        values: "1x3 0 1x20"
      - series: 'up{job="db", instance="d:1"}'
        values: "0x30"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowWorkerDown
        exp_alerts: []
  - name: "OnceflowNoWorkerLeft fires: both workers of an application are gone"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x3 stale"
      - series: 'up{job="w", instance="a:1"}'
        values: "1x3 0x20"
      - series: 'onceflow_build_info{job="w", instance="a:2", app="shop", worker=""}'
        values: "1x3 stale"
      - series: 'up{job="w", instance="a:2"}'
        values: "1x3 0x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowNoWorkerLeft
        exp_alerts:
          - exp_labels: {severity: "critical", app: "shop"}
            exp_annotations:
              summary: "shop: all workers are down; nothing is being processed"
              runbook_url: "app/docs/alerts.md#onceflownoworkerleft"
  - name: "OnceflowNoWorkerLeft is silent: one of two is left"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x3 stale"
      - series: 'up{job="w", instance="a:1"}'
        values: "1x3 0x20"
      - series: 'onceflow_build_info{job="w", instance="a:2", app="shop", worker=""}'
        values: "1x30"
      - series: 'up{job="w", instance="a:2"}'
        values: "1x30"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowNoWorkerLeft
        exp_alerts: []
  - name: "OnceflowNoActiveVersion fires: the active workers are gone, and a standby is left"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop"}'
        values: "1x3 stale"
      - series: 'onceflow_upgrade_role{job="w", instance="a:1", role="active", lineage="shop", other=""}'
        values: "1x3 stale"
      - series: 'onceflow_build_info{job="w", instance="b:1", app="shop-v2"}'
        values: "1x20"
      - series: 'onceflow_upgrade_role{job="w", instance="b:1", role="standby", lineage="shop", other="shop"}'
        values: "1x20"
      - series: 'onceflow_build_info{job="w", instance="c:1", app="bank"}'
        values: "1x20"
      - series: 'onceflow_upgrade_role{job="w", instance="c:1", role="active", lineage="bank", other=""}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 7m
        alertname: OnceflowNoActiveVersion
        exp_alerts:
          - exp_labels: {severity: "critical", lineage: "shop"}
            exp_annotations:
              summary: "shop: no version is active; no output is being emitted"
              runbook_url: "app/docs/alerts.md#onceflownoactiveversion"
  - name: "OnceflowNoActiveVersion is silent: a cutover to a third version, a worker that reports no role, and no upgrade"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop"}'
        values: "1x20"
      - series: 'onceflow_upgrade_role{job="w", instance="a:1", role="inactive", lineage="shop", other="shop-v2"}'
        values: "1x20"
      - series: 'onceflow_build_info{job="w", instance="b:1", app="shop-v2"}'
        values: "1x20"
      - series: 'onceflow_upgrade_role{job="w", instance="b:1", role="active", lineage="shop", other="shop"}'
        values: "1x3 stale"
      - series: 'onceflow_upgrade_role{job="w", instance="b:1", role="draining", lineage="shop", other="shop-v3"}'
        values: "_x4 1 stale"
      - series: 'onceflow_upgrade_role{job="w", instance="b:1", role="inactive", lineage="shop", other="shop-v3"}'
        values: "_x5 1x15"
      - series: 'onceflow_build_info{job="w", instance="c:1", app="shop-v3"}'
        values: "1x20"
      - series: 'onceflow_upgrade_role{job="w", instance="c:1", role="standby", lineage="shop", other="shop-v2"}'
        values: "1x4 stale"
      - series: 'onceflow_upgrade_role{job="w", instance="c:1", role="active", lineage="shop", other="shop-v2"}'
        values: "_x5 1x15"
      - series: 'onceflow_build_info{job="w", instance="d:1", app="bank"}'
        values: "1x20"
      - series: 'onceflow_build_info{job="w", instance="e:1", app="bank-v2"}'
        values: "1x20"
      - series: 'onceflow_upgrade_role{job="w", instance="e:1", role="standby", lineage="bank", other="bank"}'
        values: "1x20"
      - series: 'onceflow_build_info{job="w", instance="f:1", app="taxi"}'
        values: "1x3 stale"
      - series: 'onceflow_upgrade_role{job="w", instance="f:1", role="active", lineage="taxi", other=""}'
        values: "1x3 stale"
    alert_rule_test:
      - eval_time: 4m
        alertname: OnceflowNoActiveVersion
        exp_alerts: []
      - eval_time: 10m
        alertname: OnceflowNoActiveVersion
        exp_alerts: []
  - name: "OnceflowWorkerRestarts fires: a start every two minutes"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'process_start_time_seconds{job="w", instance="a:1"}'
        values: "100 100 220 220 340 340 460 460 580 580 700 700"
    alert_rule_test:
      - eval_time: 11m
        alertname: OnceflowWorkerRestarts
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the worker is in a crash loop"
              runbook_url: "app/docs/alerts.md#onceflowworkerrestarts"
  - name: "OnceflowWorkerRestarts is silent: one restart, and another program that starts all the time"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'process_start_time_seconds{job="w", instance="a:1"}'
        values: "100x5 400x20"
      - series: 'process_start_time_seconds{job="x", instance="x:1"}'
        values: "0+60x30"
    alert_rule_test:
      - eval_time: 11m
        alertname: OnceflowWorkerRestarts
        exp_alerts: []
  - name: "OnceflowStandsStill fires: the worker says that something stands"
    interval: 1m
    input_series:
      - series: 'onceflow_standstill_seconds{job="w", instance="a:1"}'
        values: "0x5 140+60x10"
    alert_rule_test:
      - eval_time: 7m
        alertname: OnceflowStandsStill
        exp_alerts:
          - exp_labels: {severity: "critical", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the worker is stalled"
              runbook_url: "app/docs/alerts.md#onceflowstandsstill"
  - name: "OnceflowStandsStill is silent: it moved again"
    interval: 1m
    input_series:
      - series: 'onceflow_standstill_seconds{job="w", instance="a:1"}'
        values: "140 200 0x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: OnceflowStandsStill
        exp_alerts: []
  - name: "OnceflowNoCommit fires: no commit for minutes, and input waits"
    interval: 1m
    input_series:
      - series: 'onceflow_last_commit_timestamp_seconds{job="w", instance="a:1", task="2_0"}'
        values: "1x20"
      - series: 'onceflow_offset_lag{job="w", instance="a:1", topic="orders", partition="0"}'
        values: "40x20"
    alert_rule_test:
      - eval_time: 5m
        alertname: OnceflowNoCommit
        exp_alerts:
          - exp_labels: {severity: "critical", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the worker has unread input but is not committing"
              runbook_url: "app/docs/alerts.md#onceflownocommit"
  - name: "OnceflowNoCommit is silent: idle, and afterwards behind but committing"
    interval: 1m
    input_series:
      - series: 'onceflow_last_commit_timestamp_seconds{job="w", instance="a:1", task="2_0"}'
        values: "0x5 300+60x20"
      - series: 'onceflow_offset_lag{job="w", instance="a:1", topic="orders", partition="0"}'
        values: "0x5 40x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowNoCommit
        exp_alerts: []
  - name: "OnceflowWatermarkBehind fires: always an hour behind"
    interval: 1m
    input_series:
      - series: 'onceflow_watermark_lag_seconds{job="w", instance="a:1", store="counts"}'
        values: "3600x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowWatermarkBehind
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1", store: "counts"}
            exp_annotations:
              summary: "a:1: the watermark of counts is more than ten minutes behind"
              runbook_url: "app/docs/alerts.md#onceflowwatermarkbehind"
  - name: "OnceflowWatermarkBehind is silent: a backfill, and a small lag"
    interval: 1m
    input_series:
      - series: 'onceflow_watermark_lag_seconds{job="w", instance="a:1", store="counts"}'
        values: "86400-600x20"
      - series: 'onceflow_watermark_lag_seconds{job="w", instance="a:1", store="visits"}'
        values: "300x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowWatermarkBehind
        exp_alerts: []
  - name: "OnceflowTimeLagHigh fires: above a minute and growing"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_time_lag_seconds{job="w", instance="a:1", topic="orders", partition="0"}'
        values: "60+30x40"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowTimeLagHigh
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop"}
            exp_annotations:
              summary: "shop: the time lag is above one minute and growing"
              runbook_url: "app/docs/alerts.md#onceflowtimelaghigh"
  - name: "OnceflowTimeLagHigh is silent: a backlog that is being worked off"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_time_lag_seconds{job="w", instance="a:1", topic="orders", partition="0"}'
        values: "3600-60x40"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowTimeLagHigh
        exp_alerts: []
  - name: "OnceflowAbortRatioHigh fires: every second transaction is aborted"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="committed"}'
        values: "0+60x40"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="aborted"}'
        values: "0+60x40"
    alert_rule_test:
      - eval_time: 20m
        alertname: OnceflowAbortRatioHigh
        exp_alerts:
          - exp_labels: {severity: "warning", app: "shop"}
            exp_annotations:
              summary: "shop: more than 5% of transactions are aborted or fenced"
              runbook_url: "app/docs/alerts.md#onceflowabortratiohigh"
  - name: "OnceflowAbortRatioHigh is silent: one in hundred, and an application that ends none"
    interval: 1m
    input_series:
      - series: 'onceflow_build_info{job="w", instance="a:1", app="shop", worker=""}'
        values: "1x200"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="committed"}'
        values: "0+600x40"
      - series: 'onceflow_transactions_total{job="w", instance="a:1", outcome="aborted"}'
        values: "0+6x40"
      - series: 'onceflow_build_info{job="w", instance="i:1", app="idle", worker=""}'
        values: "1x40"
      - series: 'onceflow_transactions_total{job="w", instance="i:1", outcome="aborted"}'
        values: "0x40"
    alert_rule_test:
      - eval_time: 20m
        alertname: OnceflowAbortRatioHigh
        exp_alerts: []
  - name: "OnceflowTransactionOpenLong fires: 25 s, seen at one scrape"
    interval: 1m
    input_series:
      - series: 'onceflow_transaction_open_age_seconds{job="w", instance="a:1"}'
        values: "0 25 0 0 0"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnceflowTransactionOpenLong
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: a transaction was open for over 20 s, close to its timeout"
              runbook_url: "app/docs/alerts.md#onceflowtransactionopenlong"
  - name: "OnceflowTransactionOpenLong is silent: a slow agent within its bound"
    interval: 1m
    input_series:
      - series: 'onceflow_transaction_open_age_seconds{job="w", instance="a:1"}'
        values: "0 14 0 12 0"
    alert_rule_test:
      - eval_time: 3m
        alertname: OnceflowTransactionOpenLong
        exp_alerts: []
  - name: "OnceflowPartitionsHeldBack fires: for minutes"
    interval: 1m
    input_series:
      - series: 'onceflow_partitions_held_back{job="w", instance="a:1"}'
        values: "0 3x20"
    alert_rule_test:
      - eval_time: 6m
        alertname: OnceflowPartitionsHeldBack
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: partitions are paused because a sink or topic is not accepting their records"
              runbook_url: "app/docs/alerts.md#onceflowpartitionsheldback"
  - name: "OnceflowPartitionsHeldBack is silent: for a moment"
    interval: 1m
    input_series:
      - series: 'onceflow_partitions_held_back{job="w", instance="a:1"}'
        values: "0 3 0 3 0x10"
    alert_rule_test:
      - eval_time: 6m
        alertname: OnceflowPartitionsHeldBack
        exp_alerts: []
  - name: "OnceflowOutboxBehind fires: a target that is away"
    interval: 1m
    input_series:
      - series: 'onceflow_outbox_lag_seconds{job="w", instance="a:1", sink="log"}'
        values: "0+60x20"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowOutboxBehind
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1", sink: "log"}
            exp_annotations:
              summary: "a:1: the database of sink log lags behind its outbox"
              runbook_url: "app/docs/alerts.md#onceflowoutboxbehind"
  - name: "OnceflowOutboxBehind is silent: a target that needs some seconds"
    interval: 1m
    input_series:
      - series: 'onceflow_outbox_lag_seconds{job="w", instance="a:1", sink="log"}'
        values: "20x20"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowOutboxBehind
        exp_alerts: []
  - name: "OnceflowRestoreStuck fires: it stands still"
    interval: 1m
    input_series:
      - series: 'onceflow_restore_remaining_records{job="w", instance="a:1", task="2_0", store="totals"}'
        values: "5000x30"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowRestoreStuck
        exp_alerts:
          - exp_labels: {severity: "critical", job: "w", instance: "a:1", task: "2_0", store: "totals"}
            exp_annotations:
              summary: "a:1: the restore of task 2_0 is making no progress"
              runbook_url: "app/docs/alerts.md#onceflowrestorestuck"
  - name: "OnceflowRestoreStuck is silent: a long one that moves, and one that is done"
    interval: 1m
    input_series:
      - series: 'onceflow_restore_remaining_records{job="w", instance="a:1", task="2_0", store="totals"}'
        values: "90000-1000x30"
      - series: 'onceflow_restore_remaining_records{job="w", instance="a:1", task="2_1", store="totals"}'
        values: "0x30"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowRestoreStuck
        exp_alerts: []
  - name: "OnceflowTasksNotRunning fires: a takeover that does not end"
    interval: 1m
    input_series:
      - series: 'onceflow_tasks{job="w", instance="a:1", role="active", state="taking_over"}'
        values: "1x40"
      - series: 'onceflow_tasks{job="w", instance="a:1", role="active", state="running"}'
        values: "3x40"
    alert_rule_test:
      - eval_time: 30m
        alertname: OnceflowTasksNotRunning
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: assigned tasks have not been running for 15 minutes"
              runbook_url: "app/docs/alerts.md#onceflowtasksnotrunning"
  - name: "OnceflowTasksNotRunning is silent: a rebalance"
    interval: 1m
    input_series:
      - series: 'onceflow_tasks{job="w", instance="a:1", role="active", state="taking_over"}'
        values: "0 1 1 0x40"
      - series: 'onceflow_tasks{job="w", instance="a:1", role="active", state="running"}'
        values: "4x40"
    alert_rule_test:
      - eval_time: 30m
        alertname: OnceflowTasksNotRunning
        exp_alerts: []
  - name: "OnceflowTasksWithoutStandby fires: replicas that never catch up"
    interval: 1m
    input_series:
      - series: 'onceflow_tasks_without_standby{job="w", instance="a:1"}'
        values: "2x30"
    alert_rule_test:
      - eval_time: 20m
        alertname: OnceflowTasksWithoutStandby
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: tasks have had no warm standby replica for 15 minutes"
              runbook_url: "app/docs/alerts.md#onceflowtaskswithoutstandby"
  - name: "OnceflowTasksWithoutStandby is silent: a recent rebalance, and disabled replicas"
    interval: 1m
    input_series:
      - series: 'onceflow_tasks_without_standby{job="w", instance="a:1"}'
        values: "0x10 2x10 0x10"
      - series: 'onceflow_tasks_without_standby{job="w", instance="b:1"}'
        values: "0x30"
    alert_rule_test:
      - eval_time: 20m
        alertname: OnceflowTasksWithoutStandby
        exp_alerts: []
  - name: "OnceflowRebalanceStorm fires: one each minute"
    interval: 1m
    input_series:
      - series: 'onceflow_rebalances_total{job="w", instance="a:1", kind="assigned"}'
        values: "0+1x40"
    alert_rule_test:
      - eval_time: 30m
        alertname: OnceflowRebalanceStorm
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the consumer group is rebalancing continually"
              runbook_url: "app/docs/alerts.md#onceflowrebalancestorm"
  - name: "OnceflowRebalanceStorm is silent: a deployment"
    interval: 1m
    input_series:
      - series: 'onceflow_rebalances_total{job="w", instance="a:1", kind="assigned"}'
        values: "0 1 2 2x40"
      - series: 'onceflow_rebalances_total{job="w", instance="a:1", kind="revoked"}'
        values: "0 1x40"
    alert_rule_test:
      - eval_time: 30m
        alertname: OnceflowRebalanceStorm
        exp_alerts: []
  - name: "OnceflowStoreBroken fires: an error in the background"
    interval: 1m
    input_series:
      - series: 'onceflow_rocksdb_background_errors{job="w", instance="a:1", task="2_0", store="totals"}'
        values: "0 1x5"
    alert_rule_test:
      - eval_time: 3m
        alertname: OnceflowStoreBroken
        exp_alerts:
          - exp_labels: {severity: "critical", job: "w", instance: "a:1", task: "2_0", store: "totals"}
            exp_annotations:
              summary: "a:1: the state store of task 2_0 cannot write to disk"
              runbook_url: "app/docs/alerts.md#onceflowstorebroken"
  - name: "OnceflowStoreBroken is silent: none"
    interval: 1m
    input_series:
      - series: 'onceflow_rocksdb_background_errors{job="w", instance="a:1", task="2_0", store="totals"}'
        values: "0x5"
    alert_rule_test:
      - eval_time: 3m
        alertname: OnceflowStoreBroken
        exp_alerts: []
  - name: "OnceflowDiskWillFill fires: a worker's disk fills, and a member's is full"
    interval: 1m
    input_series:
      - series: 'onceflow_data_directory_free_bytes{job="w", instance="a:1"}'
        values: "100e9-1e9x90"
      - series: 'onceflow_meta_disk_free_bytes{job="m", instance="m:1"}'
        values: "5e8x90"
    alert_rule_test:
      - eval_time: 80m
        alertname: OnceflowDiskWillFill
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the disk is nearly full or will fill within 4 hours"
              runbook_url: "app/docs/alerts.md#onceflowdiskwillfill"
          - exp_labels: {severity: "warning", job: "m", instance: "m:1"}
            exp_annotations:
              summary: "m:1: the disk is nearly full or will fill within 4 hours"
              runbook_url: "app/docs/alerts.md#onceflowdiskwillfill"
  - name: "OnceflowDiskWillFill is silent: much is used and freed again"
    interval: 1m
    input_series:
      - series: 'onceflow_data_directory_free_bytes{job="w", instance="a:1"}'
        values: "100e9-1e9x20 100e9-1e9x20 100e9x50"
      - series: 'onceflow_meta_disk_free_bytes{job="m", instance="m:1"}'
        values: "50e9x90"
    alert_rule_test:
      - eval_time: 80m
        alertname: OnceflowDiskWillFill
        exp_alerts: []
  - name: "OnceflowNoLeader fires: three members, none leads"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'onceflow_meta_role{job="m", instance="m:1", role="leader"}'
        values: "0x20"
      - series: 'onceflow_meta_role{job="m", instance="m:1", role="candidate"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 3m
        alertname: OnceflowNoLeader
        exp_alerts:
          - exp_labels: {severity: "critical", cluster: "c"}
            exp_annotations:
              summary: "c: the coordinator cluster has no leader"
              runbook_url: "app/docs/alerts.md#onceflownoleader"
  - name: "OnceflowNoLeader is silent: an election"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'onceflow_meta_role{job="m", instance="m:1", role="leader"}'
        values: "1 0 1x20"
    alert_rule_test:
      - eval_time: 3m
        alertname: OnceflowNoLeader
        exp_alerts: []
  - name: "OnceflowMemberDown fires: a member that was there does not answer"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x3 stale"
      - series: 'up{job="m", instance="m:1"}'
        values: "1x3 0x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowMemberDown
        exp_alerts:
          - exp_labels: {severity: "warning", job: "m", instance: "m:1", cluster: "c"}
            exp_annotations:
              summary: "m:1: a coordinator node of c is down"
              runbook_url: "app/docs/alerts.md#onceflowmemberdown"
  - name: "OnceflowMemberDown is silent: all answer"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'up{job="m", instance="m:1"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowMemberDown
        exp_alerts: []
  - name: "OnceflowLeaderUnstable fires: one change a minute"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'onceflow_meta_leader_changes_total{job="m", instance="m:1"}'
        values: "0+1x20"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowLeaderUnstable
        exp_alerts:
          - exp_labels: {severity: "warning", cluster: "c"}
            exp_annotations:
              summary: "c: the leader of the coordinator cluster keeps changing"
              runbook_url: "app/docs/alerts.md#onceflowleaderunstable"
  - name: "OnceflowLeaderUnstable is silent: a member was restarted"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_info{job="m", instance="m:1", cluster="c", member="1", engine="raft"}'
        values: "1x200"
      - series: 'onceflow_meta_leader_changes_total{job="m", instance="m:1"}'
        values: "0 1 2 2x20"
    alert_rule_test:
      - eval_time: 15m
        alertname: OnceflowLeaderUnstable
        exp_alerts: []
  - name: "OnceflowApplyLag fires: far behind for minutes"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_apply_lag{job="m", instance="m:1"}'
        values: "50000x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: OnceflowApplyLag
        exp_alerts:
          - exp_labels: {severity: "warning", job: "m", instance: "m:1"}
            exp_annotations:
              summary: "m:1: the coordinator node is behind in applying committed log entries"
              runbook_url: "app/docs/alerts.md#onceflowapplylag"
  - name: "OnceflowApplyLag is silent: a burst"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_apply_lag{job="m", instance="m:1"}'
        values: "0 50000 0x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: OnceflowApplyLag
        exp_alerts: []
  - name: "OnceflowMemberDiskStalls fires: a stall"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_disk_stalls_total{job="m", instance="m:1"}'
        values: "0x3 1x10"
    alert_rule_test:
      - eval_time: 6m
        alertname: OnceflowMemberDiskStalls
        exp_alerts:
          - exp_labels: {severity: "warning", job: "m", instance: "m:1"}
            exp_annotations:
              summary: "m:1: the coordinator node's disk stalled"
              runbook_url: "app/docs/alerts.md#onceflowmemberdiskstalls"
  - name: "OnceflowMemberDiskStalls is silent: none"
    interval: 1m
    input_series:
      - series: 'onceflow_meta_disk_stalls_total{job="m", instance="m:1"}'
        values: "0x10"
    alert_rule_test:
      - eval_time: 6m
        alertname: OnceflowMemberDiskStalls
        exp_alerts: []
  - name: "OnceflowGroupUnreachable fires: changes wait for minutes"
    interval: 1m
    input_series:
      - series: 'onceflow_coordinator_waiting{job="w", instance="a:1"}'
        values: "4x20"
      - series: 'onceflow_coordinator_connected{job="w", instance="a:1"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowGroupUnreachable
        exp_alerts:
          - exp_labels: {severity: "warning", job: "w", instance: "a:1"}
            exp_annotations:
              summary: "a:1: the worker cannot reach the coordinator cluster"
              runbook_url: "app/docs/alerts.md#onceflowgroupunreachable"
  - name: "OnceflowGroupUnreachable is silent: an application without a group, and one whose group is busy"
    interval: 1m
    input_series:
      - series: 'onceflow_coordinator_waiting{job="w", instance="a:1"}'
        values: "0x20"
      - series: 'onceflow_coordinator_connected{job="w", instance="a:1"}'
        values: "0x20"
      - series: 'onceflow_coordinator_waiting{job="w", instance="b:1"}'
        values: "4x20"
      - series: 'onceflow_coordinator_connected{job="w", instance="b:1"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OnceflowGroupUnreachable
        exp_alerts: []
