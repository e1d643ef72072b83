//! The examples in each command's help, which also follow its usage errors.

use std::fmt::Write as _;

/// The command, the purpose, and what follows `gabiond`. The empty command is the server itself.
#[rustfmt::skip]
const EXAMPLES: &[(&str, &str, &str)] = &[
    ("", "See a shared limit at work", "demo"),
    ("", "Write gabiond.yaml", "init"),
    ("", "Serve gabiond.yaml", "gabiond.yaml"),
    ("demo", "Run the demo", "demo"),
    ("init", "Write gabiond.yaml", "init"),
    ("init", "Write another file", "init limits.yaml"),
    ("check", "Validate a file", "check gabiond.yaml"),
    ("check", "Preview a reload", "check new.yaml --diff gabiond.yaml"),
    ("explain", "Ask whether alice would be admitted now", "explain api user=alice"),
    ("explain", "Ask a file instead of a member", "explain api user=alice --config gabiond.yaml"),
    ("replay", "Try a limit for each address", "replay access.log --rate 10r/s --burst 20"),
    ("replay", "Find a limit", "replay access.log --suggest"),
    ("import", "Convert a directory", "import ratelimit/config"),
    ("console", "Print the link for gabiond on this machine", "console"),
    ("console", "Print the link for nginx", "console --member http://127.0.0.1:8000/gabion"),
    ("top", "Watch until Ctrl-C", "top"),
    ("top", "Print one page", "top -n 1"),
    ("denied", "See who is being denied", "denied"),
    ("denied", "See what happened to alice in the last day", "denied --key alice"),
    ("reset", "Give alice her full limit again", "reset per-user user=alice"),
    ("reset", "Reset every key of the rule per-user", "reset per-user --yes"),
    ("ban", "Deny a network for an hour", "ban 203.0.113.0/24 --for 1h"),
    ("ban", "Deny alice under the rule per-user", "ban per-user alice --for 1h"),
    ("ban", "End her ban early", "ban per-user alice --lift"),
    ("ban", "List the bans", "ban --list"),
    ("exempt", "Let alice exceed the rule per-user for a day", "exempt per-user alice --for 1d"),
    ("exempt", "End her exemption early", "exempt per-user alice --lift"),
    ("exempt", "List the exemptions", "exempt --list"),
    ("grant", "Give alice 500 more calls", "grant per-user alice 500 --id T-17 --reason outage"),
    ("correct", "Add 20 calls to alice's last period; -20 would remove them",
        "correct per-user alice 20 --previous --id T-18 --reason unmetered"),
    ("usage", "Show what alice has used under the rule per-user", "usage per-user alice"),
    ("usage", "Export the last period of every customer", "usage --lookup plan --previous --csv"),
    ("keygen", "Write gossip.keys and counters.secret", "keygen /etc/gabion"),
    ("app", "Validate the policy of the application shop", "app check shop --policy limits.yaml"),
    ("licenses", "Print the notices", "licenses"),
    ("completions", "Print the script for bash to source", "completions bash"),
    ("man", "Print the main page", "man"),
    ("man", "Install all pages", "man /usr/local/share/man/man1"),
];

/// The examples of a command, under their heading.
pub(super) fn of(command: &str) -> String {
    let mut text = String::new();
    for (_, purpose, line) in EXAMPLES.iter().filter(|(name, ..)| *name == command) {
        if text.is_empty() {
            text.push_str("Examples:");
        }
        let _ = write!(text, "\n  # {purpose}\n  gabiond {line}");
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
            let lines = examples.lines().take_while(|line| !line.is_empty());
            let lines = Vec::from_iter(lines.filter(|line| !line.starts_with("  #")));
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
