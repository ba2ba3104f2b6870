# An example of a service in Kubernetes. The kustomization.yaml of each service gives it a name:
#   kubectl apply --kustomize NAME-service/deploy/kubernetes
# Bring your own PostgreSQL and NATS, and replace the secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, relay.yaml, migration.yaml, network.yaml, secret.yaml]
configMapGenerator:
  - { name: grants, files: [grants.sql] }
