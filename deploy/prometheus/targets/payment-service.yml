# The scrape target of payment-service. The rules and the dashboard group by `service`.
- targets: ["payment-service:9080"]
  labels: { service: payment-service }
