# The scrape target of template-service. The rules and the dashboard group by `service`.
- targets: ["template-service:9080"]
  labels: { service: template-service }
