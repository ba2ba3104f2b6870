# Clients reach the API, the kubelet and Prometheus reach the admin listener. The programs reach only the ports below,
# but on any host, so add `to` if you want to limit the hosts too. Add the ports that your service calls, and that of the
# receiver of its traces.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: service, labels: { release-step: prepare } }
spec:
  podSelector: { matchLabels: { network: restricted } } # kustomize adds the service's own label
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{ port: 8080 }]
    - { ports: [{ port: 9080 }], from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }] }
  egress:
    - ports: [{ port: 5432 }, { port: 6432 }, { port: 4222 }] # PostgreSQL, PgBouncer and NATS
    - ports: [{ port: 443 }] # the OIDC issuer
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }] # DNS
