# Test cases that span days. They are separate from alerts_test.yml because promtool evaluates every
# rule at each evaluation_interval, and a file has only one such interval.
#
#     promtool test rules docker/prometheus/daily_alerts_test.yml
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 1h
tests:
  - name: "OnceflowAuditFailed fires: rows of one differ, and another one is two days old"
    interval: 1h
    input_series:
      - series: 'onceflow_audit_differences{job="n", instance="a:1", app="shop"}'
        values: "0x46 2x4"
      - series: 'onceflow_audit_timestamp_seconds{job="n", instance="a:1", app="shop"}'
        values: "0+3600x50"
      - series: 'onceflow_audit_differences{job="n", instance="a:1", app="old"}'
        values: "0x50"
      - series: 'onceflow_audit_timestamp_seconds{job="n", instance="a:1", app="old"}'
        values: "0x50"
    alert_rule_test:
      - eval_time: 48h
        alertname: OnceflowAuditFailed
        exp_alerts:
          - exp_labels: {severity: "warning", job: "n", instance: "a:1", app: "shop"}
            exp_annotations:
              summary: "shop: an audit found state differences, or no audit has run for a day"
              runbook_url: "app/docs/alerts.md#onceflowauditfailed"
          - exp_labels: {severity: "warning", job: "n", instance: "a:1", app: "old"}
            exp_annotations:
              summary: "old: an audit found state differences, or no audit has run for a day"
              runbook_url: "app/docs/alerts.md#onceflowauditfailed"
  - name: "OnceflowAuditFailed is silent: the last one agreed"
    interval: 1h
    input_series:
      - series: 'onceflow_audit_differences{job="n", instance="a:1", app="shop"}'
        values: "2x10 0x40"
      - series: 'onceflow_audit_timestamp_seconds{job="n", instance="a:1", app="shop"}'
        values: "0+3600x50"
    alert_rule_test:
      - eval_time: 48h
        alertname: OnceflowAuditFailed
        exp_alerts: []
