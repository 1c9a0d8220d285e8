# Runs `cargo xtask test` for the other workflows. `.ci/run` installs most tools of the tests, including Go and Java.
name: Test
on:
  workflow_call:
    inputs:
      arguments:
        description: The arguments of `cargo xtask test`
        type: string
        default: ""
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # The tests use io_uring, namespaces and mounts, and their files must not be on an overlay.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests build the last release.
          fetch-depth: 0
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install --yes iproute2 jq python3-pip python3-venv
      - run: .ci/run ${{ inputs.arguments }}
