name: zig
description: Installs Zig in a Debian container, from the Zig project's own Python package.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get install -y --no-install-recommends python3-pip
        python3 -m pip install --only-binary :all: --target "$RUNNER_TEMP/zig" ziglang==0.15.2
        echo "$RUNNER_TEMP/zig/ziglang" >>"$GITHUB_PATH"
