# Builds for aarch64 on Debian 12 for x86-64, from packages alone. Source it after tools/lib.
# shellcheck shell=bash

ARM=aarch64-unknown-linux-gnu
# Debian's nginx for arm64, with its libraries and their headers.
ARM_ROOT="$CACHE/arm/root"
# The module, and scripts that run gabiond and nginx under qemu.
ARM_BUILD="$TARGET/arm"

need_arm_toolchain() {
    need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu "compiles and links for Arm"
    [ -f /usr/aarch64-linux-gnu/include/stdio.h ] || MISSING+=(libc6-dev-arm64-cross)
    need patchelf patchelf "runs another release's Rust with its own C library"
    need_for_tests
    # Unpacked, because installing it would register it with the kernel.
    unpack_debs "$CACHE/arm/qemu" bookworm qemu-user-static || die "cannot download qemu"
    DEB_ARCH=arm64 unpack_debs "$ARM_ROOT" bookworm nginx libnginx-mod-stream libc6 libc6-dev \
        linux-libc-dev libcrypt1 libcrypt-dev libgcc-s1 libssl3 libssl-dev libpcre2-8-0 \
        libpcre2-dev zlib1g || die "cannot download Debian's packages for arm64"
    ARM_RUSTC=rustc
    [ -d "$(rustc --print target-libdir --target "$ARM")" ] || need_rust_of_sid
}

# For machines without rustup's target. Debian's standard library needs Debian's compiler.
need_rust_of_sid() {
    local folder="$CACHE/arm/rust" std="$CACHE/arm/std" packages
    local libraries="$folder/usr/lib/x86_64-linux-gnu"
    ARM_RUSTC="$folder/usr/bin/rustc"
    [ ! -d "$folder/usr/lib/rustlib/$ARM" ] || return 0
    apt_of sid || die "run this, then try again: rustup target add $ARM"
    mapfile -t packages < <(apt-get "${APT_OF[@]}" --simulate --no-install-recommends \
        install libstd-rust-dev | awk '$1 == "Inst" { print $2 }')
    unpack_debs "$folder" sid rustc "${packages[@]}" || die "cannot download Debian's Rust"
    DEB_ARCH=arm64 unpack_debs "$std" sid libstd-rust-dev ||
        die "cannot download Debian's Rust for arm64"
    # A library with a search path of its own would not inherit the compiler's.
    patchelf --remove-rpath "$libraries"/libLLVM.so.*
    patchelf --set-interpreter "$libraries/ld-linux-x86-64.so.2" \
        --force-rpath --set-rpath "$libraries" "$ARM_RUSTC"
    ln -s "$std/usr/lib/rustlib/$ARM" "$folder/usr/lib/rustlib/"
}

build_for_arm() {
    local headers built="$ARM_BUILD/$ARM/debug" include="$ARM_ROOT/usr/include/aarch64-linux-gnu"
    # The two architectures have the same sizes and byte order, so nginx's headers suit both.
    headers="$(./tools/nginx-module headers)"
    # Unoptimised code is too slow under qemu.
    RUSTC="$ARM_RUSTC" NGINX_BUILD_DIR="$headers" CARGO_PROFILE_DEV_OPT_LEVEL=1 \
        CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
        BINDGEN_EXTRA_CLANG_ARGS="--sysroot=$ARM_ROOT -I$include" \
        CFLAGS_aarch64_unknown_linux_gnu="-idirafter $include" \
        cargo build --locked --target "$ARM" --target-dir "$ARM_BUILD" \
        --config 'profile.dev.package."*".opt-level=0' \
        -p gabion-server -p gabion-nginx --features gabion-nginx/ngx-module --lib --bin gabiond
    ln -sf "$built/libgabion_nginx.so" "$ARM_BUILD/"
    emulate "$built/gabiond"
    emulate "$ARM_ROOT/usr/sbin/nginx"
}

# gabiond looks at the name under which it was started.
emulate() {
    local script="$ARM_BUILD/${1##*/}"
    cat >"$script" <<END
#!/bin/sh
exec '$CACHE/arm/qemu/usr/bin/qemu-aarch64-static' -cpu neoverse-n1 -L '$ARM_ROOT' -0 "\$0" \\
    '$1' "\$@"
END
    chmod +x "$script"
}
