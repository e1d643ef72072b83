# What compiles Rust for browsers. Source it after tools/common/prerequisites.sh.
# shellcheck shell=bash

# need_wasm_compiler TARGET: installs Rust's library for TARGET, and puts wasm-bindgen into PATH.
need_wasm_compiler() {
    local version
    need_build
    need_rust_target "$1"
    # The program reads only modules that were built with the same version of the crate.
    version="$(sed -n 's/^wasm-bindgen = "=\(.*\)"$/\1/p' "$ROOT/Cargo.toml")"
    PATH="$CACHE/tools/bin:$PATH"
    [ "$(wasm-bindgen --version 2>/dev/null)" != "wasm-bindgen $version" ] || return 0
    say "installing wasm-bindgen $version into .cache/tools"
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off cargo install --quiet --locked \
        --root "$CACHE/tools" --bin wasm-bindgen "wasm-bindgen-cli@$version" ||
        die "cannot install wasm-bindgen $version"
}
