# The gateway alone: one static binary and the public certificate authorities. No shell, no package manager.
#
#   docker build -f docker/Dockerfile -t weida-gateway:local .
#
# `docker/build` makes the same image from a binary that cargo has built outside.
FROM docker.io/library/rust:1.95.0-slim-bookworm AS binary
# The toolchain of the image as it is: rust-toolchain.toml asks for lints too, which would have to be fetched.
ENV RUSTUP_TOOLCHAIN=1.95.0
WORKDIR /source
COPY . .
# With an explicit --target the static C runtime is used for the binary and not for procedural macros.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    target="$(uname -m)-unknown-linux-gnu" \
    && RUSTFLAGS="-C target-feature=+crt-static" cargo build --locked -p weida-gateway --profile dist --target "$target" \
    && docker/stage "target/$target/dist/weida-gateway" /image

# ---- the image; docker/build begins here -------------------------------------------------------------------------
FROM scratch
ARG VERSION=0.2.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="weida-gateway" \
      org.opencontainers.image.description="Joins MQTT, AMQP, NATS and ZeroMQ to weida, beside the brokers that are there" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
# With it come /var/lib/weida-gateway, where any user may write, and /etc/weida-gateway, where the configuration is mounted.
COPY --from=binary /image/ /
VOLUME /var/lib/weida-gateway
# `init` writes here, for a container of the image that the variable names.
WORKDIR /etc/weida-gateway
ARG IMAGE=weida-gateway:local
ENV WEIDA_GATEWAY_IMAGE="$IMAGE"
USER 65532:65532
ENV PATH=/ SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
STOPSIGNAL SIGTERM
EXPOSE 7443/udp 1883 8883 5671 5672 5555 7480
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 CMD ["/weida-gateway", "status", "--ready"]
ENTRYPOINT ["/weida-gateway"]
CMD ["run"]
