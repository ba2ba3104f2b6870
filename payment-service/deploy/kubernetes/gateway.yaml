# The payment gateway (docs/gateway.md). The service does not start until you have set the URL.
apiVersion: v1
kind: Secret
metadata: { name: gateway }
stringData:
  url: "" # such as stripe+https://api.stripe.com
  api-key: ""
  webhook-secret: ""
