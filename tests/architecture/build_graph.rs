//! Checks that all development builds share one build of the third-party crates, and that shipped
//! builds contain no test support.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::process::Command;

use holdfast_core::testing::sample;
use serde_json::Value;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The pages whose Cargo commands a developer runs one after the other.
const PAGES: [&str; 7] = [
    "README.md",
    "CONTRIBUTING.md",
    "docs/start/quick-start.md",
    "docs/develop/agent-testing.md",
    "docs/develop/architecture.md",
    "docs/develop/simulation.md",
    "docs/develop/testing.md",
];

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(ROOT).join(path)).unwrap()
}

/// Returns the units that a Cargo command would compile, without compiling them.
fn units(command: &str) -> Vec<Value> {
    let mut cargo = Command::new(env!("CARGO"));
    // `cargo run` compiles what `cargo build` does, but cannot print its unit graph.
    let command = command.strip_prefix("run").map_or(command.into(), |rest| format!("build{rest}"));
    cargo.current_dir(ROOT).args(command.split_whitespace()).arg("--locked");
    // No stable command reports the profile and the dependencies of each unit.
    cargo.args(["--unit-graph", "-Zunstable-options"]).env("RUSTC_BOOTSTRAP", "1");
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    let mut graph: Value = serde_json::from_slice(&output.stdout).unwrap();
    serde_json::from_value(graph["units"].take()).unwrap()
}

/// Returns a hash of everything that makes Cargo compile a unit separately: its target, features,
/// profile and dependencies.
fn fingerprint(units: &[Value], index: usize, known: &mut BTreeMap<usize, u64>) -> u64 {
    if let Some(hash) = known.get(&index) {
        return *hash;
    }
    let unit = &units[index];
    let mut profile = unit["profile"].clone();
    // `dev` and `test` share their artifacts as long as their settings are equal.
    profile["name"].take();
    let dependencies = unit["dependencies"].as_array().unwrap().iter();
    let indices = dependencies.map(|one| usize::try_from(one["index"].as_u64().unwrap()).unwrap());
    let dependencies: BTreeSet<u64> = indices.map(|one| fingerprint(units, one, known)).collect();
    let own = [&unit["pkg_id"], &unit["target"], &unit["mode"], &unit["features"], &profile];
    let mut hasher = DefaultHasher::new();
    (own.map(Value::to_string), dependencies).hash(&mut hasher);
    known.insert(index, hasher.finish());
    hasher.finish()
}

/// Returns the units of a command whose package id starts with `source`, by their fingerprints.
/// Each is described by its package and features.
fn compiled(command: &str, source: &str) -> BTreeMap<u64, String> {
    let units = units(command);
    let mut known = BTreeMap::new();
    let package = |index: usize| units[index]["pkg_id"].as_str().unwrap();
    let selected = (0..units.len()).filter(|index| package(*index).starts_with(source));
    let described = selected.map(|index| {
        let name = package(index).rsplit('#').next().unwrap();
        (fingerprint(&units, index, &mut known), format!("{name} {}", units[index]["features"]))
    });
    described.collect()
}

/// Asserts that `command` compiles no unit from `source` that `cargo test --workspace` does not.
fn assert_shares_units(command: &str, source: &str, workspace: &BTreeMap<u64, String>) {
    let mut own = compiled(command, source);
    own.retain(|fingerprint, _| !workspace.contains_key(fingerprint));
    // The other units differ only in a dependency or in their profile.
    let causes = own.values().filter(|unit| workspace.values().all(|other| other != *unit));
    let wanted = causes.flat_map(|unit| {
        workspace.values().filter(|other| other.split(' ').next() == unit.split(' ').next())
    });
    assert!(
        own.is_empty(),
        "`cargo {command}` compiles {} units again. Use no profile override in `test`, and give \
         these crates these features in src/workspace-hack/Cargo.toml: {:#?}",
        own.len(),
        wanted.collect::<BTreeSet<_>>()
    );
}

/// Returns the `cargo run`, `cargo build` and `cargo test` commands of a text, without `cargo` and
/// without the arguments for the program.
fn cargo_commands(text: &str) -> Vec<String> {
    let text = text.replace("\\\n", " ");
    let commands = text.split("cargo ").skip(1).map(|rest| {
        let words = rest.split(['`', '\n', '#', '&']).next().unwrap().split_whitespace();
        words.take_while(|word| *word != "--").collect::<Vec<_>>().join(" ")
    });
    let compiles = |command: &String| {
        ["run", "build", "test"].contains(&command.split(' ').next().unwrap_or_default())
    };
    commands.filter(compiles).collect()
}

#[test]
fn the_tests_reuse_every_unit_of_the_demo() {
    assert_shares_units("run", "", &compiled("test --workspace", ""));
}

#[test]
fn documented_commands_and_the_tests_of_each_crate_share_all_third_party_units() {
    let mut commands: BTreeSet<String> =
        PAGES.iter().flat_map(|page| cargo_commands(&read(page))).collect();
    commands.retain(|command| !command.contains("--release") && !command.contains("--profile"));
    assert!(commands.contains("test --workspace") && commands.len() > 8, "{commands:?}");
    for entry in std::fs::read_dir(Path::new(ROOT).join("src")).unwrap().map(Result::unwrap) {
        if entry.path().join("lib.rs").exists() && entry.file_name() != "workspace-hack" {
            commands.insert(format!("test -p holdfast-{} --lib", entry.file_name().display()));
        }
    }
    let workspace = compiled("test --workspace", "registry+");
    for command in sample(commands) {
        assert_shares_units(&command, "registry+", &workspace);
    }
}

#[test]
fn shipped_builds_contain_no_test_support() {
    let sources = [
        "deploy/release",
        "deploy/container/build",
        "docs/install/by-hand.md",
        "docs/install/agent.md",
    ];
    for source in sources {
        let text = read(source)
            .replace("\"$server_profile\"", "dist")
            .replace("\"$agent_profile\"", "agent");
        let mut commands = cargo_commands(&text);
        commands.retain(|command| {
            command.contains("--profile dist") || command.contains("--profile agent")
        });
        assert!(!commands.is_empty(), "{source} builds nothing");
        for command in commands {
            // The features do not depend on the target, which may not be installed.
            let command = command.split(" --target").next().unwrap().replace(" --locked", "");
            for unit in compiled(&command, "").into_values() {
                let words = ["\"testing\"", "\"test-util\"", "workspace-hack", "inject-bugs"];
                assert!(!words.iter().any(|word| unit.contains(word)), "{source}: {unit}");
            }
        }
    }
}
