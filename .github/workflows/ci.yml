name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    name: ${{ matrix.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: lints
            steps: format licences lints docs libraries
          - name: first tier
            steps: first-tier
          - name: timers and floods
            steps: second-tier alone floods seeds models
          - name: brokers
            steps: second-tier mqtt nats amqp rabbitmq4 zmq http postgres faults paths
          - name: Java brokers
            steps: second-tier java kafka workers benchmarks
          - name: packages
            steps: second-tier dashboard packaging ownership tools kubernetes
          # These groups create network namespaces, and run containers of their own.
          - name: scenarios
            steps: second-tier scenarios cluster drills
            options: --privileged
          - name: containers
            steps: second-tier containers stack
            options: --privileged
          - name: Helm
            steps: second-tier helm
            options: --privileged --cgroupns=host
    container:
      image: rust:1.95.0-bookworm
      options: --init ${{ matrix.options }}
      # Podman's overlay storage cannot be placed on the container's own overlay file system.
      volumes: [/tmp]
    env:
      CARGO_TARGET_DIR: target
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.name }}
      - uses: actions/cache@v4
        with:
          path: ~/.cache/weida
          key: peers-${{ matrix.name }}-${{ hashFiles('compat-tests/groups.sh', 'compat-tests/python-requirements.txt', 'compat-tests/clients/package-lock.json') }}
      # cargo-deny is among the prerequisites of every group.
      - if: matrix.name == 'lints'
        run: compat-tests/install --yes zmq
      - run: .ci/run ${{ matrix.steps }}
      # This needs the advisory database on the internet, which `.ci/run` does not require.
      - if: matrix.name == 'lints'
        run: compat-tests/tool cargo-deny check advisories

  macos:
    name: macOS
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --workspace --locked --no-run
      - run: target/debug/weida-gateway --version
      # Some tests read /proc or use other features of Linux.
      - run: cargo test --workspace --locked --no-fail-fast
        continue-on-error: true
