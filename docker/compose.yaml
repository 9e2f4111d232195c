# The gateway beside brokers that are there already.
#
#   docker compose -f docker/compose.yaml --profile demo up       one message crosses every protocol; the page shows it: http://127.0.0.1:7480
#   docker compose -f docker/compose.yaml --profile monitoring up  with Prometheus (9090) and Grafana (3000)
#
# The page asks for the token in docker/secrets/admin_token. Everything listens on this machine only; before that changes, write
# secrets of your own into docker/secrets. Is one of the ports taken? `MOSQUITTO_PORT=1885 docker compose ...`, and so on.
name: weida

services:
  gateway:
    image: weida-gateway:local
    pull_policy: never                             # no registry has it: it is built here when it is missing, and with `up --build`
    build:
      context: ..
      dockerfile: docker/Dockerfile
    # Needs nothing of the brokers: it may start first, and goes on trying.
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Longer than `gateway.drain_timeout`: what is under way is finished.
    stop_grace_period: 15s
    ports:
      - "127.0.0.1:${WEIDA_PORT:-7443}:7443/udp"   # weida peers
      - "127.0.0.1:${GATEWAY_MQTT_PORT:-1884}:1883" # MQTT clients of the gateway itself
      - "127.0.0.1:${FEED_PORT:-5555}:5555"        # ZeroMQ subscribers
      - "127.0.0.1:${ADMIN_PORT:-7480}:7480"       # the page, health, metrics
    volumes:
      - ./gateway.toml:/etc/weida-gateway/gateway.toml:ro
      - gateway-data:/var/lib/weida-gateway
    secrets: [admin_token, mosquitto_password, rabbitmq_password]
    # QUIC likes larger UDP buffers than most hosts allow: `sysctl net.core.rmem_max=7500000 net.core.wmem_max=7500000` on the host.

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
    attach: false                                  # its start is 400 lines long; `docker compose logs rabbitmq` has them
    hostname: rabbitmq                             # its data belongs to this name
    ports:
      - "127.0.0.1:${RABBITMQ_PORT:-5672}:5672"
      - "127.0.0.1:${RABBITMQ_PAGE_PORT:-15672}:15672" # its own page; login: secrets/rabbitmq.conf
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

  # A sensor at the old MQTT broker. The gateway carries each of its messages to RabbitMQ, to NATS, to ZeroMQ subscribers and to MQTT clients
  # of its own. A second gateway listens at all four, and the reader shows what it hears: four lines for each message.
  demo-sensor:
    profiles: [demo]
    image: docker.io/library/eclipse-mosquitto:2
    restart: unless-stopped
    command: mosquitto_pub -h mosquitto -t plant/7/temp -m 21.5 -q 1 --repeat 1000000000 --repeat-delay 1

  demo-gateway:
    profiles: [demo]
    image: weida-gateway:local
    pull_policy: never                             # `gateway` builds it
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
