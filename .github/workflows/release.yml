# A tag vVERSION builds every release artefact, and attaches them to a draft release with checksums.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container: debian:bookworm # the oldest supported C library
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends build-essential
          ca-certificates curl git python3 xz-utils
      - uses: actions/checkout@v7
      # The checkout belongs to the runner's user, so git would not tell the build its commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: dtolnay/rust-toolchain@stable
      - uses: ./.github/zig
      - run: ./tools/deb check && ./tools/envoy-module
      # The matrix skips unreachable rows; a release must not.
      - run: ./tools/verify-sources && ./tools/matrix fetch debian-12 debian-13
      - run: ./tools/matrix && ./tools/matrix install-check
      - run: |
          rustup target add "$(uname -m)-unknown-linux-musl"
          ./tools/matrix --target "$(uname -m)-unknown-linux-musl"
      - run: mkdir dist && cp target/deb/*.deb target/deb/*.tar.gz target/nginx-matrix/*.deb
          target/nginx-matrix/*.tar.gz target/envoy/*.tar.gz dist
      - uses: actions/upload-artifact@v7
        with: {name: "packages-${{ matrix.runner }}", path: dist}

  ubuntu-and-images:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/setup
      - uses: bazel-contrib/setup-bazel@0.19.0
      # Without its source, the nginx image would get an older server.
      - run: ./tools/verify-sources
      - run: ./tools/matrix ubuntu-24.04
      - run: bazel test --config=release //images/...
      - run: |
          mkdir dist && cp target/nginx-matrix/*.{deb,tar.gz} dist
          version="${GITHUB_REF_NAME#v}"
          for image in gabiond nginx envoy-module; do
            python3 images/oci.py archive "bazel-bin/images/$image" \
              "localhost/gabion/$image:$version" "dist/image-$image-$version-$(uname -m).tar"
          done
      - uses: actions/upload-artifact@v7
        with: {name: "images-${{ matrix.runner }}", path: dist}

  manual:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/setup
      - run: ./tools/manual
      - run: |
          name="gabion-manual-${GITHUB_REF_NAME#v}"
          mkdir dist && tar -czf "dist/$name.tar.gz" --transform "s/^site/$name/" -C target/manual site
      - uses: actions/upload-artifact@v7
        with: {name: manual, path: dist}

  release:
    needs: [packages, ubuntu-and-images, manual]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with: {path: dist, merge-multiple: true}
      - run: helm package deploy/helm/gabion --destination dist && cp tools/install-module dist
      - run: (cd dist && sha256sum -- *) >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --generate-notes SHA256SUMS dist/*
        env:
          GH_TOKEN: ${{ github.token }}
