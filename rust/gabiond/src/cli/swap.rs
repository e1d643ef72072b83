//! Starts as envoyproxy/ratelimit in a container that was written for that image.
//!
//! That service ignores its arguments, and its containers start it in several ways: by the name
//! `ratelimit`, with `/bin/ratelimit` as an argument to the image's entry point, or by the entry
//! point alone, which in gabiond's image names an empty configuration.
//!
//! This module rewrites such a command line to `gabiond --reference-env` before clap parses it. It
//! keeps gabiond's own options, and collects the other arguments for a notice.

use std::ffi::OsString;
use std::path::Path;

use clap::CommandFactory as _;

use super::Arguments;
use crate::environment::text;
use crate::options::source_variable;
use crate::reference::Alias;

/// The lines of the image's own configuration, other than comments.
const IMAGE_DEFAULT: [&str; 3] = [
    "envoy_bind: 0.0.0.0:8081",
    "admin_bind: 0.0.0.0:9090",
    "limits: []",
];

/// The command line that gabiond should act on, and whether it acts as `ratelimit`. The `Alias` is
/// `Some` if it does, with the arguments that were ignored.
pub(super) fn arguments(mut words: Vec<OsString>) -> (Vec<OsString>, Alias) {
    let second = words.get(1).map(Path::new);
    // `gabiond /bin/ratelimit ...` is treated as `/bin/ratelimit ...`.
    if second.is_some_and(|word| is_alias(word) && !is_configuration(word)) {
        words.remove(0);
    }
    let mut command = Arguments::command();
    command.build();
    // Whether the program was called as `ratelimit`.
    let is_named = words.first().map(Path::new).is_some_and(is_alias);
    let has_reference = words
        .iter()
        .any(|word| word.as_encoded_bytes().starts_with(b"--reference"));
    let first = words.get(1).map(Path::new);
    let is_command = first.is_some_and(|word| command.find_subcommand(word).is_some());
    // A subcommand or a `--reference` option shows that the line was written for gabiond.
    if words.is_empty() || is_command || has_reference {
        return (words, is_named.then(Vec::new));
    }
    let sorted = Sorted::of(&command, &words[1..]);
    let config = sorted
        .config
        .filter(|file| !is_image_default(Path::new(file)));
    let has_rules = ["GABION_RULES_FILE", "GABION_REFERENCE_DIRECTORY"].map(text) != [None, None];
    let has_config = config.is_some() || sorted.has_config_option;
    // Under its own name, gabiond stands in only if it has no rules of its own, and the environment
    // points to the rules of envoyproxy/ratelimit, as `RUNTIME_ROOT` does.
    if !is_named && (has_config || has_rules || source_variable().is_none()) {
        return (words, None);
    }
    let start = [words[0].clone(), "--reference-env".into()];
    let words = start.into_iter().chain(config).chain(sorted.known);
    (words.collect(), Some(sorted.ignored))
}

/// Whether a path's last component is `ratelimit`.
fn is_alias(word: &Path) -> bool {
    word.ends_with("ratelimit")
}

/// Whether `name` is the long or the short form of an option.
fn is_option(option: &clap::Arg, name: &str) -> bool {
    let long = option.get_long().map(|long| format!("--{long}"));
    let short = option.get_short().map(|short| format!("-{short}"));
    long.as_deref() == Some(name) || short.as_deref() == Some(name)
}

/// Arguments, divided into gabiond's and the others.
#[derive(Default)]
struct Sorted {
    /// The first argument that names a configuration file.
    config: Option<OsString>,
    has_config_option: bool,
    /// gabiond's options, with their values.
    known: Vec<OsString>,
    /// The other arguments, without the values of options, which can be secrets.
    ignored: Vec<String>,
}

impl Sorted {
    fn of(command: &clap::Command, words: &[OsString]) -> Self {
        let mut sorted = Self::default();
        let mut words = words.iter().cloned().peekable();
        while let Some(word) = words.next() {
            let text = word.to_string_lossy().into_owned();
            if !text.starts_with('-') {
                if sorted.config.is_none() && is_configuration(Path::new(&word)) {
                    sorted.config = Some(word);
                } else {
                    sorted.ignored.push(text);
                }
                continue;
            }
            let name = text.split(['=', ' ']).next().unwrap_or_default();
            let known = command.get_arguments().find(|arg| is_option(arg, name));
            // An unknown option is assumed to take the next word, unless that starts with a dash.
            let takes_value =
                name == text && known.is_none_or(|arg| arg.get_action().takes_values());
            let value =
                words.next_if(|next| takes_value && !next.as_encoded_bytes().starts_with(b"-"));
            sorted.has_config_option |= name == "--config";
            match known {
                Some(_) => sorted.known.extend([word].into_iter().chain(value)),
                None => sorted.ignored.push(name.to_owned()),
            }
        }
        sorted
    }
}

/// Whether a word names a configuration file, even a missing one, rather than a program.
fn is_configuration(path: &Path) -> bool {
    let suffix = path.extension().unwrap_or_default();
    if ["yaml", "yml", "toml", "json"]
        .iter()
        .any(|known| suffix == *known)
    {
        return true;
    }
    // Any other existing file counts, except this program, which `/bin/ratelimit` may link to.
    path.exists() && !path.is_dir() && std::env::current_exe().ok() != path.canonicalize().ok()
}

/// Whether a file is the empty configuration that gabiond's image ships, which counts as none.
fn is_image_default(path: &Path) -> bool {
    // Reading a pipe would use it up.
    if !path.is_file() {
        return false;
    }
    let Ok(text) = crate::config::read_bounded(path, 4_096) else {
        return false;
    };
    String::from_utf8_lossy(&text)
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .eq(IMAGE_DEFAULT)
}
