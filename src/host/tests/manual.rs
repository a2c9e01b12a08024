//! Tests that the commands in the README, the manual, the product's messages and `deploy` exist.

use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory as _};
use holdfast_core::testing::reference::repository;

use crate::Cli;

/// Shell words after which another command starts.
const SEPARATORS: [&str; 8] = ["|", "\\|", "||", "&&", ";", "&", "{", "--"];
/// Shell words that can precede the name of a program.
const PREFIXES: [&str; 8] = ["$", "sudo", "exec", "if", "then", "until", "while", "do"];
/// Text after which the name of a program starts a command, and is not that of a user or a service.
const INTRODUCTIONS: [&str; 13] =
    ["\n", "\"", "'", "(", "[", ">", "  ", ": ", "bin/", "-- ", "exec ", "run ", "with "];

fn programs() -> [Command; 2] {
    let mut agent = holdfast_agent::cli::command();
    // The manual also covers the commands that are compiled only for Windows.
    if cfg!(not(windows)) {
        let actions = [Command::new("install"), Command::new("uninstall")];
        agent = agent.subcommand(Command::new("service").subcommands(actions));
        agent = agent.subcommand(Command::new("msi"));
    }

    [Cli::command(), agent].map(|mut program| {
        program.build();
        program
    })
}

/// Returns the files below `dir`, except for the decision records, which describe the past, and for
/// test code.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if ["decisions", "tests", "tests.rs", "fuzzing.rs"].iter().any(|name| path.ends_with(name))
        {
            continue;
        }
        paths.extend(if path.is_dir() { files(&path) } else { vec![path] });
    }

    paths
}

/// Returns the code spans of a page and the lines of its code blocks, with continuations joined.
fn snippets(page: &str) -> Vec<String> {
    let mut prose = String::new();
    let mut code = String::new();
    let mut in_block = false;
    for line in page.split_inclusive('\n') {
        if line.trim_start().starts_with("```") {
            in_block = !in_block;
        } else if in_block {
            code += line.strip_suffix("\\\n").unwrap_or(line);
        } else {
            prose += line;
        }
    }

    let spans = prose.split("\n\n").flat_map(|paragraph| paragraph.split('`').skip(1).step_by(2));
    code.lines().chain(spans).map(str::to_owned).collect()
}

/// Splits a line of shell into commands, each starting with the name of its program.
fn commands(snippet: &str) -> Vec<Vec<String>> {
    let spaced = snippet.replace("$(", " ; ").replace([')', ';'], " ; ");
    let words: Vec<_> =
        spaced.split_whitespace().take_while(|word| !word.starts_with('#')).collect();

    let is_prefix = |word: &&&str| PREFIXES.contains(word) || word.contains('=');
    words
        .split(|word| SEPARATORS.contains(word))
        .map(|words| words.iter().skip_while(is_prefix).map(|word| (*word).to_owned()).collect())
        .collect()
}

/// Returns the first argument that names a subcommand or a long flag that does not exist.
fn unknown_word<'a>(program: &Command, arguments: &'a [String]) -> Option<&'a str> {
    let mut command = program;
    let mut words = arguments.iter().map(|word| word.trim_matches(['[', ']']));
    while let Some(word) = words.next() {
        if word.starts_with('-') {
            let name = word.split(['=', '{']).next().unwrap();
            let flag = command.get_arguments().find(|arg| {
                let aliases = arg.get_all_aliases().unwrap_or_default();
                let mut longs = arg.get_long().into_iter().chain(aliases);
                longs.any(|long| name == format!("--{long}"))
                    || arg.get_short().is_some_and(|short| name == format!("-{short}"))
            });
            match flag {
                Some(flag) if flag.get_action().takes_values() && name == word => {
                    words.next();
                }
                None if word.starts_with("--") => return Some(word),
                _ => {}
            }
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if command.has_subcommands() {
            // Any other word is a placeholder, after which the command is unknown.
            let is_name = word.starts_with(|first: char| first.is_ascii_lowercase())
                && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
            return is_name.then_some(word);
        }
    }

    None
}

