# Sources and builds of earlier releases. Source it after tools/lib, and call need_release after the
# debug build of this tree. Each release is built from git history once and kept in target/previous.
# shellcheck shell=bash

FIRST_RELEASE=bc2c1f8ebf4b0e8cfa91cd8ffcd403f8699646b2 # 0.1.0
SECOND_RELEASE=b706ed4d59b5407255b2a4aae6376f9b44479cd5
RELEASE_WORK="$TARGET/previous/work"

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

# prepare_release COMMIT PROFILE: puts the release's sources in $RELEASE_WORK.
# Cargo gives the crates of both trees the same file names, so they cannot share a target
# directory. The release gets its own, with a copy of the compiled third-party crates.
prepare_release() {
    say "building release ${1:0:7}"
    check_out_release "$1" "$RELEASE_WORK"
    mkdir -p "$RELEASE_WORK/target/$2" "$RELEASE_WORK/done"
    ln -s "$CACHE" "$RELEASE_WORK/.cache"
    (
        cd "$TARGET/$2" || exit
        find .fingerprint build deps -mindepth 1 -maxdepth 1 ! -name '*gabion*' \
            \( -type d -o -name 'lib*' \) \
            -exec cp -a --reflink=auto --parents -t "$RELEASE_WORK/target/$2" {} +
    )
}

# build_release COMMIT DIRECTORY
build_release() {
    local work="$RELEASE_WORK"
    prepare_release "$1" debug
    (
        cd "$work" || exit
        export CARGO_TARGET_DIR="$work/target"
        ./tools/nginx-module build --dev
        # In 0.1.0, that builds only the module.
        [ -f target/debug/gabiond ] || cargo build --workspace --locked --bin gabiond
    )
    mv "$work"/target/debug/{gabiond,libgabion_nginx.so} "$work/done"
    mv -T "$work/done" "$2"
    rm -rf "$work"
}

# release_directory COMMIT: where its builds for this nginx are kept.
release_directory() {
    echo "$TARGET/previous/$1-$("$NGINX_BINARY" -V 2>&1 | cksum | cut -d ' ' -f 1)"
}

# need_release first|second: sets RELEASE_BUILD to a directory with its gabiond and nginx module.
need_release() {
    local commit
    case "$1" in
        first) commit=$FIRST_RELEASE ;;
        second) commit=$SECOND_RELEASE ;;
        *) die "there is no $1 release" ;;
    esac
    RELEASE_BUILD="$(release_directory "$commit")"
    [ -d "$RELEASE_BUILD" ] || build_release "$commit" "$RELEASE_BUILD"
}

# need_optimised_module COMMIT: sets RELEASE_MODULE to the release's nginx module as it ships. Call
# it after the same build of this tree.
need_optimised_module() {
    RELEASE_MODULE="$(release_directory "$1").so"
    [ ! -f "$RELEASE_MODULE" ] || return 0
    prepare_release "$1" module
    CARGO_TARGET_DIR="$RELEASE_WORK/target" "$RELEASE_WORK/tools/nginx-module" build
    mv "$RELEASE_WORK/target/nginx/ngx_http_gabion_module.so" "$RELEASE_MODULE"
    rm -rf "$RELEASE_WORK"
}
