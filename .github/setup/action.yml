name: setup
description: Installs the languages and the system packages, so that no later step needs root.
runs:
  using: composite
  steps:
    - uses: ./.github/languages
    - shell: bash
      run: |
        rust="$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
        rustup toolchain install "$rust" --profile minimal --component clippy,rustfmt
        rustup default "$rust"
        sudo apt-get update
        sudo apt-get install -y --no-install-recommends curl fail2ban libclang-dev \
          libnginx-mod-stream libpcre2-dev libssl-dev lua-cjson nginx-core nginx-dev patchelf \
          redis-server shellcheck strace valgrind wrk zlib1g-dev
        # Bazel's sandbox and the image tests use user namespaces.
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
