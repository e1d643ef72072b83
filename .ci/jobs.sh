# Timed steps and background jobs for .ci/run.
# shellcheck shell=bash

declare -A JOBS=()
JOB_LOGS="$(mktemp -d)"
TIMES="$JOB_LOGS/times"

# run COMMAND...: runs a step and records its time.
run() {
    local started=$SECONDS
    "$@"
    printf '== ci: %s: %d s, done at %d s\n' "$*" $((SECONDS - started)) "$SECONDS" |
        tee -a "$TIMES"
}

# start FUNCTION: runs it in the background, on the CPU time that the steps leave idle. It must not
# use apt, whose lock a step may hold.
start() {
    set -m # a process group of its own, so that it can be stopped whole
    (
        renice -n 19 -p "$BASHPID" >/dev/null
        "$1"
    ) >"$JOB_LOGS/$1" 2>&1 &
    JOBS[$1]=$!
    set +m
}

# finish FUNCTION: waits for it, prints its output and fails if it failed.
finish() {
    local status=0
    wait "${JOBS[$1]}" || status=$?
    unset "JOBS[$1]"
    cat "$JOB_LOGS/$1"
    [ "$status" = 0 ] || echo "FAILED: the background job $1" >&2
    return "$status"
}

# Stops the jobs that still run, and repeats the times, which are far apart in the log.
end_run() {
    local group
    for group in "${JOBS[@]}"; do kill -- "-$group" 2>/dev/null || true; done
    [ ! -f "$TIMES" ] || cat "$TIMES"
    rm -rf "$JOB_LOGS"
}
trap end_run EXIT
