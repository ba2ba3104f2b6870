# Compares the gateway's charges with the payments each night. The alert PaymentAuditFailing reports a job that fails.
# Exit code 1 means that the audit has found a difference, and 3 that it could not compare.
apiVersion: batch/v1
kind: CronJob
metadata: { name: audit }
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Five attempts outlast two minutes without the database or the gateway. A failed Job would page until the next night.
      backoffLimit: 4
      activeDeadlineSeconds: 7200
      template:
        metadata: { labels: { part: audit, network: restricted } }
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
          containers:
            - name: audit
              image: outbox-services
              imagePullPolicy: IfNotPresent
              command: [payment-service, audit]
              env:
                - { name: DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: operate } } }
                - { name: PAYMENT_GATEWAY_URL, valueFrom: { secretKeyRef: { name: gateway, key: url } } }
                - { name: GATEWAY_API_KEY, valueFrom: { secretKeyRef: { name: gateway, key: api-key } } }
              resources: { requests: { cpu: 100m, memory: 128Mi }, limits: { cpu: 500m, memory: 1Gi } }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
