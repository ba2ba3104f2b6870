# Scrapes every service and relay. The network policy lets in the namespace `monitoring`. If your
# Prometheus selects PodMonitors and rules by a label, add that label with `labels` in kustomization.yaml.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: { name: services }
spec:
  selector:
    matchExpressions: [{ key: part, operator: In, values: [service, relay] }]
  podMetricsEndpoints:
    - port: admin
      # The rules and the dashboard need two labels. For example, the relay of shop-service gets
      # service="shop-service" and job="shop-relay".
      relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_label_app], targetLabel: service }
        - sourceLabels: [__meta_kubernetes_pod_label_app, __meta_kubernetes_pod_label_part]
          regex: (.+)-service;(.+)
          replacement: $1-$2
          targetLabel: job
