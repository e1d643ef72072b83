//! The examples in each command's help, which also follow its usage errors.

use std::fmt::Write as _;

/// Each command, with what follows `gabiond` in its examples. The empty name is the server itself.
#[rustfmt::skip]
const EXAMPLES: &[(&str, &[&str])] = &[
    ("", &["demo", "init", "gabiond.yaml"]),
    ("demo", &["demo"]),
    ("init", &["init", "init limits.yaml"]),
    ("check", &["check gabiond.yaml", "check new.yaml --diff gabiond.yaml"]),
    ("explain", &["explain api user=alice", "explain api user=alice --config gabiond.yaml"]),
    ("replay", &["replay access.log --rate 10r/s --burst 20", "replay access.log --suggest"]),
    ("import", &["import ratelimit/config"]),
    ("top", &["top", "top --member 127.0.0.1:9090 -n 1"]),
    ("denied", &["denied", "denied --key alice"]),
    ("reset", &["reset per-user user=alice", "reset per-user --yes"]),
    ("ban", &["ban 203.0.113.0/24 --for 1h", "ban per-user alice --for 1h",
              "ban per-user alice --lift", "ban --list"]),
    ("exempt", &["exempt per-user alice --for 1d", "exempt per-user alice --lift",
                 "exempt --list"]),
    ("usage", &["usage per-user alice", "usage --lookup plan --previous --csv"]),
    ("keygen", &["keygen /etc/gabion"]),
    ("licenses", &["licenses"]),
    ("completions", &["completions bash"]),
    ("man", &["man", "man /usr/local/share/man/man1"]),
];

/// The examples of a command, under their heading.
pub(super) fn of(command: &str) -> String {
    let mut text = String::new();
    for (_, lines) in EXAMPLES.iter().filter(|(name, _)| *name == command) {
        text.push_str("Examples:");
        for line in *lines {
            let _ = write!(text, "\n  gabiond {line}");
        }
    }
    text
}

/// Ends the help of `gabiond` and of each subcommand with its examples.
pub(super) fn add_to(command: clap::Command) -> clap::Command {
    let notes = command.get_after_help().map(ToString::to_string);
    let help = format!("{}\n\n{}", of(""), notes.unwrap_or_default());
    command.after_help(help).mut_subcommands(|subcommand| {
        let examples = of(subcommand.get_name());
        subcommand.after_help(examples)
    })
}

#[cfg(test)]
mod tests {
    use crate::cli::command;

    #[test]
    fn every_help_has_examples_that_parse() {
        let root = command();
        for page in root.get_subcommands().chain([&root]) {
            let help = page.clone().render_long_help().to_string();
            let (_, examples) = help.split_once("\nExamples:\n").expect(&help);
            let lines = Vec::from_iter(examples.lines().take_while(|line| !line.is_empty()));
            assert!(!lines.is_empty(), "{help}");
            for line in lines {
                let parsed = command().try_get_matches_from(line.split_whitespace());
                let parsed = parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
                if page.get_name() != "gabiond" {
                    assert_eq!(parsed.subcommand_name(), Some(page.get_name()), "{line}");
                }
            }
        }
    }

    #[test]
    fn only_connection_options_are_under_their_heading() {
        let connection = "member token-file ca-file cert-file key-file server-name";
        for page in command().get_subcommands() {
            let is_client = page.get_arguments().any(|a| a.get_long() == Some("member"));
            let grouped = page
                .get_arguments()
                .filter(|argument| argument.get_help_heading() == Some("Connection options"));
            let names = Vec::from_iter(grouped.filter_map(clap::Arg::get_long)).join(" ");
            assert_eq!(names, if is_client { connection } else { "" }, "{page}");
        }
    }
}
