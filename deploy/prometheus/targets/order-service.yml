# The scrape target of order-service. The rules and the dashboard group by `service`.
- targets: ["order-service:9080"]
  labels: { service: order-service }
