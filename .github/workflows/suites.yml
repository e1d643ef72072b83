# Runs the named suites of tools/suites.toml as parallel jobs.
name: suites
on:
  workflow_call:
    inputs:
      selection:
        description: Arguments for tools/suite, such as --all.
        type: string
        required: true
      fuzz-seconds:
        type: number
        default: 30

permissions:
  contents: read

jobs:
  select:
    runs-on: ubuntu-24.04
    outputs:
      suites: ${{ steps.select.outputs.suites }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - id: select
        shell: bash
        env:
          SELECTION: ${{ inputs.selection }}
        run: |
          read -ra selection <<<"$SELECTION"
          # Shared runners are too noisy for benchmarks.
          suites="$(./tools/suite --dry-run "${selection[@]}" | jq -Rcn '[inputs] - ["benchmarks"]')"
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  suite:
    needs: select
    if: needs.select.outputs.suites != '[]'
    name: ${{ matrix.suite }}
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.select.outputs.suites) }}
    runs-on: ubuntu-24.04
    # These suites unpack Debian's packages, and so need a Debian host.
    container:
      image: ${{ contains(fromJSON('["alerts", "arm", "bazel", "bazel-all", "browser", "clients", "http3", "llm", "matrix", "packages", "proxies", "registries"]'), matrix.suite) && 'python:3.15-bookworm' || '' }}
      options: --privileged
    env:
      FUZZ_SECONDS: ${{ inputs.fuzz-seconds }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # for the last release, and for Cargo's git dependency
      - if: job.container.id == ''
        uses: ./.github/setup
      - if: job.container.id != ''
        uses: dtolnay/rust-toolchain@stable
        with: {components: "clippy,rustfmt"}
      - if: job.container.id != ''
        uses: ./.github/languages
      # The checkout belongs to the runner's user, and the image has no package lists.
      - if: job.container.id != ''
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && apt-get update
      - if: startsWith(matrix.suite, 'bazel')
        uses: bazel-contrib/setup-bazel@0.19.0
        with:
          bazelisk-version: 1.x # the runner's own is not in the container
          bazelisk-cache: true
          disk-cache: ${{ matrix.suite }}
          repository-cache: true
      - if: matrix.suite == 'nix'
        uses: DeterminateSystems/nix-installer-action@v22
      - if: matrix.suite == 'proxies' || matrix.suite == 'kubernetes'
        uses: mamba-org/setup-micromamba@v3
      - if: matrix.suite != 'netlab'
        run: ./tools/suite ${{ matrix.suite }}
      - if: matrix.suite == 'netlab'
        run: sudo -E env "PATH=$PATH" "HOME=$HOME" ./tools/suite netlab
      - if: failure() && matrix.suite == 'fuzz'
        uses: actions/upload-artifact@v7
        with: {name: fuzz-findings, path: fuzz/artifacts}
