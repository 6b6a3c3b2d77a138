# Scales the workers by time lag, with KEDA (https://keda.sh) and Prometheus. Remove `replicas` from
# the StatefulSet in workers.yaml.
#
# KEDA's Kafka trigger counts offsets. Transaction markers and aborted records occupy offsets too,
# and the count does not say how long records have waited.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop
spec:
  scaleTargetRef: { kind: StatefulSet, name: shop }
  minReplicaCount: 1 # without a worker no timer fires and no window closes
  maxReplicaCount: 8 # the number of partitions of the topic
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Each scaling step moves partitions and their state, so scale in small steps and scale down
        # slowly.
        # A removed pod's partitions lag for the session timeout, which must not add the pod again.
        scaleUp: { stabilizationWindowSeconds: 120, policies: [{ type: Pods, value: 2, periodSeconds: 60 }] }
        scaleDown: { stabilizationWindowSeconds: 600, policies: [{ type: Pods, value: 1, periodSeconds: 300 }] }
  triggers:
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus:9090
        query: max(onceflow_time_lag_seconds{topic="orders"})
        threshold: "30" # acceptable time lag in seconds