/// Returns the text from each mention of a program in a source file, a template or a script to the
/// end of its quotation. Messages do not always put a command in backticks.
fn mentions(file: &str) -> Vec<String> {
    let lines = file.lines().take_while(|line| *line != "mod tests {");
    let lines: Vec<_> = lines.map(|line| line.trim_start_matches([' ', '/', '!', '#'])).collect();
    let text = lines.join("\n").replace("\\\n", "");

    let mut mentions = Vec::new();
    for (offset, _) in text.match_indices("holdfast") {
        let (before, rest) = text.split_at(offset);
        let mention = if before.ends_with('`') {
            rest.split('`').next()
        } else if before.ends_with("b\"") || rest.starts_with("holdfast command\"") {
            // These are a domain separation string and the title of a column.
            None
        } else if INTRODUCTIONS.iter().any(|introduction| before.ends_with(introduction)) {
            rest.split(['\n', '"', '\'', '`', '<', ')', ']', ',', '\\']).next()
        } else {
            None
        };
        mentions.extend(mention.map(|text| text.trim_end_matches('.').to_owned()));
    }

    mentions
}

/// Returns the number of Holdfast commands in the snippets, and their unknown words.
fn check(programs: &[Command], snippets: &[String]) -> (usize, Vec<String>) {
    let mut count = 0;
    let mut unknown = Vec::new();
    for words in snippets.iter().flat_map(|snippet| commands(snippet)) {
        let Some((path, arguments)) = words.split_first() else { continue };
        let name = path.rsplit('/').next().unwrap().trim_end_matches(".exe");
        let Some(program) = programs.iter().find(|program| program.get_name() == name) else {
            continue;
        };

        // Domain separation strings, such as `holdfast receipt v1`, are not commands.
        if arguments.iter().any(|word| word == "v1") {
            continue;
        }

        count += 1;
        let word = unknown_word(program, arguments);
        unknown.extend(word.map(|word| format!("{word} in {}", words.join(" "))));
    }

    (count, unknown)
}

/// Checks the commands that `extract` finds in the files, and returns their number.
fn assert_commands_exist(paths: &[PathBuf], extract: fn(&str) -> Vec<String>) -> usize {
    let programs = programs();
    let mut total = 0;
    let mut problems = Vec::new();
    for path in paths {
        let bytes = std::fs::read(path).unwrap();
        let (count, unknown) = check(&programs, &extract(&String::from_utf8_lossy(&bytes)));
        total += count;
        problems.extend(unknown.iter().map(|word| format!("{}: unknown {word}", path.display())));
    }

    assert!(problems.is_empty(), "{problems:#?}");
    total
}

#[test]
fn commands_in_the_manual_exist() {
    let mut pages = files(&repository().join("docs"));
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.extend(["README.md", "CHANGELOG.md"].map(|name| repository().join(name)));

    let total = assert_commands_exist(&pages, snippets);
    assert!(total >= 300, "only {total} commands were found");
}

#[test]
fn commands_in_messages_templates_and_deployment_files_exist() {
    let paths = ["src", "proto", "deploy"].map(|dir| files(&repository().join(dir))).concat();
    let total = assert_commands_exist(&paths, mentions);
    assert!(total >= 300, "only {total} commands were found");
}

#[test]
fn unknown_commands_in_messages_are_detected() {
    let programs = programs();
    for (file, word) in [
        ("\"run `holdfast root-key \\\n    open`\"", Some("open")),
        ("/// See `holdfast\n/// operator status`.", Some("operator")),
        ("\"it is sealed (holdfast operator unseal)\"", Some("operator")),
        ("<code>holdfast user grant --nothing</code>", Some("--nothing")),
        ("ExecStart=/usr/bin/holdfast sync", Some("sync")),
        ("runuser -u holdfast -- holdfast server check-config", None),
    ] {
        let (count, unknown) = check(&programs, &mentions(file));
        let first_unknown = unknown.first().and_then(|problem| problem.split(' ').next());
        assert_eq!((count, first_unknown), (1, word), "{file}");
    }
}

#[test]
fn unknown_subcommands_and_flags_are_detected() {
    let programs = programs();
    for (page, word) in [
        ("Run `holdfast\nrestore FILE`.", Some("restore")),
        ("`holdfast -o json approval grant 1`", Some("grant")),
        ("```sh\nsudo holdfast key find ID \\\n  --nothing\n```\n", Some("--nothing")),
        ("```sh\nid=$(cat x | holdfast-agent status --nothing)\n```\n", Some("--nothing")),
        ("`holdfast audit list --action=disclose | jq --raw-output .`", None),
        ("`holdfast --ca FILE key ...`", None),
        ("`holdfast COMMAND --help`", None),
    ] {
        let (count, unknown) = check(&programs, &snippets(page));
        let first_unknown = unknown.first().and_then(|problem| problem.split(' ').next());
        assert_eq!((count, first_unknown), (1, word), "{page}");
    }
}
