# An example of a service in Kubernetes. The kustomization.yaml of each service gives it a name, and
# release.sh deploys it. Bring your own PostgreSQL and NATS, and create the secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, relay.yaml, migration.yaml, tools.yaml, outbox-audit.yaml, network.yaml, secret.yaml]
configMapGenerator:
  - name: scripts
    files: [grants.sql, psql.sh]
    options: { labels: { release-step: prepare } }
