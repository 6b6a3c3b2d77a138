# Loads all dashboards from docker/grafana/dashboards, and reloads them when the files change.
apiVersion: 1
providers:
  - name: onceflow
    folder: onceflow
    type: file
    disableDeletion: true
    allowUiUpdates: false
    options:
      path: /etc/grafana/dashboards
