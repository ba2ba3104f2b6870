# docker compose up --build -d --wait     PostgreSQL, NATS, the services, and the web UI on http://localhost:8000
# docker compose --profile '*' down -v    removes them with their data
#
# With RELAY=cdc, the relays read the WAL (docs/cdc.md). The passwords are for development. Ports are published on
# 127.0.0.1, but before Docker 28, other machines on your local network can reach them too.

include: [deploy/compose.observability.yml] # only with --profile observability

x-program: &program
  # All programs, not optimised. `ui` builds it, so run `docker compose build` before starting another one alone.
  image: ${COMPOSE_PROJECT_NAME}:compose # the name of the checkout's folder, so that two checkouts keep apart
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 20s # more than SHUTDOWN_DRAIN and SHUTDOWN_GRACE (10s) together
  read_only: true
  cap_drop: [ALL]
  depends_on:
    databases: { condition: service_completed_successfully }
    nats: { condition: service_healthy }

x-probe: &probe { interval: 2s, timeout: 5s, retries: 15, start_period: 30s }

x-settings: &settings
  HTTP_ADDR: 0.0.0.0:8080
  ADMIN_ADDR: 0.0.0.0:9080
  ALLOW_ANONYMOUS: "true" # the ports are published on loopback only; for real data, set OIDC_ISSUER instead
  RELAY: ${RELAY:-embedded}
  # A name without a value is passed on only if your shell or your .env file sets it.
  OIDC_ISSUER: # wins over ALLOW_ANONYMOUS
  OIDC_AUDIENCE:
  OIDC_JWKS_URL:
  RUST_LOG:
  SHUTDOWN_DRAIN: 3s # more than the interval of the probe
  OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-} # empty: no spans
  # A proxy of your Docker client cannot reach other containers, so plain HTTP goes around it. HTTPS still uses it.
  HTTP_PROXY: ""
  http_proxy: ""

# Optional, relays as separate processes: RELAY=off docker compose --profile relay up --build -d --wait
# SEPARATE_RELAY=cdc makes them read the WAL.
x-relay: &relay
  <<: *program
  profiles: [relay]
  command: [outbox-relay]
  healthcheck: { <<: *probe, test: [CMD, outbox-relay, health] }

# Optional, the operator's CLI: docker compose run --rm NAME-ctl status
x-outboxctl: &outboxctl
  <<: *program
  profiles: [operator]
  restart: "no"
  depends_on: []
  entrypoint: [outboxctl]
  environment: &operator
    NATS_URL: nats://operator:operator-secret@nats
    OPERATOR: ${USER:-unknown}
    # For `audit`, `erase` and the web UI, the database of each service:
    DATABASE_URL_ORDER: postgres://order_service:order-secret@postgres/orders
    DATABASE_URL_PAYMENT: postgres://payment_service:payment-secret@postgres/payments

