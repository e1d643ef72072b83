# Every change runs .ci/run, and beside it the suites that its files need.
name: build
on:
  push:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # for the last release
      - uses: ./.github/setup
      - run: ./.ci/run

  # A manual run, a new branch and a forced push have no earlier commit to compare with.
  suites:
    uses: ./.github/workflows/suites.yml
    with:
      selection: ${{ (github.event_name == 'workflow_dispatch' || github.event.created || github.event.forced) && '--all' || format('--for {0}..HEAD', github.event.pull_request.base.sha || github.event.before) }}
