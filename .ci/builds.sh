# The background jobs of .ci/run. They only compile, so a low priority cannot make them fail.
# shellcheck shell=bash

# Without --batch, Bazel's server would have a session of its own, where its priority does not yield
# to the steps.
bazel_targets() {
    run ./tools/shell bazel --batch build --target_pattern_file=tools/bazel/ci-targets \
        --noshow_progress --experimental_convenience_symlinks=ignore
}

# tools/test ends with the simulator, whose optimised crates take minutes to compile.
simulator_and_releases() {
    run cargo build --quiet --locked --profile explore -p gabion-sim
    run ./tools/upgrade-test --releases
}

browser_module() {
    run ./tools/simulator --module
}

fuzz_targets() {
    run cargo fmt --manifest-path fuzz/Cargo.toml --check
    run cargo clippy --manifest-path fuzz/Cargo.toml --locked -- -D warnings
}

library_checks() {
    run ./tools/check-embedding
    run ./tools/check-api --self-test
    run ./tools/check-api
}
