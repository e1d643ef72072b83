# Cargo compiles a crate again for each set of features. A build that names these, which the tests
# enable, shares its third-party crates with the tests.
# shellcheck shell=bash

# shellcheck disable=SC2034  # used by the scripts that source this
TEST_FEATURES=axum/original-uri,tokio/test-util,tonic/tls-ring
