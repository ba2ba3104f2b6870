# Two relays, so that one publishes while the other restarts.
apiVersion: apps/v1
kind: Deployment
metadata: { name: relay }
spec:
  replicas: 2
  selector: { matchLabels: { part: relay } }
  strategy: { rollingUpdate: { maxSurge: 0, maxUnavailable: 1 } } # a third relay would only add connections
  template:
    metadata: { labels: { part: relay, network: restricted } }
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
      volumes:
        - { name: urls, secret: { secretName: urls, items: [{ key: relay, path: relay }, { key: nats, path: nats }] } }
      containers:
        - name: relay
          image: outbox-services
          imagePullPolicy: IfNotPresent
          command: [outbox-relay]
          env:
            - { name: ADMIN_ADDR, value: "0.0.0.0:9080" }
            - { name: MAINTENANCE, value: "off" } # the service creates the stream, and runs retention and reconciliation
            - { name: DATABASE_URL, value: "file:/secrets/relay" }
            - { name: NATS_URL, value: "file:/secrets/nats" }
          volumeMounts: [{ name: urls, mountPath: /secrets, readOnly: true }] # files rotate without a restart
          ports: [{ name: admin, containerPort: 9080 }]
          readinessProbe: { httpGet: { path: /health/status, port: admin }, periodSeconds: 3, timeoutSeconds: 2 }
          livenessProbe: { httpGet: { path: /health/live, port: admin }, periodSeconds: 10, timeoutSeconds: 5 }
          resources: { requests: { cpu: 100m, memory: 32Mi }, limits: { cpu: 500m, memory: 256Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
