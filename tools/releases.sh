# Sources and builds of earlier releases. Source it after tools/lib, and call need_release after a
# debug build of this tree. Each release is built from git history once and kept in target/previous.
# shellcheck shell=bash

FIRST_RELEASE=bc2c1f8ebf4b0e8cfa91cd8ffcd403f8699646b2 # 0.1.0
SECOND_RELEASE=b706ed4d59b5407255b2a4aae6376f9b44479cd5
THIRD_RELEASE=83e4452bf32d70414023662088fb5bf17d7e48f6 # 0.2.0
FOURTH_RELEASE=9d0f65bae8fe37114e304b12257aff8b3d4b099d # 0.3.0
FIFTH_RELEASE=5b463578d8d77e9c473b4690d93d8f1ec6c45720 # 0.4.0
# Oldest first.
# shellcheck disable=SC2034  # used by the scripts that source this
RELEASES=("$FIRST_RELEASE" "$SECOND_RELEASE" "$THIRD_RELEASE" "$FOURTH_RELEASE" "$FIFTH_RELEASE")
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

# check_out_release COMMIT DIRECTORY: replaces DIRECTORY with the release's sources.
check_out_release() {
    git cat-file -e "$1^{commit}" ||
        die "commit $1 is not in this clone; run: git fetch --unshallow"
    rm -rf "$2"
    mkdir -p "$2"
    git archive "$1" | tar -x -C "$2"
    share_dev_profile "$2"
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

# copy_dependencies PROFILE: starts the releases' target directory with this tree's compiled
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

# build_release COMMIT DIRECTORY
build_release() {
    say "building release ${1:0:7}"
    local debug="$RELEASE_TARGET/debug" headers
    headers="$("$ROOT/tools/nginx-module" headers)"
    check_out_release "$1" "$RELEASE_WORK"
    share_crates "$RELEASE_WORK"
    copy_dependencies debug
    (
        cd "$RELEASE_WORK" || exit
        NGINX_BUILD_DIR="$headers" cargo build --offline --target-dir "$RELEASE_TARGET" \
            -p gabion-server -p gabion-nginx --lib --bin gabiond --features gabion-nginx/ngx-module
    )
    mkdir "$RELEASE_WORK/done"
    cp "$debug"/{gabiond,libgabion_nginx.so} "$RELEASE_WORK/done"
    mv -T "$RELEASE_WORK/done" "$2"
    rm -rf "$RELEASE_WORK"{,-hack} "$RELEASE_TARGET"
}

# release_directory COMMIT: where its builds for this nginx are kept.
release_directory() {
    echo "$TARGET/previous/$1-$("$NGINX_BINARY" -V 2>&1 | cksum | cut -d ' ' -f 1)"
}

# need_release COMMIT: sets RELEASE_BUILD to a directory with its gabiond and nginx module.
need_release() {
    RELEASE_BUILD="$(release_directory "$1")"
    [ -d "$RELEASE_BUILD" ] || build_release "$1" "$RELEASE_BUILD"
}

# need_optimised_module COMMIT: sets RELEASE_MODULE to the release's nginx module as it ships. Call
# it after the same build of this tree.
need_optimised_module() {
    RELEASE_MODULE="$(release_directory "$1").so"
    [ ! -f "$RELEASE_MODULE" ] || return 0
    say "building release ${1:0:7}"
    check_out_release "$1" "$RELEASE_WORK"
    ln -s "$CACHE" "$RELEASE_WORK/.cache"
    copy_dependencies module
    CARGO_TARGET_DIR="$RELEASE_TARGET" "$RELEASE_WORK/tools/nginx-module" build
    mv "$RELEASE_TARGET/nginx/ngx_http_gabion_module.so" "$RELEASE_MODULE"
    rm -rf "$RELEASE_WORK" "$RELEASE_TARGET"
}
