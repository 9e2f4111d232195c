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
    runs-on: ubuntu-latest
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - run: docker/release "$GITHUB_REF_NAME"
      # A maintainer adds the notes from CHANGELOG.md and publishes the draft.
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "" target/dist-release/*
        env:
          GH_TOKEN: ${{ github.token }}
