name: Changes
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
concurrency:
  group: changes-${{ github.ref }}
  cancel-in-progress: true
jobs:
  test:
    uses: ./.github/workflows/test.yml

  platforms:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.100
      - run: cargo build --locked --package krita
      - run: target/debug/kritad demo --temporary --nodes 3 -- target/debug/kritaclient put hello world

  lint:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: lint
          create-args: actionlint cargo-deny
      - run: actionlint && cargo deny --workspace check licenses sources
        shell: bash -el {0}

  book:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: taiki-e/install-action@v2
        with:
          tool: mdbook@0.5
      - run: rustup default 1.100
      - run: cargo xtask book
      - uses: actions/upload-artifact@v4
        with:
          name: book
          path: target/book
