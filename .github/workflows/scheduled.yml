# Checks whose result can change without a commit.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      # cargo-deny is among the prerequisites of every group.
      - run: compat-tests/install --yes zmq
      - run: compat-tests/tool cargo-deny check advisories

  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install nightly --profile minimal
      - run: compat-tests/long fuzz
        env:
          WEIDA_FUZZ_SECONDS: 300
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: crashing-inputs
          path: compat-tests/fuzz/artifacts
