# Builds for aarch64 on Debian 12 for x86-64. Source it after tools/suites/common.sh.
# shellcheck shell=bash

ARM=aarch64-unknown-linux-gnu
# Debian's nginx for arm64, with its libraries and their headers.
ARM_ROOT="$CACHE/arm/root"
# The module, and scripts that run gabiond and nginx under qemu.
ARM_BUILD="$TARGET/arm"

need_arm_toolchain() {
    need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu "compiles and links for Arm"
    [ -f /usr/aarch64-linux-gnu/include/stdio.h ] || MISSING+=(libc6-dev-arm64-cross)
    need_for_tests
    # Unpacked, because installing it would register it with the kernel.
    unpack_debs "$CACHE/arm/qemu" bookworm qemu-user-static || die "cannot download qemu"
    DEB_ARCH=arm64 unpack_debs "$ARM_ROOT" bookworm nginx libnginx-mod-stream libc6 libc6-dev \
        linux-libc-dev libcrypt1 libcrypt-dev libgcc-s1 libssl3 libssl-dev libpcre2-8-0 \
        libpcre2-dev zlib1g || die "cannot download Debian's packages for arm64"
    need_rust_target "$ARM"
}

build_for_arm() {
    local headers built="$ARM_BUILD/$ARM/debug" include="$ARM_ROOT/usr/include/aarch64-linux-gnu"
    # The two architectures have the same sizes and byte order, so nginx's headers suit both.
    headers="$(./tools/nginx-module headers)"
    # Unoptimised code is too slow under qemu.
    NGINX_BUILD_DIR="$headers" CARGO_PROFILE_DEV_OPT_LEVEL=1 \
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
