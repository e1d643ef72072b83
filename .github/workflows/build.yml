# For forks: what needs the network at large, and so is not in .ci/run. The versions exercised here are
# the left column of docs/dev/building.md.
name: build
on:
  push:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tools/upgrade-test builds the previous release
      - run: rustup show
      - run: sudo ./tools/test --install
      - run: ./tools/test
      - run: ./tools/upgrade-test

  bazel:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends strace libclang-dev
          libpcre2-dev zlib1g-dev libssl-dev libcrypt-dev patchelf wrk skopeo
      - uses: bazel-contrib/setup-bazel@0.14.0
        with:
          bazelisk-cache: true
          disk-cache: ${{ github.workflow }}
          repository-cache: true
      - run: echo 'USE_BAZEL_VERSION=7.x' >> "$GITHUB_ENV"
      - run: bazel test //...
      - run: bazel build --config=rustfmt //...
      - run: bazel test --config=release //images/...

  # Every row, those that are left out of `/...` too: upstream's own sources, and OpenResty. Debian 12
  # is what the tool unpacks other distributions beside.
  matrix:
    runs-on: ubuntu-24.04
    container: debian:bookworm
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl git gcc
          libc6-dev
      - uses: dtolnay/rust-toolchain@stable
      - uses: actions/checkout@v4
      - run: ./tools/test --install
      - run: ./tools/verify-sources
      - run: ./tools/matrix --all

  nix:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: DeterminateSystems/nix-installer-action@v16
      - run: nix flake check --all-systems --no-build
      - run: nix build .#gabiond
      - run: nix develop --command cargo check --workspace --locked
      - run: nix develop .#nginx-1_28 --command ./tools/nginx-module build
