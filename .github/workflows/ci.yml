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
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The second test tier installs Debian packages and runs containers of its own.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
      # Podman's overlay storage cannot be placed on the container's own overlay file system.
      volumes: [/tmp]
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run
      # This needs the advisory database on the internet, which `.ci/run` does not require.
      - run: compat-tests/tool cargo-deny check advisories
