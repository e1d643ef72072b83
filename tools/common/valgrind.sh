# Runs a server under memcheck for the length of a test run. Source it after tools/lib.
# shellcheck shell=bash

# under_valgrind VARIABLE PROGRAM SUPPRESSIONS COMMAND...: runs COMMAND with VARIABLE naming a
# wrapper of PROGRAM. Fails if COMMAND does, or on a memory error in any process of PROGRAM.
under_valgrind() {
    local variable="$1" program="$2" suppressions="$3" name out status=0
    shift 3
    name="$(basename "$program")"
    out="$(realpath -m "$TARGET/$name-valgrind")"
    rm -rf "$out"
    mkdir -p "$out"
    cat >"$out/$name" <<END
#!/bin/sh
exec valgrind --quiet --vgdb=no --fair-sched=yes --read-inline-info=no \\
    --log-file='$out/%p.log' --suppressions='$suppressions' '$program' "\$@"
END
    chmod +x "$out/$name"
    local -x "$variable=$out/$name"
    "$@" || status=$?
    any_exists "$out"/*.log || die "no $name ran under valgrind"
    ! grep '^==' "$out"/*.log >&2 || die "valgrind found memory errors (logs: $out)"
    return "$status"
}
