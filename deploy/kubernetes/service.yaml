apiVersion: apps/v1
kind: Deployment
metadata: { name: service }
spec:
  replicas: 2 # before you raise this or DATABASE_POOL, count the connections: see docs/postgres.md
  selector: { matchLabels: { part: service } }
  strategy: { rollingUpdate: { maxSurge: 1, maxUnavailable: 0 } }
  template:
    metadata: { labels: { part: service, network: restricted } }
    spec:
      terminationGracePeriodSeconds: 30 # more than SHUTDOWN_DRAIN and SHUTDOWN_GRACE (10s) together
      automountServiceAccountToken: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
      volumes:
        - { name: urls, secret: { secretName: urls, items: [{ key: run, path: run }, { key: nats, path: nats }] } }
      containers:
        - name: service
          image: outbox-services
          imagePullPolicy: IfNotPresent
          command: [the-service] # its kustomization.yaml has the name
          env:
            - { name: HTTP_ADDR, value: "0.0.0.0:8080" }
            - { name: ADMIN_ADDR, value: "0.0.0.0:9080" }
            - { name: MIGRATE, value: "off" } # the job does it, under a role of its own
            - { name: RELAY, value: "off" } # relay.yaml
            - { name: STREAM_REPLICAS, value: "1" } # 3 if the broker is a cluster, as in deploy/production
            - { name: SHUTDOWN_DRAIN, value: 10s } # until no load balancer sends requests here
            - { name: OIDC_ISSUER, value: "https://issuer.example" } # replace both
            - { name: OIDC_AUDIENCE, value: example-api }
            - { name: DATABASE_POOL, value: "10" }
            - { name: DATABASE_URL, value: "file:/secrets/run" }
            - { name: NATS_URL, value: "file:/secrets/nats" }
          volumeMounts: [{ name: urls, mountPath: /secrets, readOnly: true }] # files rotate without a restart
          ports:
            - { name: http, containerPort: 8080 }
            - { name: admin, containerPort: 9080 }
          startupProbe: { httpGet: { path: /health/ready, port: admin }, periodSeconds: 3, timeoutSeconds: 2, failureThreshold: 100 }
          readinessProbe: { httpGet: { path: /health/ready, port: admin }, periodSeconds: 3, timeoutSeconds: 2 }
          livenessProbe: { httpGet: { path: /health/live, port: admin }, periodSeconds: 10, timeoutSeconds: 5 }
          resources: { requests: { cpu: 100m, memory: 64Mi }, limits: { cpu: "1", memory: 512Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
---
apiVersion: v1
kind: Service
metadata: { name: service }
spec:
  selector: { part: service }
  ports: [{ name: http, port: 80, targetPort: http }]
---
# Nodes are drained one after the other.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: service }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { part: service } }
