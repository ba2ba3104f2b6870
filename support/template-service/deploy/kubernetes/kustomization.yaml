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
