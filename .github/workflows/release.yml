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
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - name: Install the tools for ARM64
        run: |
          rustup target add aarch64-unknown-linux-gnu
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends \
            gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
      - run: docker/release "$GITHUB_REF_NAME"
      # A maintainer adds the notes from CHANGELOG.md and publishes the draft.
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "" target/dist-release/*
        env:
          GH_TOKEN: ${{ github.token }}
