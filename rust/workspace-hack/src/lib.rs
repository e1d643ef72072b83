//! Has no code. Cargo compiles a crate again for each set of features, and takes the set from the
//! packages that a command selects. This crate's manifest enables every feature that any member or
//! test does, so all commands that include it share their builds.
//!
//! It is only ever a dev-dependency, or selected with `-p`, so it does not reach release builds or
//! programs that embed the library.
#![forbid(unsafe_code)]
