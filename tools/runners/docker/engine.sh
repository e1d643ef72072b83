# A private Docker engine from Debian's packages, which keeps its images in .cache and leaves the
# machine's network as it is. Source it after tools/lib.
# shellcheck shell=bash

ENGINE="$CACHE/docker"
ENGINE_PID=""
# Runs a command where it can reach the engine's published ports.
BESIDE_ENGINE=()

need_engine() {
    need debootstrap debootstrap "makes the stand-ins for base images"
    need iptables iptables "gives containers Docker's DNS"
    need dmsetup dmsetup "dockerd links its library"
    need_network_tools
    unpack_debs "$ENGINE/engine" system docker.io containerd runc ||
        die "cannot download Docker"
    # Debian 12's Compose predates the Compose Specification.
    unpack_debs "$ENGINE/compose" trixie docker-compose || die "cannot download Compose"
    mkdir -p "$ENGINE/client"
    ln -sfn "$ENGINE/compose/usr/libexec/docker/cli-plugins" "$ENGINE/client/cli-plugins"
    echo '{}' >"$ENGINE/daemon.json"
    # The paths of sockets must be short.
    ENGINE_RUN="$(mktemp -d)"
    trap 'stop_engine; rm -rf "$ENGINE_RUN"' EXIT
    PATH="$ENGINE/engine/usr/bin:$ENGINE/engine/usr/sbin:$PATH"
    export DOCKER_HOST="unix://$ENGINE_RUN/socket" DOCKER_CONFIG="$ENGINE/client" DOCKER_BUILDKIT=1
}

# Builds download packages, so they need the machine's network: pass them --network host.
start_engine_for_builds() {
    start_engine unshare --mount dockerd --bridge=none --iptables=false --ip-forward=false
}

# Restarts it in a network namespace of its own, where it may make bridges and filter packets.
isolate_engine() {
    stop_engine
    start_engine unshare --mount --net dockerd
    BESIDE_ENGINE=(nsenter --net --target "$ENGINE_PID")
    "${BESIDE_ENGINE[@]}" ip link set lo up
}

start_engine() {
    "$@" --config-file "$ENGINE/daemon.json" --host "$DOCKER_HOST" --data-root "$ENGINE/data" \
        --exec-root "$ENGINE_RUN" --pidfile "$ENGINE_RUN/pid" >"$ENGINE/log" 2>&1 &
    ENGINE_PID=$!
    until docker version >/dev/null 2>&1; do
        kill -0 "$ENGINE_PID" 2>/dev/null || die "dockerd did not start: $(tail -n 3 "$ENGINE/log")"
        sleep 0.2
    done
}

stop_engine() {
    kill "$ENGINE_PID" 2>/dev/null || return 0
    wait "$ENGINE_PID"
}
