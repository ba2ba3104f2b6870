# The pod in which you run the runbook's commands, with `kubectl exec`. Its web UI listens on loopback, so
# only `kubectl port-forward` reaches it.
apiVersion: apps/v1
kind: Deployment
metadata: { name: tools }
spec:
  replicas: 1
  selector: { matchLabels: { part: tools } }
  template:
    metadata:
      labels: { part: tools, network: restricted }
      annotations: { kubectl.kubernetes.io/default-container: outboxctl }
    spec:
      terminationGracePeriodSeconds: 5
      automountServiceAccountToken: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
      volumes:
        - name: urls
          secret: { secretName: urls, items: [{ key: operate, path: operate }, { key: operator-nats, path: nats }] }
        - { name: scripts, configMap: { name: scripts } }
      containers:
        - name: outboxctl
          image: outbox-services
          imagePullPolicy: IfNotPresent
          command: [outboxctl, serve]
          env: # if you set OUTBOX_RETENTION on the service, set it here too
            - { name: DATABASE_URL, value: "file:/secrets/operate" }
            - { name: NATS_URL, value: "file:/secrets/nats" }
            - { name: PEER_DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: peer, optional: true } } }
          envFrom: [{ secretRef: { name: peers, optional: true } }]
          volumeMounts: [{ name: urls, mountPath: /secrets, readOnly: true }]
          resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { cpu: 500m, memory: 512Mi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
        # For the runbook's SQL, which changes the service's own tables and so needs the service's role.
        - name: psql
          image: postgres:18-alpine
          command: [sleep, infinity]
          env:
            - { name: DATABASE_URL, valueFrom: { secretKeyRef: { name: urls, key: run } } }
          volumeMounts: [{ name: scripts, mountPath: /scripts }]
          resources: { requests: { cpu: 10m, memory: 16Mi }, limits: { cpu: 100m, memory: 128Mi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
