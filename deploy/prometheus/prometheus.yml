# Prometheus for docker-compose.yml's profile `observability`.
#
# `service` names the outbox and inbox behind a target. A service and its relay share one database, so their
# gauges have the same `service`. The rules and the dashboard group by it.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

scrape_configs:
  - job_name: services
    file_sd_configs: [{ files: [targets/*.yml] }]
    relabel_configs: [{ source_labels: [service], target_label: job }]

  # Only profile `relay` starts it, and a name that does not resolve is no target. (If a relay that should run is gone,
  # OutboxNotPublishing fires.)
  - job_name: relays
    dns_sd_configs: [{ names: [order-relay, payment-relay], type: A, port: 9080 }] # add the relay of each service of your own
    relabel_configs:
      - { source_labels: [__meta_dns_name], target_label: job }
      - { source_labels: [__meta_dns_name], regex: (.+)-relay, replacement: $1-service, target_label: service }
