# The gateway with Mosquitto, RabbitMQ and NATS.
#
#   docker compose -f docker/compose.yaml --profile demo up         # adds a sensor and a reader
#   docker compose -f docker/compose.yaml --profile monitoring up   # adds Prometheus and Grafana
#
# The dashboard is at http://127.0.0.1:7480, and its token is in docker/secrets/admin_token.
# All ports are published on loopback. Replace the secrets in docker/secrets before you expose them.
# If a port is taken, set its variable: `MOSQUITTO_PORT=1885 docker compose ...`.
name: weida

services:
  gateway:
    image: weida-gateway:local
    pull_policy: never                             # built locally; rebuild with `up --build`
    build:
      context: ..
      dockerfile: docker/Dockerfile
    # No depends_on: the gateway retries until the brokers are up.
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Longer than `gateway.drain_timeout`, so that in-flight messages can finish.
    stop_grace_period: 15s
    ports:
      - "127.0.0.1:${WEIDA_PORT:-7443}:7443/udp"   # weida peers
      - "127.0.0.1:${WEIDA_PORT:-7443}:7443"       # sites whose network blocks UDP
      - "127.0.0.1:${GATEWAY_MQTT_PORT:-1884}:1883" # MQTT clients
      - "127.0.0.1:${FEED_PORT:-5555}:5555"        # ZeroMQ subscribers
      - "127.0.0.1:${ADMIN_PORT:-7480}:7480"       # dashboard, health checks, metrics
    volumes:
      - ./gateway.toml:/etc/weida-gateway/gateway.toml:ro
      - gateway-data:/var/lib/weida-gateway
    secrets: [admin_token, mosquitto_password, rabbitmq_password]
    # For high weida throughput, raise the UDP buffer limits on the host: see
    # docs/operations/sizing.md.

  mosquitto:
    image: docker.io/library/eclipse-mosquitto:2
    restart: unless-stopped
    ports:
      - "127.0.0.1:${MOSQUITTO_PORT:-1883}:1883"
    volumes:
      - ./mosquitto.conf:/mosquitto/config/mosquitto.conf:ro
    secrets: [mosquitto_users]

  rabbitmq:
    image: docker.io/library/rabbitmq:4-management
    restart: unless-stopped
    attach: false                                  # verbose; see `docker compose logs rabbitmq`
    hostname: rabbitmq                             # RabbitMQ stores its data under the host name
    ports:
      - "127.0.0.1:${RABBITMQ_PORT:-5672}:5672"
      - "127.0.0.1:${RABBITMQ_PAGE_PORT:-15672}:15672" # management UI; login in secrets/rabbitmq.conf
    volumes:
      - ./secrets/rabbitmq.conf:/etc/rabbitmq/conf.d/20-login.conf:ro
      - rabbitmq-data:/var/lib/rabbitmq

  nats:
    image: docker.io/library/nats:2
    restart: unless-stopped
    command: ["--jetstream", "--store_dir", "/data"]
    ports:
      - "127.0.0.1:${NATS_PORT:-4222}:4222"
    volumes:
      - nats-data:/data

  # The sensor publishes to Mosquitto. The gateway forwards each message to RabbitMQ, NATS, ZeroMQ
  # and its own MQTT listener. demo-gateway reads all four, and demo-reader prints each copy.
  demo-sensor:
    profiles: [demo]
    image: docker.io/library/eclipse-mosquitto:2
    restart: unless-stopped
    command: mosquitto_pub -h mosquitto -t plant/7/temp -m 21.5 -q 1 --repeat 1000000000 --repeat-delay 1

  demo-gateway:
    profiles: [demo]
    image: weida-gateway:local
    pull_policy: never                             # built by the `gateway` service
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    volumes:
      - ./demo.toml:/etc/weida-gateway/gateway.toml:ro
    secrets: [rabbitmq_password]

  demo-reader:
    profiles: [demo]
    image: docker.io/library/eclipse-mosquitto:2
    restart: unless-stopped
    command: mosquitto_sub -h demo-gateway -t '#' -q 1 -v

  prometheus:
    profiles: [monitoring]
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    ports:
      - "127.0.0.1:9090:9090"
    volumes:
      - ./prometheus:/etc/prometheus:ro

  grafana:
    profiles: [monitoring]
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_USERS_DEFAULT_THEME: system
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/weida-gateway.json
    ports:
      - "127.0.0.1:3000:3000"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards:ro

volumes:
  gateway-data:
  rabbitmq-data:
  nats-data:

secrets:
  admin_token:
    file: ./secrets/admin_token
  mosquitto_password:
    file: ./secrets/mosquitto_password
  mosquitto_users:
    file: ./secrets/mosquitto_users
  rabbitmq_password:
    file: ./secrets/rabbitmq_password
