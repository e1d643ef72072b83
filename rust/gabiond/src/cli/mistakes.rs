//! Explains a wrong command line.
//!
//! gabiond takes any first word that is not a subcommand for a configuration file. Left to clap, a
//! mistyped subcommand is therefore reported as a missing file, or as a conflict with `[CONFIG]`.
//! This module changes only the message, never what is accepted or the exit code.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use gabion_rule::policy::yaml::nearest;
use tracing::level_filters::LevelFilter;

use super::{command, examples};

/// The most directory entries that are searched for a similar file name.
const FOLDER_ENTRIES_MAX: usize = 1_000;

/// Follows the error for a command line without any argument.
const FIRST_STEPS: &str = "\
To see Gabion at work:           gabiond demo
To write a first configuration:  gabiond init
To serve that configuration:     gabiond gabiond.yaml";

/// Words that other programs have as commands, and what to run instead.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str)] = &[
    ("run serve start server daemon up", "To serve a configuration, give only its file: \
        gabiond gabiond.yaml"),
    ("status stats info health peers members ps", "To see a running member, run: gabiond top"),
    ("version", "To print the version, run: gabiond --version"),
    ("unban unblock", "To end a ban, run: gabiond ban RULE KEY --lift, or: \
        gabiond ban NETWORK --lift"),
    ("unexempt", "To end an exemption, run: gabiond exempt RULE KEY --lift"),
    ("block deny", "Did you mean `gabiond ban`?"),
    ("allow whitelist allowlist", "Did you mean `gabiond exempt`?"),
    ("bans", "To list the bans, run: gabiond ban --list"),
    ("validate verify test lint configtest rules", "Did you mean `gabiond check`?"),
    ("new create setup generate config", "Did you mean `gabiond init`?"),
    ("clear flush", "Did you mean `gabiond reset`?"),
    ("why", "Did you mean `gabiond explain`?"),
    ("log logs", "gabiond logs to standard error. To see whom it denied, run: gabiond denied"),
    ("reload", "gabiond reloads its configuration when the file changes, and on SIGHUP."),
    ("stop quit restart", "To stop gabiond, send it SIGTERM, or press Ctrl-C."),
    ("console ui dashboard", "A running member serves the console at its admin_bind, by default \
        http://127.0.0.1:9090/ui/"),
];

/// Options that other programs have: the commands that lack them, the options, and a tip. `-` is
/// the server itself.
#[rustfmt::skip]
const OPTIONS: &[(&str, &str, &str)] = &[
    ("-", "-v", "use --version for the version, or --log debug for a longer log"),
    ("-", "--verbose --debug --log-level", "use --log debug"),
    ("-", "-c -f --file", "give the file without an option: gabiond gabiond.yaml"),
    ("-", "-t --test --validate --dry-run", "run gabiond check gabiond.yaml"),
    ("-", "-p --port --host --bind --listen",
        "set json_bind, envoy_bind or admin_bind in the file, or a variable such as \
         GABION_JSON_BIND=127.0.0.1:8080"),
    ("check", "-c -f --config --file", "give the file without an option"),
    ("init", "-f --force", "init never overwrites a file; remove the file first, or name another"),
    ("init", "-o --output --config --file", "give the file without an option"),
    ("ban exempt", "--duration --time --ttl --until", "use --for, as in --for 1h"),
    ("ban exempt", "--remove --delete --undo", "use --lift"),
    ("denied", "--user --ip --client", "use --key, as in --key alice"),
    ("reset", "--all", "name a rule without a key, which resets all its keys"),
    ("explain", "--domain", "give the domain as the first argument"),
    (CLIENTS, "-p --port --host --url --address --addr --admin --server", "use --member HOST:PORT"),
    (CLIENTS, "--token", "use --token-file, which keeps the token out of the process list"),
];
/// The subcommands that call a running member.
const CLIENTS: &str = "explain console top denied reset ban exempt usage";

fn has_word(words: &str, word: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}

