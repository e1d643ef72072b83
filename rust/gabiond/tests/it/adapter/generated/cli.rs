//! Generates the sections of `docs/reference/cli.md` from the definitions behind `--help`.

use clap::{Arg, Command, CommandFactory as _};
use gabion_server::cli::Arguments;

use crate::common::stdout;

const CALLS_A_MEMBER: &str = "The command calls a running Gabion (a member) at `127.0.0.1:9090`, \
    unless you add [connection options](#connection-options).\n\n";

fn is_connection_option(argument: &Arg) -> bool {
    argument.get_help_heading() == Some("Connection options")
}

fn item(argument: &Arg) -> String {
    let mut names = vec![argument.to_string()];
    names.extend(argument.get_short().map(|short| format!("-{short}")));
    for alias in argument.get_visible_aliases().unwrap_or_default() {
        names.push(format!("--{alias}"));
    }
    let help = argument.get_help().unwrap();
    let mut text = format!("- `{}`: {help}.", names.join("`, `"));
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = Vec::from_iter(values.iter().map(|value| value.get_name()));
        if !values.is_empty() {
            text += &format!(" Values: `{}`.", values.join("`, `"));
        }
        if let [default] = argument.get_default_values() {
            text += &format!(" Default: `{}`.", default.display());
        }
    }
    if let Some(variable) = argument.get_env() {
        text += &format!(" Variable: `{}`.", variable.display());
    }
    text + "\n"
}

/// The examples in a command's help, which the binary adds to the definitions.
fn examples(command: &Command) -> String {
    let help = match command.get_name() {
        "gabiond" => stdout(&["--help"]),
        name => stdout(&[name, "--help"]),
    };
    let (_, examples) = help.split_once("\nExamples:\n").unwrap();
    let lines = examples.lines().take_while(|line| !line.is_empty());
    Vec::from_iter(lines.map(str::trim)).join("\n")
}

fn purpose(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about()).unwrap();
    format!("{}.", about.to_string().trim_end_matches('.'))
}

/// The syntax, purpose, options and examples of some commands that have the same options.
fn section(commands: &[&Command]) -> String {
    let mut text = String::new();
    for &command in commands {
        let usage = command.clone().render_usage();
        text += &format!("```text\n{usage}\n```\n\n{}\n\n", purpose(command));
    }
    let command = commands[0];
    if command.get_arguments().any(is_connection_option) {
        text += CALLS_A_MEMBER;
    }
    let listed = command.get_arguments().filter(|argument| {
        !is_connection_option(argument)
            && !["help", "version"].contains(&argument.get_id().as_str())
    });
    let options: String = listed.map(item).collect();
    if !options.is_empty() {
        text += &format!("{options}\n");
    }
    if let Some(notes) = command.get_after_help() {
        text += &format!("{notes}\n\n");
    }
    let examples = Vec::from_iter(commands.iter().copied().map(examples));
    format!("{text}```sh\n{}\n```\n", examples.join("\n"))
}

#[test]
fn the_page_of_commands_is_current() {
    let mut root = Arguments::command().disable_help_subcommand(true);
    root.build();
    super::check_page("docs/reference/cli.md", |what| match what {
        "serve" => section(&[&root]),
        "commands" => {
            let mut commands = Vec::from_iter(root.get_subcommands());
            commands.retain(|command| !command.is_hide_set());
            let groups = commands.chunk_by(|a, b| a.get_arguments().eq(b.get_arguments()));
            let sections = groups.map(|group| {
                let names = Vec::from_iter(group.iter().map(|command| command.get_name()));
                format!("## `{}`\n\n{}", names.join("` and `"), section(group))
            });
            Vec::from_iter(sections).join("\n")
        }
        "connection" => {
            let options = root.find_subcommand("top").unwrap().get_arguments();
            let options = options.filter(|argument| is_connection_option(argument));
            options.map(item).collect()
        }
        other => panic!("nothing generates {other}"),
    });
}
