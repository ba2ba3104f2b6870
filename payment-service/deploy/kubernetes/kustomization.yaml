# payment-service in Kubernetes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namePrefix: payment-
resources: [../../../deploy/kubernetes, gateway.yaml, audit.yaml]
labels: [{ pairs: { app: payment-service }, includeSelectors: true }]
patches:
  - target: { kind: Deployment, name: service }
    patch: |-
      - { op: replace, path: /spec/template/spec/containers/0/command/0, value: payment-service }
      - { op: add, path: /spec/template/spec/volumes/-, value: { name: gateway, secret: { secretName: gateway } } }
      - { op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: { name: gateway, mountPath: /gateway, readOnly: true } }
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: PAYMENT_GATEWAY_URL, value: "file:/gateway/url" } }
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: GATEWAY_API_KEY, value: "file:/gateway/api-key" } }
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: GATEWAY_WEBHOOK_SECRET, value: "file:/gateway/webhook-secret" } }
  - target: { kind: NetworkPolicy }
    patch: |-
      - { op: add, path: /spec/egress/-, value: { ports: [{ port: 443 }] } } # the payment gateway
  - target: { kind: Job }
    patch: |-
      - { op: replace, path: /spec/template/spec/initContainers/0/command/0, value: payment-service }
