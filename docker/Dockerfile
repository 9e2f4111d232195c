# The gateway image: the program, Debian's C library and the public CA certificates, without a shell.
#
#   docker build -f docker/Dockerfile -t weida-gateway:local .
#
# The build needs 4 GiB of memory. `docker/build` builds the same image from a binary compiled on
# the host.
FROM docker.io/library/rust:1.95.0-slim-bookworm AS binary
# Overrides rust-toolchain.toml, which would make rustup download clippy and rustfmt.
ENV RUSTUP_TOOLCHAIN=1.95.0
# The image gets its files from these packages, so they must have Debian's latest updates.
RUN apt-get update && apt-get install -y --no-install-recommends libc6 libgcc-s1 ca-certificates
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked -p weida-gateway --bin weida-gateway --profile dist \
    && docker/stage target/dist/weida-gateway /image

# ---- the image; docker/build begins here -------------------------------------------------------------------------
FROM scratch
ARG VERSION=0.4.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="weida-gateway" \
      org.opencontainers.image.description="Routes messages between MQTT, AMQP, NATS, Kafka, ZeroMQ, HTTP and weida" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
# Includes /var/lib/weida-gateway (writable by any user) and /etc/weida-gateway (configuration).
COPY --from=binary /image/ /
VOLUME /var/lib/weida-gateway
# `run`, `bridge` and `quickstart` keep their state here by default.
ENV STATE_DIRECTORY=/var/lib/weida-gateway
# `init` writes the configuration here and names WEIDA_GATEWAY_IMAGE in the commands it prints.
WORKDIR /etc/weida-gateway
ARG IMAGE=weida-gateway:local
ENV WEIDA_GATEWAY_IMAGE="$IMAGE"
USER 65532:65532
ENV PATH=/ SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
STOPSIGNAL SIGTERM
EXPOSE 7443/udp 7443 1883 8883 5671 5672 5555 7480
HEALTHCHECK --interval=10s --timeout=3s --start-period=60s --retries=3 CMD ["/weida-gateway", "status", "--available"]
ENTRYPOINT ["/weida-gateway"]
CMD ["run"]
