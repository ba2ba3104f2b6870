# Migrates the database, then grants the other roles' privileges. Kubernetes removes the job afterwards, because a job cannot
# change: the next release applies a new one. The service waits for its tables meanwhile.
apiVersion: batch/v1
kind: Job
metadata: { name: migration }
spec:
  ttlSecondsAfterFinished: 60
  template:
    metadata: { labels: { part: migration, network: restricted } }
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
      initContainers:
        - name: migrate
          image: outbox-services
          imagePullPolicy: IfNotPresent
          command: [the-service, migrate]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          env:
            - { name: DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: migrate } } }
      containers:
        - name: grant
          image: postgres:18-alpine
          command: [psql, $(DATABASE_URL), --no-psqlrc, --set=ON_ERROR_STOP=1, --file=/grants/grants.sql]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          env:
            - { name: DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: migrate } } }
          volumeMounts: [{ name: grants, mountPath: /grants }]
      volumes: [{ name: grants, configMap: { name: grants } }]
