# An active gateway and a standby on three NATS servers, behind HAProxy.
# See docs/operations/cluster.md.
#
#   docker compose -f docker/compose.cluster.yaml up
#
# The dashboard is at http://127.0.0.1:7480, and its token is in docker/secrets/admin_token.
# All ports are published on loopback. Clients need no login: add one before you expose the ports.
name: weida-cluster

x-gateway: &gateway
  image: weida-gateway:local
  pull_policy: never                               # built locally; rebuild with `up --build`
  # No depends_on: the gateways retry until JetStream is available.
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s
  volumes:
    - ./cluster/gateway.toml:/etc/weida-gateway/gateway.toml:ro
    # Holds the key, which the first gateway creates, and a separate folder for each gateway.
    - gateway-data:/var/lib/weida-gateway
  secrets: [admin_token]

x-nats: &nats
  image: docker.io/library/nats:2.15
  restart: unless-stopped

services:
  haproxy:
    image: docker.io/library/haproxy:lts
    restart: unless-stopped
    ports:
      - "127.0.0.1:${GATEWAY_MQTT_PORT:-1883}:1883" # MQTT clients
      - "127.0.0.1:${GATEWAY_HTTP_PORT:-8080}:8080" # HTTP clients
      - "127.0.0.1:${ADMIN_PORT:-7480}:7480"       # dashboard and admin API
    volumes:
      - ./cluster/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro
    networks:
      default:
        ipv4_address: 10.203.83.200                # `proxy_protocol` in cluster/gateway.toml

  gateway-1:
    <<: *gateway
    build:
      context: ..
      dockerfile: docker/Dockerfile
    hostname: gateway-1
    environment:
      WEIDA_GATEWAY__GATEWAY__DATA_DIR: /var/lib/weida-gateway/1

  gateway-2:
    <<: *gateway
    hostname: gateway-2
    environment:
      WEIDA_GATEWAY__GATEWAY__DATA_DIR: /var/lib/weida-gateway/2

  nats-1:
    <<: *nats
    command: [--config, /etc/nats.conf, --name, nats-1]
    volumes: ["./cluster/nats.conf:/etc/nats.conf:ro", "nats-1-data:/data"]

  nats-2:
    <<: *nats
    command: [--config, /etc/nats.conf, --name, nats-2]
    volumes: ["./cluster/nats.conf:/etc/nats.conf:ro", "nats-2-data:/data"]

  nats-3:
    <<: *nats
    command: [--config, /etc/nats.conf, --name, nats-3]
    volumes: ["./cluster/nats.conf:/etc/nats.conf:ro", "nats-3-data:/data"]

networks:
  default:
    ipam:
      config:
        - subnet: 10.203.83.0/24

volumes:
  gateway-data:
  nats-1-data:
  nats-2-data:
  nats-3-data:

secrets:
  admin_token:
    file: ./secrets/admin_token
