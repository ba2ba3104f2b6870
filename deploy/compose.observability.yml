# Optional: the dashboard on http://localhost:3000, alerts on :9090, traces on :16686.
#
# OTEL_EXPORTER_OTLP_ENDPOINT=http://jaeger:4318 docker compose --profile observability up --build -d --wait
# docker compose --profile observability down -v
#
# If a port is taken, choose another with its variable below, such as GRAFANA_PORT. Prometheus and Grafana do not run as
# root, so after a clone with a umask such as 077, they stop with "permission denied" until you run: chmod -R a+rX deploy

services:
  prometheus:
    image: prom/prometheus:v3.13.7
    profiles: [observability]
    restart: unless-stopped
    volumes:
      - ./prometheus:/etc/prometheus:ro,z
      - prometheus:/prometheus
    ports:
      - 127.0.0.1:${PROMETHEUS_PORT:-9090}:9090

  grafana:
    image: grafana/grafana:12.4.18
    profiles: [observability]
    restart: unless-stopped
    environment:
      # Everyone who can reach the port may read. Changes need admin's password.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_ADMIN_PASSWORD: admin-secret
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/dashboard.json
      # A proxy of your Docker client cannot reach the data sources.
      HTTP_PROXY: ""
      http_proxy: ""
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro,z
      - ./grafana/dashboard.json:/var/lib/grafana/dashboards/dashboard.json:ro,z
    ports:
      - 127.0.0.1:${GRAFANA_PORT:-3000}:3000

  jaeger:
    image: jaegertracing/jaeger:2.20.0 # before you update, check that Grafana still shows traces: later versions drop routes of the API
    profiles: [observability]
    restart: unless-stopped
    ports:
      - 127.0.0.1:${JAEGER_PORT:-16686}:16686

volumes:
  prometheus:
