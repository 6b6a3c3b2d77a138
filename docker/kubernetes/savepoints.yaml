# A nightly savepoint of the application in workers.yaml (app/docs/savepoints.md).
#
#   kubectl apply --filename savepoints.yaml
#   kubectl create job shop-before-1-1-0 --from=cronjob/shop-savepoint    # an additional one
#
# Requires a Secret shop-savepoints with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
# Delete old savepoints with a lifecycle rule of the bucket.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: shop-savepoint
spec:
  schedule: "0 3 * * *" # several times within the retention of the input topics
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 7200
      template:
        metadata:
          # Not the workers' label, which their Service and PodDisruptionBudget select.
          labels: { app.kubernetes.io/name: shop-savepoint }
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: savepoint
              image: registry.example.org/shop:1.0.0 # always the image that the workers run
              args: [savepoint, create, "shop:app", "s3://backups/shop/$(JOB)"]
              envFrom: [{ secretRef: { name: shop-savepoints } }]
              env:
                # Also add the workers' credentials for Kafka and the sinks.
                - { name: ONCEFLOW_BROKER, value: "kafka:9092" }
                # The name ends with the scheduled time in minutes since 1970, and a retry keeps it.
                - name: JOB
                  valueFrom: { fieldRef: { fieldPath: "metadata.labels['job-name']" } }
                - { name: TMPDIR, value: /var/lib/onceflow }
              resources:
                requests: { cpu: 500m, memory: 768Mi }
                limits: { memory: 1Gi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts: [{ name: scratch, mountPath: /var/lib/onceflow }]
          volumes:
            - { name: scratch, emptyDir: { sizeLimit: 40Gi } } # for a copy of all changelogs
