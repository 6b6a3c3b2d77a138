# Scrapes the workers and coordinator nodes of compose.yaml. Rules and dashboards join by job and
# instance, and do not depend on their names.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files:
  - rules.yml
  - alerts.yml

scrape_configs:
  - job_name: onceflow-workers
    static_configs:
      - targets: ["worker-1:9464", "worker-2:9464"]
  - job_name: onceflow-meta
    static_configs:
      - targets: ["meta-1:9464", "meta-2:9464", "meta-3:9464"]
  - job_name: onceflow-exit-codes
    static_configs:
      - targets: ["exit-codes:9100"]
