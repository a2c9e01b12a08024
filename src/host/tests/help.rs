//! Tests of the help of both programs, and of the command reference that is generated from it.

use std::collections::BTreeSet;

use clap::{Arg, Args as _, Command, CommandFactory as _};
use holdfast_core::testing::reference::{assert_current, escape, header, row};

use crate::Cli;
use crate::help::{CONNECTION_SUMMARY, GROUPS};

/// Returns both programs, with their global options propagated to the subcommands.
fn programs() -> [Command; 2] {
    [Cli::command(), holdfast_agent::cli::command()].map(|mut program| {
        program.build();
        program
    })
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
}

/// Returns `command` and all visible commands below it.
fn tree(command: &Command) -> Vec<&Command> {
    std::iter::once(command).chain(visible_subcommands(command).flat_map(tree)).collect()
}

fn description(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about());
    about.map(ToString::to_string).unwrap_or_default()
}

#[test]
fn every_visible_command_is_in_exactly_one_group() {
    let mut program = Cli::command();
    let help = program.render_help().to_string();

    let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    let mut visible: Vec<_> = visible_subcommands(&program).map(Command::get_name).collect();
    grouped.sort_unstable();
    visible.sort_unstable();
    assert_eq!(grouped, visible);

    for command in visible_subcommands(&program) {
        let start = format!("  {} ", command.get_name());
        let summary = command.get_about().unwrap().to_string();
        let lines =
            help.lines().filter(|line| line.starts_with(&start) && line.ends_with(&summary));
        assert_eq!(lines.count(), 1, "{start}: {help}");
    }
}

/// A new administrator must be able to read the list at a glance. Hidden commands count too.
#[test]
fn there_are_at_most_22_top_level_commands_and_no_aliases() {
    let [program, _] = programs();
    let names: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
    assert!(names.contains(&"help") && names.len() <= 22, "{names:?}");
    for command in tree(&program) {
        assert_eq!(command.get_all_aliases().next(), None, "{}", command.get_name());
    }
}

#[test]
fn only_the_programs_help_lists_the_connection_options() {
    let [mut program, _] = programs();
    let full = program.render_long_help().to_string();
    let connection = crate::ConnectionArgs::augment_args(Command::new("connection"));

    for arg in connection.get_arguments() {
        let flag = arg.get_long().unwrap();
        let help = arg.get_help().unwrap().to_string();
        assert!(full.contains(&help) && CONNECTION_SUMMARY.contains(flag), "{flag}: {full}");
        for command in tree(&program).into_iter().skip(1) {
            let command_help = command.clone().render_long_help().to_string();
            assert!(command_help.ends_with(&format!("\n{CONNECTION_SUMMARY}\n")), "{command_help}");
            assert!(!command_help.contains(&help), "{command_help}");
        }
    }
}

#[test]
fn connection_options_are_accepted_at_any_position() {
    for line in [
        "holdfast --addr a:1 --timeout 7 approval key list",
        "holdfast approval --addr a:1 key --timeout 7 list",
        "holdfast approval key list --addr a:1 --timeout 7",
    ] {
        let given = <Cli as clap::Parser>::try_parse_from(line.split(' ')).unwrap().connection;
        assert_eq!((given.addr.as_deref(), given.timeout), (Some("a:1"), 7), "{line}");
    }
}

#[test]
fn long_help_fits_in_100_columns() {
    let mut too_wide = Vec::new();
    for command in programs().iter().flat_map(tree) {
        let help = command.clone().render_long_help().to_string();
        // The value of an environment variable cannot be wrapped, and depends on the caller.
        let lines = help.lines().filter(|line| !line.trim_start().starts_with("[env: "));
        too_wide.extend(lines.filter(|line| line.chars().count() > 100).map(str::to_owned));
    }

    assert!(too_wide.is_empty(), "{too_wide:#?}");
}

#[test]
fn every_example_in_the_help_parses() {
    let mut examples = 0;
    for program in programs() {
        for command in tree(&program) {
            for rest in description(command).split("Example: `").skip(1) {
                let (example, _) = rest.split_once('`').unwrap();
                assert!(example.starts_with(command.get_bin_name().unwrap()), "{example}");
                let parsed = program.clone().try_get_matches_from(example.split_whitespace());
                assert!(parsed.is_ok(), "{example}: {}", parsed.unwrap_err());
                examples += 1;
            }
        }
    }

    assert!(examples >= 30, "only {examples} examples");
}

fn argument_row(arg: &Arg) -> String {
    let mut sentences = Vec::new();
    if let Some(help) = arg.get_long_help().or(arg.get_help()) {
        sentences.extend(help.to_string().split("\n\n").map(str::to_owned));
    }

    if arg.get_action().takes_values() {
        let possible = arg.get_possible_values();
        let possible = possible.iter().filter(|value| !value.is_hide_set());
        let values: Vec<_> = possible.map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            sentences.push(format!("Values: {}", values.join(", ")));
        }
        let defaults = arg.get_default_values().iter();
        sentences.extend(defaults.map(|value| format!("Default: `{}`", value.display())));
    }
    sentences.extend(arg.get_env().map(|name| format!("Environment: `{}`", name.display())));

    let text: String =
        sentences.iter().map(|text| format!("{}. ", text.trim_end_matches('.'))).collect();
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    row(&[&format!("`{short}{arg}`"), &text])
}

/// Formats the sections of `command` and its subcommands. The `inherited` global options are listed
/// only where they are declared, and the server `settings` have a page of their own.
fn sections(command: &Command, inherited: &BTreeSet<&str>, settings: &Command) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let level = "#".repeat(name.split(' ').count().min(3) + 1);
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ").replace("\n       ", "\n");
    let about = escape(&description(command));
    let mut text = format!("\n{level} `{name}`\n\n{about}\n\n```text\n{usage}\n```\n");

    let (configuration, arguments): (Vec<&Arg>, Vec<&Arg>) = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !inherited.contains(arg.get_id().as_str()))
        .filter(|arg| !matches!(arg.get_long(), Some("help" | "version")))
        .partition(|arg| settings.get_arguments().any(|other| other.get_env() == arg.get_env()));
    if !arguments.is_empty() {
        text += &format!("\n{}", header(&["Argument", "Description"]));
        text.extend(arguments.into_iter().map(argument_row));
    }
    if !configuration.is_empty() {
        text +=
            "\nThe command also accepts the flags of the [server settings](configuration.md).\n";
    }

    let globals = command.get_arguments().filter(|arg| arg.is_global_set());
    let globals = globals.map(|arg| arg.get_id().as_str()).collect();
    text.extend(visible_subcommands(command).map(|sub| sections(sub, &globals, settings)));
    text
}

#[test]
fn command_reference_is_current() {
    let settings = holdfast_server::config::Layer::augment_args(Command::new("settings"));
    let mut page = "# Commands\n\n\
        This page lists every command of `holdfast` and `holdfast-agent`. The options of a \
        program\n\
        apply to all of its commands. `--help` prints the same descriptions.\n"
        .to_owned();

    page.extend(programs().iter().map(|program| sections(program, &BTreeSet::new(), &settings)));
    assert_current("commands.md", &page);
}
