# An example of the secret payment-gateway, which you create yourself (docs/gateway.md). No release applies this file.
apiVersion: v1
kind: Secret
metadata: { name: gateway, annotations: { config.kubernetes.io/local-config: "true" } }
stringData:
  url: "" # such as stripe+https://api.stripe.com
  api-key: ""
  webhook-secret: ""
