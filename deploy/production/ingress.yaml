# The public API, and the payment provider's webhook. Replace the host and the class. The admin listeners
# stay private. The services do not limit the rate of one client, so add your controller's rate limit here.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
  annotations:
    # Without this line, Traefik serves the routes over plain HTTP too, and clients could send their tokens unencrypted.
    # Change the value if your Traefik's entry point for HTTPS has another name. Another controller ignores the line, so
    # give that controller its own setting for "only HTTPS".
    traefik.ingress.kubernetes.io/router.entrypoints: websecure
    # `spec.tls` only names the certificate. Without this line, Traefik uses TLS only if its entry point says so.
    traefik.ingress.kubernetes.io/router.tls: "true"
spec:
  ingressClassName: traefik
  tls: [{ hosts: [shop.example], secretName: shop-tls }]
  rules:
    - host: shop.example
      http:
        paths:
          - { path: /orders, pathType: Prefix, backend: { service: { name: order-service, port: { name: http } } } }
          - { path: /payments, pathType: Prefix, backend: { service: { name: payment-service, port: { name: http } } } }
          - { path: /webhooks, pathType: Prefix, backend: { service: { name: payment-service, port: { name: http } } } }