fn is_missing(path: &Path) -> bool {
    let error = path.symlink_metadata().err();
    error.is_some_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// The error for a word in place of the configuration that is probably meant as a command; `None`
/// if it names a file or looks like a path.
fn not_a_command(path: &Path) -> Option<String> {
    let word = path.to_str()?;
    if word.is_empty() || word.starts_with('-') || word.contains(['.', '/']) || !is_missing(path) {
        return None;
    }
    let mut command = command();
    // Building adds clap's own `help` subcommand.
    command.build();
    if command.find_subcommand(word).is_some() {
        return Some(misplaced(word));
    }
    let names = Vec::from_iter(command.get_subcommands().map(clap::Command::get_name));
    let advice = suggestion(word, &names).map_or(String::new(), |text| format!("{text}\n"));
    Some(format!(
        "error: `{word}` is neither a command nor an existing file.\n{advice}\
         The commands are: {}.",
        names.join(", ")
    ))
}

fn misplaced(name: &str) -> String {
    format!(
        "error: the command `{name}` must be the first argument.\n\n{}",
        examples::of(name)
    )
    .trim_end()
    .to_owned()
}

/// Advice for an unknown `word`, from the first of these that fits: another program's command, a
/// YAML file of that name, a misspelt or shortened subcommand among `names`, or a misspelling of
/// another program's command.
fn suggestion(word: &str, names: &[&str]) -> Option<String> {
    let advice_for = |word: &str| {
        let found = COMMANDS.iter().find(|(words, _)| has_word(words, word));
        found.map(|(_, advice)| (*advice).to_owned())
    };
    if let Some(advice) = advice_for(word) {
        return Some(advice);
    }
    let file = similar_file(Path::new(word));
    if let Some(file) = file.filter(|file| stem(file) == Some(word)) {
        return Some(format!("Did you mean `gabiond {}`?", file.display()));
    }
    let completed = names.iter().copied().find(|name| name.starts_with(word));
    if let Some(name) = nearest(word, names.iter().copied()).or(completed) {
        return Some(format!("Did you mean `gabiond {name}`?"));
    }
    let others = COMMANDS.iter().flat_map(|(words, _)| words.split(' '));
    advice_for(nearest(word, others)?)
}

/// The warning for a `--log` such as `warning`, which is a valid filter for a module of that name,
/// and therefore hides every line.
pub(super) fn not_a_level(filter: &str) -> Option<String> {
    let is_word = !filter.is_empty() && filter.chars().all(|c| c.is_ascii_alphabetic());
    let is_level = filter.parse::<LevelFilter>().is_ok();
    (is_word && !is_level && !filter.starts_with("gabion")).then(|| {
        format!(
            "warning: `{filter}` is not a log level, so only a module of that name is logged. The \
             levels are error, warn, info, debug and trace."
        )
    })
}

/// Improves the `error` from loading the configuration that the first argument names.
pub(super) fn unloaded(path: &Path, error: String) -> String {
    not_a_command(path).unwrap_or_else(|| with_file_advice(Some(path), error))
}

/// Adds advice to the `error` from loading a configuration, if the `file` was probably not meant.
pub(super) fn with_file_advice(file: Option<&Path>, error: String) -> String {
    let Some(file) = file else {
        return error;
    };
    if is_missing(file) {
        return match similar_file(file) {
            Some(similar) => format!("{error}\nDid you mean {}?", similar.display()),
            None => format!("{error}\nTo write a first configuration, run: gabiond init"),
        };
    }
    error
}

/// A YAML file beside `missing` whose name is nearly the same, apart from its suffix.
fn similar_file(missing: &Path) -> Option<PathBuf> {
    // Joining turns the empty parent of a bare name into the working directory.
    let folder = Path::new(".").join(missing.parent()?);
    let mut files = Vec::new();
    for entry in folder.read_dir().ok()?.take(FOLDER_ENTRIES_MAX).flatten() {
        let name = PathBuf::from(entry.file_name());
        if name
            .extension()
            .is_some_and(|suffix| suffix == "yaml" || suffix == "yml")
        {
            files.push(name);
        }
    }
    files.sort();
    let near = nearest(stem(missing)?, files.iter().filter_map(|file| stem(file)))?;
    let name = files.iter().find(|file| stem(file) == Some(near))?;
    Some(missing.with_file_name(name))
}

fn stem(path: &Path) -> Option<&str> {
    path.file_stem()?.to_str()
}

/// The error for a `folder` that the man pages cannot be written to, as in `gabiond man check`.
pub(super) fn not_a_man_folder(folder: &Path, error: &std::io::Error) -> String {
    let message = format!("{}: {error}", folder.display());
    match command().find_subcommand(folder) {
        Some(name) => format!("{message}\nTo read about one command, run: gabiond {name} --help"),
        None if is_missing(folder) => format!("{message}. Create the folder first"),
        None => message,
    }
}

/// Improves clap's `error` about the command line `words`.
pub(super) fn usage_error(mut error: clap::Error, words: &[OsString]) -> String {
    let words = Vec::from_iter(words.iter().skip(1).map(|word| word.to_string_lossy()));
    let root = command();
    let first = words.first().map_or("", |word| word);
    let subcommand = root.find_subcommand(first).map(clap::Command::get_name);
    let unexpected = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(word)) if error.kind() == ErrorKind::UnknownArgument => {
            word.clone()
        }
        _ => String::new(),
    };
    if subcommand.is_none() {
        // In `gabiond help WORD`, the second word is the one that was meant as a command.
        let topic = if first == "help" { words.get(1) } else { None };
        if let Some(message) = not_a_command(Path::new(topic.map_or(first, |word| word))) {
            return message;
        }
        let is_command =
            |word: &str| root.find_subcommand(word).is_some() && is_missing(Path::new(word));
        if let Some(name) = words.iter().find(|word| is_command(word)) {
            return misplaced(name);
        }
        // clap calls a second word a subcommand, whatever it is.
        if let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) {
            return format!(
                "error: unexpected argument '{word}'. gabiond serves one file, whose rules_file \
                 can name more files of rules.\n\n{}",
                examples::of("")
            );
        }
    }
    if let Some(tip) = tip(subcommand, &unexpected) {
        // clap's own guess, which it also puts in the usage line, goes by spelling alone.
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
        let tips = ContextValue::StyledStrs(vec![tip.into()]);
        error.insert(ContextKind::Suggested, tips);
    } else if unexpected.starts_with("--") {
        // clap would explain how to pass the option as a value, which is hardly ever meant.
        error.remove(ContextKind::Suggested);
    }
    if words.is_empty() {
        return format!("{error}\n{FIRST_STEPS}");
    }
    format!("{error}\n{}", examples::of(subcommand.unwrap_or("")))
}

/// What to write instead of the `unexpected` argument of a subcommand, or of the server.
fn tip(subcommand: Option<&str>, unexpected: &str) -> Option<&'static str> {
    if unexpected.is_empty() {
        return None;
    }
    if subcommand == Some("demo") {
        return Some(
            "the demo takes no arguments, and prints the free ports that it uses; for rules of \
             your own, run gabiond init",
        );
    }
    let without_dashes = unexpected.trim_start_matches('-');
    if subcommand.is_none() && command().find_subcommand(without_dashes).is_some() {
        return Some(
            "write the command first and without dashes, as in gabiond check gabiond.yaml",
        );
    }
    let (_, _, tip) = OPTIONS.iter().find(|(commands, options, _)| {
        has_word(commands, subcommand.unwrap_or("-")) && has_word(options, unexpected)
    })?;
    Some(tip)
}
