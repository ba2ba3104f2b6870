  template-service:
    <<: *program
    command: [template-service]
    env_file: [template-service/dev.env]
    environment: &template-environment
      <<: *settings
      DATABASE_URL: postgres://template_service:template-secret@postgres/template
      # dev: if it publishes
      ALLOW_ANONYMOUS: "true" # the port is published on loopback only
      REPLICATION_URL: postgres://template_service_reader:reader-secret@postgres/template # for RELAY=cdc
      # dev: end
      NATS_URL: nats://template-service:template-secret@nats
    ports:
      - 127.0.0.1:${TEMPLATE_PORT:-8079}:8080 # dev: if it publishes
      - 127.0.0.1:${TEMPLATE_ADMIN_PORT:-9079}:9080
    healthcheck: { <<: *probe, test: [CMD, template-service, health] }

  # dev: if it publishes
  template-relay:
    <<: *relay
    environment: { <<: *template-environment, RELAY: "${SEPARATE_RELAY:-embedded}", MAINTENANCE: "off" }

  # dev: end
  template-ctl:
    <<: *outboxctl
    environment:
      <<: *operator
      DATABASE_URL: postgres://template_service:template-secret@postgres/template

