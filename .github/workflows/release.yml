# A tag vVERSION builds everything with tools/release, attaches it to a draft release, and uploads
# it to each registry whose secret is set. docs/dev/releasing.md lists the secrets.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  debian:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container: python:3.15-slim-bookworm # the oldest supported C library
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends build-essential
          ca-certificates curl git xz-utils
      - uses: actions/checkout@v7
      # The checkout belongs to the runner's user, so git would not tell the build its commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: dtolnay/rust-toolchain@stable
      - uses: ./.github/languages
      - uses: ./.github/zig
      - run: ./tools/release gabiond clients envoy nginx nginx-upstream nginx-musl images
      - uses: actions/upload-artifact@v7
        with: {name: "debian-${{ matrix.runner }}", path: target/release-parts}

  ubuntu:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, parts: chart manual nginx}
          - {runner: ubuntu-24.04-arm, parts: nginx}
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/setup
      - run: ./tools/release ${{ matrix.parts }}
      - uses: actions/upload-artifact@v7
        with: {name: "ubuntu-${{ matrix.runner }}", path: target/release-parts}

  publish:
    needs: [debian, ubuntu]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    # `if` cannot read `secrets`. These flags tell it which are set, and keep each in its own step.
    env:
      HAS_PYPI: ${{ secrets.PYPI_TOKEN != '' }}
      HAS_NPM: ${{ secrets.NPM_TOKEN != '' }}
      HAS_IMAGES: ${{ secrets.IMAGES_TOKEN != '' }}
      HAS_CHART: ${{ secrets.CHART_TOKEN != '' }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/languages
      - uses: actions/download-artifact@v8
        with: {path: target/release-parts, merge-multiple: true}
      - run: ./tools/release checksums

      # GitHub provides this step's token. The draft may exist, if the job is being run again.
      - name: GitHub release
        id: draft
        run: |
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --draft --generate-notes
          gh release upload "$GITHUB_REF_NAME" --clobber target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}

      # One registry's failure does not keep the release from the others.
      - name: PyPI
        if: ${{ !cancelled() && steps.draft.outcome == 'success' && env.HAS_PYPI == 'true' }}
        run: |
          python3 -m venv "$RUNNER_TEMP/twine"
          "$RUNNER_TEMP/twine/bin/pip" install --quiet twine==7.0.0
          PATH="$RUNNER_TEMP/twine/bin:$PATH" ./tools/ship/publish target/dist pypi
        env:
          TWINE_USERNAME: __token__
          TWINE_PASSWORD: ${{ secrets.PYPI_TOKEN }}

      - name: npm
        if: ${{ !cancelled() && steps.draft.outcome == 'success' && env.HAS_NPM == 'true' }}
        run: |
          registry="$(npm config get registry)"
          npm config set "${registry#*:}:_authToken" "\${NPM_TOKEN}"
          ./tools/ship/publish target/dist npm
        env:
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}

      - name: Images
        if: ${{ !cancelled() && steps.draft.outcome == 'success' && env.HAS_IMAGES == 'true' }}
        run: |
          : "${REGISTRY:?set the variable IMAGES_REGISTRY}" "${ACCOUNT:?set the variable IMAGES_USER}"
          skopeo login --username "$ACCOUNT" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          ./tools/ship/publish target/dist images "$REGISTRY"
        env:
          REGISTRY: ${{ vars.IMAGES_REGISTRY }}
          ACCOUNT: ${{ vars.IMAGES_USER }}
          TOKEN: ${{ secrets.IMAGES_TOKEN }}

      - name: Chart
        if: ${{ !cancelled() && steps.draft.outcome == 'success' && env.HAS_CHART == 'true' }}
        run: |
          : "${REGISTRY:?set the variable CHART_REGISTRY}" "${ACCOUNT:?set the variable CHART_USER}"
          helm registry login --username "$ACCOUNT" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          ./tools/ship/publish target/dist chart "$REGISTRY"
        env:
          REGISTRY: ${{ vars.CHART_REGISTRY }}
          ACCOUNT: ${{ vars.CHART_USER }}
          TOKEN: ${{ secrets.CHART_TOKEN }}
