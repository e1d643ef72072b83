# Checks that are too slow for every push, or whose result changes without one.
name: daily
on:
  schedule:
    - cron: "23 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  netlab:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
      - run: sudo -E env "PATH=$PATH" "HOME=$HOME" ./tools/netlab

  valgrind:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
      - run: ./tools/nginx-module valgrind
      - run: ./tools/envoy-valgrind

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
      - run: cargo install --locked cargo-deny
      - run: cargo deny check --hide-inclusion-graph

  newest-dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Cargo cannot fetch a git dependency from a shallow clone
      - uses: dtolnay/rust-toolchain@stable
      - run: ./tools/check-embedding

  fuzz:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@nightly
      - run: cargo install --locked cargo-fuzz
      - run: for target in $(cargo fuzz list); do cargo fuzz run "$target" -- -max_total_time=600; done
      - if: failure()
        uses: actions/upload-artifact@v4
        with: {name: fuzz-findings, path: fuzz/artifacts}
