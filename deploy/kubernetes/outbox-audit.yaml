# Checks every hour that each published event has reached the service's inbox. The Job fails if an event is lost, or if
# the audit could not compare. The alert OutboxAuditFailing reports both, and finds this CronJob by the end of its name.
#
# If you change the schedule or the deadline, change the time in that alert too: it is the sum of the two.
apiVersion: batch/v1
kind: CronJob
metadata: { name: outbox-audit }
spec:
  schedule: "23 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Kubernetes waits 10, 20, 40 and 80 seconds between these five attempts, so a server that is away for two minutes
      # does not fail the Job. A loss fails all five.
      backoffLimit: 4
      activeDeadlineSeconds: 1800
      template:
        metadata: { labels: { part: outbox-audit, network: restricted } }
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
          volumes:
            - name: urls
              secret: { secretName: urls, items: [{ key: operate, path: operate }, { key: operator-nats, path: nats }] }
          containers:
            - name: audit
              image: outbox-services
              imagePullPolicy: IfNotPresent
              command: [outboxctl, audit, --losses]
              env:
                - { name: DATABASE_URL, value: "file:/secrets/operate" }
                - { name: NATS_URL, value: "file:/secrets/nats" }
                - { name: PEER_DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: peer, optional: true } } }
              envFrom: [{ secretRef: { name: peers, optional: true } }]
              volumeMounts: [{ name: urls, mountPath: /secrets, readOnly: true }]
              resources: { requests: { cpu: 100m, memory: 32Mi }, limits: { cpu: 500m, memory: 256Mi } }
              securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
