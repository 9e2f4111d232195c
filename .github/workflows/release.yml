name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  release:
    needs: ci
    # An x86-64 machine, which cross-compiles the files for ARM64.
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # Unlike Ubuntu, Debian serves the packages of both architectures from one archive.
    container:
      image: rust:1.95.0-bookworm
      options: --init --privileged
    env:
      # Overlay storage cannot be placed on the container's own overlay file system.
      STORAGE_DRIVER: vfs
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the tools for both architectures
        run: |
          rustup target add aarch64-unknown-linux-gnu
          micromamba create --yes -p ~/.cache/weida/glibc-2.28 -c conda-forge \
            sysroot_linux-64=2.28 sysroot_linux-aarch64=2.28
          dpkg --add-architecture arm64
          apt-get update
          apt-get install -y --no-install-recommends libc6 libc6:arm64 libgcc-s1 libgcc-s1:arm64 \
            ca-certificates gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user buildah gh
      - run: docker/release "$GITHUB_REF_NAME"
      # A maintainer adds the notes from CHANGELOG.md and publishes the draft.
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "" target/dist-release/*
        env:
          GH_TOKEN: ${{ github.token }}
