# The named steps of tools/test, of which a run may skip the first. Source it after tools/lib.
# shellcheck shell=bash

FIRST_STEP=""
SKIPPED_STEPS=()

# start_from WORDS: skips the steps before the first one whose name contains WORDS.
start_from() { FIRST_STEP="$1"; }

# step NAME WHAT_TO_DO COMMAND...: runs one step. A failure ends the run.
step() {
    local name="$1" fix="$2"
    shift 2
    if [[ "${name,,}" != *"${FIRST_STEP,,}"* ]]; then
        SKIPPED_STEPS+=("$name")
        return 0
    fi
    FIRST_STEP=""
    section "$name"
    if ! "$@"; then
        end_section
        say ""
        say "FAILED: $name"
        say "  again:      $*"
        say "  what to do: $fix"
        exit 1
    fi
}

end_steps() {
    [ -z "$FIRST_STEP" ] || die "no step matches \"$FIRST_STEP\". The steps are:" \
        "$(printf '\n  %s' "${SKIPPED_STEPS[@]}")"
    end_section
    say ""
    if [ ${#SKIPPED_STEPS[@]} -eq 0 ]; then
        say "all passed in $SECONDS s"
    else
        say "skipped ${#SKIPPED_STEPS[@]} steps; the rest passed in $SECONDS s"
    fi
}
