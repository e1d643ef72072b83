# Which packages a debug build selects. Cargo compiles a crate again for each set of features, so
# every selection includes rust/workspace-hack, which enables all of them.
# shellcheck shell=bash disable=SC2034  # used by the scripts that source this

ONE_FEATURE_SET=(--locked -p gabion-workspace-hack)
WITH_MODULE=(--features gabion-nginx/ngx-module)
DEMO_PACKAGES=("${ONE_FEATURE_SET[@]}" "${WITH_MODULE[@]}"
    -p gabion-server -p gabion-nginx -p gabion-envoy -p gabion-loader)

# Their tests explore millions of states, and run with the profile `explore`.
OPTIMISED_CRATES=(gabion-table gabion-sim gabion-wasm)
DEBUG_PACKAGES=(--locked --workspace "${WITH_MODULE[@]}" "${OPTIMISED_CRATES[@]/#/--exclude=}")
