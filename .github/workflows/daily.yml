# Every suite, and the checks whose result changes without a commit.
name: daily
on:
  schedule:
    - cron: "23 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suites:
    uses: ./.github/workflows/suites.yml
    with:
      selection: --all
      fuzz-seconds: 600

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/setup
      - run: cargo install --locked cargo-deny
      - run: cargo deny check --hide-inclusion-graph advisories

  # These need upstream's sources and rustup's other targets.
  cross-compilation:
    runs-on: ubuntu-24.04
    container: python:3.15-slim-bookworm
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl git
          build-essential qemu-user-static xz-utils
      - uses: dtolnay/rust-toolchain@stable
        with: {targets: "x86_64-unknown-linux-musl,aarch64-unknown-linux-gnu"}
      - uses: actions/checkout@v7
      # The checkout belongs to the runner's user, so git would not tell the build its commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: ./.github/zig
      - run: ./tools/verify-sources
      - run: ./tools/matrix nginx-1.28.3 --target x86_64-unknown-linux-musl
      - run: ./tools/matrix nginx-1.28.3 --target aarch64-unknown-linux-gnu
