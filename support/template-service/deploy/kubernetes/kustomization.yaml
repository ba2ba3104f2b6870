# template-service in Kubernetes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namePrefix: template-
resources: [../../../../deploy/kubernetes]
labels: [{ pairs: { app: template-service }, includeSelectors: true }]
patches:
  - target: { kind: Deployment, name: service }
    patch: |-
      - { op: replace, path: /spec/template/spec/containers/0/command/0, value: template-service }
  - target: { kind: Job }
    patch: |-
      - { op: replace, path: /spec/template/spec/initContainers/0/command/0, value: template-service }
  # dev: if it only consumes
  # The service has no stream and no HTTP API. Remove the first patch when it gets a stream, and the
  # second when it gets a route.
#template#  - patch: |-
#template#      { $patch: delete, apiVersion: apps/v1, kind: Deployment, metadata: { name: relay } }
#template#  - patch: |-
#template#      { $patch: delete, apiVersion: v1, kind: Service, metadata: { name: service } }
  # dev: end
