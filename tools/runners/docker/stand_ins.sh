# Stand-ins for the Dockerfiles' base images, from Debian's packages and this machine's Rust. They
# take the real images' names, so make them only in the private engine of engine.sh.
# shellcheck shell=bash

make_stand_ins() {
    local context="$ENGINE/context"
    ! docker image inspect nginx:stable >/dev/null 2>&1 || return 0
    import_debian bookworm
    import_debian trixie
    rm -rf "$context"
    mkdir -p "$context/rust"
    cp -a "$(rustc --print sysroot)"/{bin,lib} "$context/rust"
    # A mirror of the crates may have a private CA.
    cp /etc/ssl/certs/ca-certificates.crt "$context/crates.crt"
    orig_source "$context" trixie nginx 1.26.3 || die "cannot download nginx's source"
    stand_in "$context" rust -t rust:1-bookworm -t rust:1-slim-bookworm -t rust:1-alpine
    stand_in "$context" nginx -t nginx:stable
    rm -r "$context"
}

stand_in() {
    docker build --network host -f tools/runners/docker/stand-ins.Dockerfile --target "${@:2}" "$1"
}

import_debian() {
    local root="$ENGINE/$1" mirror
    ! docker image inspect "debian:$1-slim" >/dev/null 2>&1 || return 0
    apt_of "$1" || die "stand-ins need a mirror of Debian"
    mirror="$(cut -d ' ' -f 3 "$CACHE/apt-$1/sources.list")"
    say "making a stand-in for debian:$1-slim"
    rm -rf "$root"
    unshare --mount debootstrap --variant=minbase "$1" "$root" "$mirror" >"$root.log" 2>&1 ||
        die "debootstrap failed: see $root.log"
    apt-config dump Acquire::http Acquire::Check-Date Acquire::Check-Valid-Until \
        >"$root/etc/apt/apt.conf.d/99mirror"
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
    tar -C "$root" -c --exclude='./var/cache/apt/archives/*.deb' . |
        docker import --change 'ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin' \
            - "debian:$1-slim"
    rm -r "$root"
}
