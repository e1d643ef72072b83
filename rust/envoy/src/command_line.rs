//! Reads Envoy's own command line, for the facts that its module interface does not give.

use std::ffi::OsString;

/// The word after any of these options. Envoy does not accept the form `--option=value`.
fn value_of(options: &[&str]) -> Option<OsString> {
    let is_option = |word: &OsString| options.iter().any(|option| word == option);
    std::env::args_os()
        .skip_while(|word| !is_option(word))
        .nth(1)
}

/// The path of the bootstrap configuration, unless all of that is on the command line.
pub(crate) fn bootstrap_file() -> Option<OsString> {
    value_of(&["-c", "--config-path"])
}

/// Whether Envoy was started with a `--restart-epoch` above zero.
pub(crate) fn is_hot_restart() -> bool {
    value_of(&["--restart-epoch"]).is_some_and(|epoch| epoch != "0")
}
