name: zig
description: Installs Zig from the Zig project's own Python package.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        python3 -m pip install --only-binary :all: --target "$RUNNER_TEMP/zig" ziglang==0.15.2
        echo "$RUNNER_TEMP/zig/ziglang" >>"$GITHUB_PATH"
