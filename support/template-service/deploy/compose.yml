# template-service for docker-compose.yml.

x-urls: &urls
  DATABASE_URL: &database postgres://template_service:template-secret@postgres/template
  REPLICATION_URL: postgres://template_service_reader:reader-secret@postgres/template # only RELAY=cdc uses it
  NATS_URL: nats://template-service:template-secret@nats

services:
  template-service:
    extends: { file: deploy/service.yml, service: service }
    command: [template-service]
    environment: *urls
    ports:
      - 127.0.0.1:${TEMPLATE_PORT:-8079}:8080
      - 127.0.0.1:${TEMPLATE_ADMIN_PORT:-9079}:9080
    healthcheck: { test: [CMD, template-service, health] }

  # The relay as a separate program, for RELAY=off docker compose --profile relay up --build --wait
  template-relay:
    extends: { file: deploy/service.yml, service: service }
    profiles: [relay]
    command: [outbox-relay]
    environment:
      <<: *urls
      RELAY: ${SEPARATE_RELAY:-embedded}
    healthcheck: { test: [CMD, outbox-relay, health] }

  # docker compose run --rm template-ctl status
  template-ctl:
    extends: { file: deploy/service.yml, service: operator }
    environment: { DATABASE_URL: *database }

  # What the shared containers need to know of this service.
  databases:
    environment: { DATABASE_URL_TEMPLATE: *database }
  page:
    environment: { DATABASE_URL_TEMPLATE: *database }
  nats:
    volumes: ["./template-service/deploy/nats.conf:/etc/users/template-service.conf:ro"]
  prometheus:
    volumes: ["./template-service/deploy/prometheus.yml:/etc/services/template-service.yml:ro"]