services:
  postgres:
    image: postgres:18-alpine
    restart: unless-stopped
    # wal_level is for RELAY=cdc.
    #
    # scram_iterations is for a laptop only, because it makes a stolen hash easier to crack. Remove it before you give this
    # server a real password. With the default of 4096, each login takes an unoptimised program so long that a burst of
    # requests times out before the pool has filled. After you have changed or removed the setting, the next start sets each
    # service's password again, to the one that the container `databases` has below. So write a real password there too.
    #
    # The superuser's password is public too, so write a real one into POSTGRES_PASSWORD, and into PGPASSWORD of the container
    # `databases`. POSTGRES_PASSWORD applies only to an empty volume, so on an existing one, also run
    # `SET scram_iterations = 4096; ALTER ROLE postgres PASSWORD '…'`.
    command: [-c, wal_level=logical, -c, scram_iterations=64]
    environment:
      POSTGRES_PASSWORD: postgres
    volumes:
      - postgres:/var/lib/postgresql
    ports:
      - 127.0.0.1:${POSTGRES_PORT:-5433}:5432 # a local PostgreSQL usually has 5432
    # Over TCP, because the socket accepts connections while the image initialises the volume.
    healthcheck: { <<: *probe, test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres] }

  # Creates the missing databases and roles, and exits.
  databases:
    image: postgres:18-alpine
    command: [sh, /databases/create.sh]
    environment:
      PGHOST: postgres
      PGUSER: postgres
      PGPASSWORD: postgres
      RELAYS: ${RELAY:-} ${SEPARATE_RELAY:-} # only with cdc may the roles for replication log in: see docs/cdc.md
      # One line for each service:
      DATABASE_URL_ORDER: postgres://order_service:order-secret@postgres/orders
      DATABASE_URL_PAYMENT: postgres://payment_service:payment-secret@postgres/payments
    volumes:
      - ./deploy/postgres:/databases:ro,z # with SELinux, a container can read only the mounts that have `z`
    depends_on:
      postgres: { condition: service_healthy }

  nats:
    image: nats:2.15-alpine
    restart: unless-stopped
    command: [sh, /etc/broker/start.sh]
    volumes:
      - nats:/data
      - ./deploy/nats:/etc/broker:ro,z
      # One user for each service:
      - ./order-service/deploy/nats.conf:/etc/users/order-service.conf:ro,z
      - ./payment-service/deploy/nats.conf:/etc/users/payment-service.conf:ro,z
    ports:
      - 127.0.0.1:${NATS_PORT:-4222}:4222
    # Docker passes its client's proxy on to every container, and BusyBox's wget ignores no_proxy. `-Y off` uses no proxy.
    healthcheck: { <<: *probe, test: [CMD, wget, -Y, "off", -q, -O-, "http://127.0.0.1:8222/healthz?js-enabled-only=true"] }

  order-service:
    <<: *program
    command: [order-service]
    environment: &order-environment
      <<: *settings
      DATABASE_URL: postgres://order_service:order-secret@postgres/orders
      REPLICATION_URL: postgres://order_service_reader:reader-secret@postgres/orders # for RELAY=cdc
      NATS_URL: nats://order-service:order-secret@nats
      GROUP_COMMIT: ${GROUP_COMMIT:-on}
    ports:
      - 127.0.0.1:${ORDER_PORT:-8080}:8080
      - 127.0.0.1:${ORDER_ADMIN_PORT:-9080}:9080
    healthcheck: { <<: *probe, test: [CMD, order-service, health] }

  order-relay:
    <<: *relay
    environment: { <<: *order-environment, RELAY: "${SEPARATE_RELAY:-embedded}", MAINTENANCE: "off" }

  order-ctl:
    <<: *outboxctl
    environment:
      <<: *operator
      DATABASE_URL: postgres://order_service:order-secret@postgres/orders
      PEER_DATABASE_URL: postgres://payment_service:payment-secret@postgres/payments

  payment-service:
    <<: *program
    command: [payment-service]
    environment: &payment-environment
      <<: *settings
      DATABASE_URL: postgres://payment_service:payment-secret@postgres/payments
      REPLICATION_URL: postgres://payment_service_reader:reader-secret@postgres/payments # for RELAY=cdc
      NATS_URL: nats://payment-service:payment-secret@nats
      PAYMENT_GATEWAY_URL: ${PAYMENT_GATEWAY_URL:-sandbox} # moves no money
      GATEWAY_API_KEY:
      GATEWAY_WEBHOOK_SECRET:
      GATEWAY_TIMEOUT:
      GATEWAY_PROCESSING_TIME:
      GATEWAY_CONCURRENCY:
      GATEWAY_RATE:
      PAYMENT_DEADLINE:
    ports:
      - 127.0.0.1:${PAYMENT_PORT:-8081}:8080
      - 127.0.0.1:${PAYMENT_ADMIN_PORT:-9081}:9080
    healthcheck: { <<: *probe, test: [CMD, payment-service, health] }

  payment-relay:
    <<: *relay
    environment: { <<: *payment-environment, RELAY: "${SEPARATE_RELAY:-embedded}", MAINTENANCE: "off" }

  payment-ctl:
    <<: *outboxctl
    environment:
      <<: *operator
      DATABASE_URL: postgres://payment_service:payment-secret@postgres/payments
      PEER_DATABASE_URL: postgres://order_service:order-secret@postgres/orders

  # Optional, about five orders a second: docker compose up -d --wait --no-deps --force-recreate traffic
  # A plain `docker compose down` removes the network but not this container, which can then only be recreated.
  # Without --no-deps, compose would also recreate an order-service that you have started with a setting such as RELAY=cdc.
  traffic:
    image: nats:2.15-alpine # for its shell and its wget, without another download
    profiles: [traffic]
    read_only: true
    cap_drop: [ALL]
    stop_signal: SIGKILL # as process 1, a shell ignores SIGTERM
    entrypoint: [sh, -c]
    command:
      - |
        while sleep 0.2; do
          customer=$$(cat /proc/sys/kernel/random/uuid)
          key=$$(cat /proc/sys/kernel/random/uuid)
          order='{"customer_id":"'$$customer'","total":{"amount":12500,"currency":"EUR"}}'
          timeout 5 wget -Y off -q -O /dev/null --header 'Content-Type: application/json' --post-data "$$order" \
            --header "Idempotency-Key: $$key" http://order-service:8080/orders
        done
    depends_on:
      order-service: { condition: service_healthy }

  # The web UI. It only reads.
  ui:
    <<: *program
    build: { context: ., args: { PROFILE: "${BUILD_PROFILE:-compose}" } } # BUILD_PROFILE=release optimises
    command: [outboxctl, serve]
    depends_on: [] # operators need it during an outage
    environment:
      <<: *operator
      UI_ADDR: 0.0.0.0:8000
      UI_ALLOW_ANONYMOUS: "true" # the port is published on loopback only
      UI_HINT: |
        curl 127.0.0.1:${ORDER_PORT:-8080}/orders -H 'content-type: application/json' -H 'idempotency-key: order-1' \
          -d '{"customer_id":"0197a5c0-0000-7000-8000-000000000009","total":{"amount":12500,"currency":"EUR"}}'
    ports:
      - 127.0.0.1:${UI_PORT:-8000}:8000
    healthcheck: { <<: *probe, test: [CMD, outboxctl, serve, --health-check] }

volumes:
  postgres:
  nats:
