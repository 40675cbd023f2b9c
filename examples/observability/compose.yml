# docker compose up --build
# Grafana: http://127.0.0.1:3000  Prometheus: http://127.0.0.1:9090  orders: http://127.0.0.1:3001 and :3002
name: tower-redis-lock

x-orders: &orders
  # No `image`: two services that build the same tag can fail with "already exists".
  build:
    context: ../..
    dockerfile: examples/observability/Dockerfile
  environment: &orders-environment
    LISTEN: 0.0.0.0:8080
    REDIS_URL: redis://redis:6379
    LOCK_TTL: 10s
    LOCK_MAX_WAIT: 1s
    LOCK_INSPECT: "true"
  depends_on:
    redis: {condition: service_healthy}
  # orders needs up to 21 s to drain. By default, Docker kills it after 10 s, and its locks stay.
  stop_grace_period: 30s
  restart: unless-stopped

services:
  redis:
    image: redis:8.12-alpine
    command: [redis-server, --save, "", --appendonly, "no", --maxmemory-policy, noeviction]
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 2s
      timeout: 1s
      retries: 15

  orders-1:
    <<: *orders
    environment: {<<: *orders-environment, INSTANCE: orders-1}
    ports: ["127.0.0.1:3001:8080"]

  orders-2:
    <<: *orders
    environment: {<<: *orders-environment, INSTANCE: orders-2}
    ports: ["127.0.0.1:3002:8080"]

  load:
    image: alpine:3.25
    command: [sh, /load.sh, orders-1:8080, orders-2:8080]
    volumes: ["./load.sh:/load.sh:ro"]
    depends_on: [orders-1, orders-2]
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.17.0
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=4d
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../dashboards/tower-lock.rules.yml:/etc/prometheus/rules/tower-lock.rules.yml:ro
      - ../../dashboards/tower-lock.alerts.yml:/etc/prometheus/rules/tower-lock.alerts.yml:ro
      - prometheus-data:/prometheus

  grafana:
    image: grafana/grafana:13.4.1
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/tower-lock/tower-lock-overview.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ../../dashboards/tower-lock-overview.json:/var/lib/grafana/dashboards/tower-lock/tower-lock-overview.json:ro
      - ../../dashboards/tower-lock-detail.json:/var/lib/grafana/dashboards/tower-lock/tower-lock-detail.json:ro
    depends_on: [prometheus]

volumes:
  prometheus-data:
