name: languages
description: Installs the versions of Python, Node and Go that the project requires.
runs:
  using: composite
  steps:
    # Its builds are for Ubuntu, so a job in a Debian container takes Python from its image.
    - if: job.container.id == ''
      uses: actions/setup-python@v7
      with: {python-version-file: .python-version}
    - uses: actions/setup-node@v7
      with: {node-version: 26}
    - uses: actions/setup-go@v7
      with: {go-version-file: envoy/reference/go.mod, cache: false}
