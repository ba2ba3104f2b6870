# Migrates the database, and then grants the other roles their privileges. release.sh creates a new Job
# for each release, and changes the Deployments only after the Job has succeeded.
apiVersion: batch/v1
kind: Job
metadata: { name: migration, labels: { release-step: migrate } }
spec:
  # A migration that has failed would fail again. Its pod stays, so that you can read its log.
  backoffLimit: 0
  activeDeadlineSeconds: 1800 # more than the 15 minutes after which `migrate` gives up
  ttlSecondsAfterFinished: 604800 # a week
  template:
    metadata: { labels: { part: migration, network: restricted } }
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
      initContainers:
        - name: migrate
          image: outbox-services
          imagePullPolicy: IfNotPresent
          command: [the-service, migrate]
          env:
            - { name: DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: migrate } } }
          # A namespace with a ResourceQuota refuses a pod whose containers do not name these.
          resources: { requests: { cpu: 100m, memory: 32Mi }, limits: { cpu: 500m, memory: 128Mi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
      containers:
        - name: grant
          image: postgres:18-alpine
          command: [sh, /scripts/psql.sh, --file=/scripts/grants.sql]
          env:
            - { name: DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: migrate } } }
          volumeMounts: [{ name: scripts, mountPath: /scripts }]
          resources: { requests: { cpu: 100m, memory: 32Mi }, limits: { cpu: 500m, memory: 128Mi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
      volumes: [{ name: scripts, configMap: { name: scripts } }]
