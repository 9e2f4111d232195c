# Three independent gateways behind HAProxy, with readings and commands in JetStream.
# See docs/operations/scaling.md.
#
#   docker compose -f docker/compose.fleet.yaml up
#
# All ports are published on loopback. Clients need no login: add one before you expose the ports.
name: weida-fleet

# Each gateway has its own volume, and the fixed address that fleet/haproxy.cfg names.
x-gateway: &gateway
  image: weida-gateway:local
  pull_policy: never                               # built locally; rebuild with `up --build`
  depends_on:
    streams:
      condition: service_completed_successfully
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s

services:
  haproxy:
    image: docker.io/library/haproxy:lts
    restart: unless-stopped
    ports:
      - "127.0.0.1:${GATEWAY_MQTT_PORT:-1883}:1883" # devices
    volumes:
      - ./fleet/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro
    networks:
      default:
        ipv4_address: 10.203.84.200                # `proxy_protocol` in fleet/jetstream.toml

  gateway-1:
    <<: *gateway
    build:
      context: ..
      dockerfile: docker/Dockerfile
    volumes:
      - ./fleet/jetstream.toml:/etc/weida-gateway/gateway.toml:ro
      - gateway-1-data:/var/lib/weida-gateway
    networks:
      default:
        ipv4_address: 10.203.84.101

  gateway-2:
    <<: *gateway
    volumes:
      - ./fleet/jetstream.toml:/etc/weida-gateway/gateway.toml:ro
      - gateway-2-data:/var/lib/weida-gateway
    networks:
      default:
        ipv4_address: 10.203.84.102

  gateway-3:
    <<: *gateway
    volumes:
      - ./fleet/jetstream.toml:/etc/weida-gateway/gateway.toml:ro
      - gateway-3-data:/var/lib/weida-gateway
    networks:
      default:
        ipv4_address: 10.203.84.103

  nats:
    image: docker.io/library/nats:2.15
    restart: unless-stopped
    command: [--jetstream, --store_dir, /data]
    ports:
      - "127.0.0.1:${NATS_PORT:-4222}:4222"        # applications
    volumes:
      - nats-data:/data

  # Creates the missing streams, and exits.
  streams:
    image: docker.io/natsio/nats-box:latest
    depends_on: [nats]
    environment:
      NATS_URL: nats://nats:4222
    entrypoint: [sh, -ec]
    command:
      - |
        timeout 60 sh -c 'until nats stream ls; do sleep 1; done'
        nats stream info READINGS ||
          nats stream add READINGS --subjects 'readings.>' --storage file --max-age 7d --defaults
        nats stream info COMMANDS ||
          nats stream add COMMANDS --subjects 'commands.>' --storage file --max-age 7d --defaults

networks:
  default:
    ipam:
      config:
        - subnet: 10.203.84.0/24

volumes:
  gateway-1-data:
  gateway-2-data:
  gateway-3-data:
  nats-data:
