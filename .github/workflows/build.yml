# What needs the internet or Docker, and so is not in .ci/run.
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
          fetch-depth: 0 # tools/upgrade-test builds the earlier releases
      - uses: ./.github/setup
      - run: ./tools/test
      - run: ./tools/upgrade-test

  bazel:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
      - uses: bazel-contrib/setup-bazel@0.14.0
        with:
          bazelisk-cache: true
          disk-cache: ${{ github.workflow }}
          repository-cache: true
      - run: bazel test //...
      - run: bazel build --config=rustfmt //...
      - run: bazel test --config=release //images/...

  kubernetes:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
      - run: ./deploy/check
      - run: ./k8s-tests/kind/run --provider kind

  dockerfile:
    strategy:
      matrix:
        target: [gabiond, nginx, envoy-module]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: docker build --target ${{ matrix.target }} .

  official-images:
    strategy:
      matrix:
        base: ["nginx:stable", "nginx:alpine", "openresty/openresty:bookworm"]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: docker build -f images/module.Dockerfile --build-arg BASE=${{ matrix.base }} .

  # Debian's rows and cross-compilation need a Debian host.
  matrix:
    runs-on: ubuntu-24.04
    container: debian:bookworm
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl git
          build-essential python3 qemu-user-static xz-utils
      - uses: dtolnay/rust-toolchain@stable
        with: {targets: "x86_64-unknown-linux-musl,aarch64-unknown-linux-gnu"}
      - uses: mlugg/setup-zig@v2
        with: {version: 0.15.2}
      - uses: actions/checkout@v4
      # The checkout belongs to the runner's user, so git would not tell the build its commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ./tools/verify-sources
      - run: ./tools/matrix
      - run: ./tools/matrix nginx-1.28.3 --target x86_64-unknown-linux-musl
      - run: ./tools/matrix nginx-1.28.3 --target aarch64-unknown-linux-gnu

  nix:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: DeterminateSystems/nix-installer-action@v16
      - run: nix flake check --all-systems --no-build
      - run: nix build .#gabiond .#envoy-module
      - run: nix develop --command cargo check --workspace --locked
      - run: nix develop .#nginx-1_28 --command ./tools/nginx-module build
      - run: nix develop .#openresty --command ./tools/nginx-module test lua
      - run: nix develop --command bazel build //nginx-matrix:tarball_nginx-1.28.3 //images:gabiond
