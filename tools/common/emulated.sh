# How to run the nginx tests when the server is emulated, by memcheck or qemu.
# shellcheck shell=bash

# These trace, copy, re-execute or retitle the server, need LuaJIT, or would measure the emulator's
# memory.
# shellcheck disable=SC2034  # for the scripts that source this
SKIP_IF_EMULATED=(--skip cost:: --skip another_build_of --skip upgrade
    --skip a_reload_hands_gossip_over --skip lua:: --skip reloads_under_load)

# exact_tests_alone COMMAND...: runs the nginx tests of COMMAND, those of exact limits one at a
# time. A member that waits 250 ms for a core loses its keys, and an emulator needs a core for each.
exact_tests_alone() {
    local status=0
    local exact=(exact:: of_an_exact_zone instances_take_turns an_exact_slot_has that_reloads_edit)
    "$@" "${exact[@]/#/--skip=}" || status=$?
    "$@" --test-threads 1 "${exact[@]}" || status=$?
    return "$status"
}
