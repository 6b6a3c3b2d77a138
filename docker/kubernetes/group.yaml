# The coordinator cluster for two-phase-commit sinks: three coordinator nodes, of which one may fail.
#
#   kubectl apply --filename group.yaml
#
# Requires Kubernetes 1.29 or later. Never delete the volume of a coordinator node that is still a
# member: it would lose its votes. See consensus/docs/operating.md for replacing a coordinator node.
#
# Requires three Secrets. The first two have the keys tls.crt, tls.key and ca.crt, as cert-manager
# writes them, for the names meta-1.meta, meta-2.meta and meta-3.meta, as server and as client:
#
#   meta-peer-tls     from a CA that signs nothing else, because its certificates can vote
#   meta-client-tls   from the CA that also signs the workers' certificates
#   meta-token        kubectl create secret generic meta-token --from-literal=token="$(openssl rand -hex 32)"
apiVersion: v1
kind: Service
metadata:
  name: meta
  labels: &labels { app.kubernetes.io/name: meta }
spec:
  clusterIP: None
  publishNotReadyAddresses: true # coordinator nodes have to find each other before they are ready
  selector: *labels
  ports: [{ name: peers, port: 7400 }, { name: clients, port: 7401 }, { name: http, port: 9464 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meta
  labels: &labels { app.kubernetes.io/name: meta }
spec:
  serviceName: meta
  replicas: 3
  ordinals: { start: 1 } # coordinator nodes are numbered from 1
  podManagementPolicy: Parallel
  selector: { matchLabels: *labels }
  template:
    metadata:
      labels: *labels
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9464" }
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: *labels }
      containers:
        - name: member
          image: registry.example.org/onceflow:0.7.0
          args:
            - meta
            - serve
            - --dir=/var/lib/onceflow/meta
            - --member=1=meta-1.meta:7400,meta-1.meta:7401
            - --member=2=meta-2.meta:7400,meta-2.meta:7401
            - --member=3=meta-3.meta:7400,meta-3.meta:7401
            - --peer-tls=/run/secrets/peer-tls
            - --client-tls=/run/secrets/client-tls
            - --token-file=/run/secrets/meta-token/token
            - --id=$(MEMBER)
          env:
            - name: MEMBER
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: ONCEFLOW_HTTP, value: "0.0.0.0:9464" }
            - { name: ONCEFLOW_HTTP_EXPOSURE, value: allow }
          ports:
            - { name: peers, containerPort: 7400 }
            - { name: clients, containerPort: 7401 }
            - { name: http, containerPort: 9464 }
          livenessProbe:
            httpGet: { path: /health/live, port: http }
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /health/ready, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/onceflow }
            - { name: tmp, mountPath: /tmp }
            - { name: peer-tls, mountPath: /run/secrets/peer-tls, readOnly: true }
            - { name: client-tls, mountPath: /run/secrets/client-tls, readOnly: true }
            - { name: token, mountPath: /run/secrets/meta-token, readOnly: true }
      volumes:
        - { name: peer-tls, secret: { secretName: meta-peer-tls } }
        - { name: client-tls, secret: { secretName: meta-client-tls } }
        - { name: token, secret: { secretName: meta-token } }
        - { name: tmp, emptyDir: { medium: Memory, sizeLimit: 16Mi } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 2Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meta
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app.kubernetes.io/name: meta } }
