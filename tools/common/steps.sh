# Runs named, timed steps. Source it after tools/lib.
# shellcheck shell=bash

STEP_TIMES=()

# The CPU time of the commands that have ended, in seconds.
cpu_seconds() {
    sed 's/.*) //' "/proc/$$/stat" | awk '{ print int(($14 + $15) / 100) }'
}

# step NAME WHAT_TO_DO COMMAND...: runs one step. A failure ends the run.
step() {
    local name="$1" fix="$2" started=$SECONDS cpu
    cpu="$(cpu_seconds)"
    shift 2
    section "$name"
    if ! "$@"; then
        end_section
        say ""
        say "FAILED: $name"
        say "  again:      $*"
        say "  what to do: $fix"
        exit 1
    fi
    cpu=$(($(cpu_seconds) - cpu))
    STEP_TIMES+=("$(printf '%5d s %5d CPU s  %s' $((SECONDS - started)) "$cpu" "$name")")
}

# Repeats the times, which are far apart in the output.
end_steps() {
    end_section
    say ""
    printf '%s\n' "${STEP_TIMES[@]}" >&2
    say "all passed in $SECONDS s"
}
