# Sources and builds of the last release. Source it after tools/lib, and call need_release after a
# debug build of this tree. The release is built from git history once and kept in target/previous.
# shellcheck shell=bash

LAST_RELEASE=5c2c48a611c8beb650633219b3d6018897cd1b22 # 0.5.0
RELEASE_WORK="$TARGET/previous/work"
RELEASE_TARGET="$TARGET/previous/target"

NGINX_BINARY="${NGINX_BINARY:-$(type -P nginx || echo nginx)}"
export NGINX_BINARY

# share_dev_profile DIRECTORY: builds there use this tree's dev profile. With any other, Cargo
# would compile every third-party crate again.
share_dev_profile() {
    mkdir -p "$1/.cargo"
    awk '/^\[/ { on = /^\[profile\.dev[].]/ } on' "$ROOT/Cargo.toml" >"$1/.cargo/config.toml"
}

# check_out_release DIRECTORY: replaces DIRECTORY with the release's sources.
check_out_release() {
    git cat-file -e "$LAST_RELEASE^{commit}" ||
        die "commit $LAST_RELEASE is not in this clone; run: git fetch --unshallow"
    rm -rf "$1"
    mkdir -p "$1"
    git archive "$LAST_RELEASE" | tar -x -C "$1"
    share_dev_profile "$1"
}

# share_crates DIRECTORY: makes the gabiond of a release that is checked out there depend on a
# copy of rust/workspace-hack, and gives it this tree's lock file. Its third-party crates then have
# this tree's features, and its versions where the release accepts them, so few are compiled again.
# Cargo has to complete that lock file, so build with --offline rather than --locked.
share_crates() {
    local copy="$1-hack"
    cargo fetch --quiet --locked --manifest-path "$ROOT/Cargo.toml"
    cargo fetch --quiet --locked --manifest-path "$1/Cargo.toml"
    cp "$ROOT/Cargo.lock" "$1"
    # Under a release's exact version, Cargo would need an old web-sys that no lock file fetches.
    sed -i 's/^wasm-bindgen = "=/wasm-bindgen = "/' "$1/Cargo.toml"
    rm -rf "$copy"
    mkdir -p "$copy/rust"
    cp "$ROOT/Cargo.toml" "$copy"
    cp -R "$ROOT/rust/workspace-hack" "$copy/rust"
    sed -i '/^gabion[ -]/d; s/^name = .*/name = "features"/' "$copy/rust/workspace-hack/Cargo.toml"
    printf '\n[dependencies.features]\npath = "%s"\n' "$copy/rust/workspace-hack" \
        >>"$1/rust/gabiond/Cargo.toml"
}

# copy_dependencies PROFILE: starts the release's target directory with this tree's compiled
# third-party crates. It cannot be this tree's, because their programs have the same names.
copy_dependencies() {
    rm -rf "$RELEASE_TARGET"
    mkdir -p "$RELEASE_TARGET/$1"
    (
        cd "$TARGET/$1" || exit
        # Cargo holds this lock while it writes here.
        flock .cargo-build-lock find build -mindepth 1 -maxdepth 1 ! -name '*gabion*' \
            -exec cp -a --reflink=auto --parents -t "$RELEASE_TARGET/$1" {} +
    )
}

# build_release DIRECTORY
build_release() {
    say "building release ${LAST_RELEASE:0:8}"
    local debug="$RELEASE_TARGET/debug" headers
    headers="$("$ROOT/tools/nginx-module" headers)"
    check_out_release "$RELEASE_WORK"
    share_crates "$RELEASE_WORK"
    copy_dependencies debug
    (
        cd "$RELEASE_WORK" || exit
        NGINX_BUILD_DIR="$headers" cargo build --offline --target-dir "$RELEASE_TARGET" \
            -p gabion-server -p gabion-nginx --lib --bin gabiond --features gabion-nginx/ngx-module
    )
    mkdir "$RELEASE_WORK/done"
    cp "$debug"/{gabiond,libgabion_nginx.so} "$RELEASE_WORK/done"
    mv -T "$RELEASE_WORK/done" "$1"
    rm -rf "$RELEASE_WORK"{,-hack} "$RELEASE_TARGET"
}

# release_directory: where the builds for this nginx are kept.
release_directory() {
    echo "$TARGET/previous/$LAST_RELEASE-$("$NGINX_BINARY" -V 2>&1 | cksum | cut -d ' ' -f 1)"
}

# need_release: exports RELEASE_BUILD, a directory with the release's gabiond and nginx module.
need_release() {
    RELEASE_BUILD="$(release_directory)"
    export RELEASE_BUILD
    [ -d "$RELEASE_BUILD" ] || build_release "$RELEASE_BUILD"
}

# need_optimised_module: sets RELEASE_MODULE to the release's nginx module as it ships. Call it
# after the same build of this tree.
need_optimised_module() {
    RELEASE_MODULE="$(release_directory).so"
    [ ! -f "$RELEASE_MODULE" ] || return 0
    say "building release ${LAST_RELEASE:0:8}"
    check_out_release "$RELEASE_WORK"
    ln -s "$CACHE" "$RELEASE_WORK/.cache"
    copy_dependencies module
    CARGO_TARGET_DIR="$RELEASE_TARGET" "$RELEASE_WORK/tools/nginx-module" build
    mv "$RELEASE_TARGET/nginx/ngx_http_gabion_module.so" "$RELEASE_MODULE"
    rm -rf "$RELEASE_WORK" "$RELEASE_TARGET"
}
