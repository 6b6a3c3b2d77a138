# Workers of one application on Kubernetes: an example to copy.
#
#   kubectl apply --filename workers.yaml
#
# Requires brokers at kafka:9092 and an image with the application (app/docs/containers.md).
apiVersion: v1
kind: Service
metadata:
  name: shop-workers
  labels: &labels { app.kubernetes.io/name: shop }
spec:
  # Gives the pods their DNS names. Only probes and Prometheus send requests to workers.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports: [{ name: http, port: 9464 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
  labels: &labels { app.kubernetes.io/name: shop }
spec:
  serviceName: shop-workers
  replicas: 2 # at most the number of partitions of the topics
  # New pods warm up together. Scale in by one pod at a time, because each task has one replica.
  podManagementPolicy: Parallel
  # Replaces one pod at a time, and waits until it has been ready for minReadySeconds.
  updateStrategy: { type: RollingUpdate }
  minReadySeconds: 10
  selector: { matchLabels: *labels }
  template:
    metadata:
      labels: *labels
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9464" }
    spec:
      # Longer than twice record_timeout_s, the maximum time for draining. SIGTERM drains the worker,
      # so no preStop hook is needed.
      terminationGracePeriodSeconds: 45
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # new volumes belong to root; this lets the worker write to them
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: *labels }
      containers:
        - name: worker
          image: registry.example.org/shop:1.0.0
          args: [worker, "shop:app"]
          env:
            - { name: ONCEFLOW_BROKER, value: "kafka:9092" }
            # The pod keeps its name, so it gets its own partitions back after a restart.
            - name: ONCEFLOW_WORKER_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # Keeps a warm copy of each task's state on another node (app/docs/standby-replicas.md).
            - { name: ONCEFLOW_STANDBY_REPLICAS, value: "1" }
            - name: ONCEFLOW_FAILURE_DOMAIN
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            # A restart causes no rebalance: the pod's partitions wait for it and its volume.
            # Without persistent volumes, or for the shortest pauses, use "leave" and remove the
            # session timeout below (app/docs/containers.md).
            - { name: ONCEFLOW_ON_STOP, value: stay }
            # Must cover the replacement of a pod, including the image pull. After a scale-in or the
            # loss of a node, the pod's partitions pause this long.
            - { name: ONCEFLOW_SESSION_TIMEOUT_MS, value: "45000" }
            - { name: ONCEFLOW_HTTP, value: "0.0.0.0:9464" }
            # Restrict access with a NetworkPolicy, or else use TLS and a token.
            - { name: ONCEFLOW_HTTP_EXPOSURE, value: allow }
            # For two-phase-commit sinks (PostgreSQL, MySQL, files), with the cluster in group.yaml:
            # - { name: ONCEFLOW_COORDINATOR, value: "meta-1.meta:7401,meta-2.meta:7401,meta-3.meta:7401" }
            # - { name: ONCEFLOW_COORDINATOR_TLS, value: /run/secrets/meta-tls }
            # - { name: ONCEFLOW_COORDINATOR_TOKEN_FILE, value: /run/secrets/meta-token/token }
          ports: [{ name: http, containerPort: 9464 }]
          # A worker that warms up is live. With /health/ready, this probe would kill it.
          startupProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 2
            failureThreshold: 60
          # Does not depend on Kafka, because restarting a worker does not fix a broker.
          livenessProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Not ready while the worker warms up or restores, so that a rolling update waits for it.
          readinessProbe:
            httpGet: { path: /health/ready, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: { cpu: 250m, memory: 768Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/onceflow }
            - { name: tmp, mountPath: /tmp }
            # With the cluster in group.yaml, also mount the workers' certificate and the token:
            # - { name: meta-tls, mountPath: /run/secrets/meta-tls, readOnly: true }
            # - { name: meta-token, mountPath: /run/secrets/meta-token, readOnly: true }
      volumes:
        # - { name: meta-tls, secret: { secretName: shop-meta-tls } }
        # - { name: meta-token, secret: { secretName: meta-token } }
        - { name: tmp, emptyDir: { medium: Memory, sizeLimit: 64Mi } }
  volumeClaimTemplates:
    - metadata: { name: state }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 20Gi } } # for tasks and standby replicas
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app.kubernetes.io/name: shop } }
