//! Builds the binaries with injected bugs in a separate target directory.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;

/// Cargo target directory, which keeps these binaries apart from regular builds.
const TARGET_DIR: &str = "target/inject-bugs";
/// Cargo setting that shares the intermediate files with regular builds, so that third-party crates
/// are not compiled twice.
const BUILD_DIR: &str = "build.build-dir='target'";

/// The binaries that contain the injected bugs.
#[derive(Debug, Clone)]
pub struct Programs {
    /// The `holdfast` binary.
    pub server: PathBuf,
    /// The test binary of `tests/simulation`.
    pub simulation: PathBuf,
}

impl Programs {
    /// Uses the given binaries, and builds the missing ones with cargo in the current directory.
    pub fn find(server: Option<PathBuf>, simulation: Option<PathBuf>) -> anyhow::Result<Self> {
        let programs = match (server, simulation) {
            (Some(server), Some(simulation)) => Self { server, simulation },
            (server, simulation) => {
                let new_programs = cargo_build()?;
                Self {
                    server: server.unwrap_or(new_programs.server),
                    simulation: simulation.unwrap_or(new_programs.simulation),
                }
            }
        };

        ensure_has_injected_bugs(&programs.server)?;
        Ok(programs)
    }
}

fn ensure_has_injected_bugs(server: &Path) -> anyhow::Result<()> {
    let output = Command::new(server)
        .arg("--version")
        .output()
        .with_context(|| server.display().to_string())?;
    let version = String::from_utf8_lossy(&output.stdout).into_owned();

    let injected = version.contains("INJECTED BUGS");
    anyhow::ensure!(injected, "{} has no injected bugs: {}", server.display(), version.trim());
    Ok(())
}

/// Builds both binaries with one command. Building the integration test is enough, because cargo
/// then builds the package's programs too.
fn cargo_build() -> anyhow::Result<Programs> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["test", "--no-run", "--locked", "-p", "holdfast", "--test", "simulation"])
        .args(["--features", "inject-bugs", "--target-dir", TARGET_DIR, "--config", BUILD_DIR])
        .arg("--message-format=json-render-diagnostics")
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("running cargo")?;
    anyhow::ensure!(output.status.success(), "building the injected bugs: {}", output.status);

    let messages = String::from_utf8_lossy(&output.stdout);
    let find_program = |name| {
        find_executable(&messages, name).with_context(|| format!("cargo names no program {name}"))
    };
    Ok(Programs { server: find_program("holdfast")?, simulation: find_program("simulation")? })
}

/// Returns the executable that cargo's JSON messages report for a target.
fn find_executable(messages: &str, name: &str) -> Option<PathBuf> {
    messages
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .filter_map(|message: serde_json::Value| {
            if message.pointer("/target/name")?.as_str()? != name {
                return None;
            }
            message.get("executable")?.as_str().map(PathBuf::from)
        })
        .next_back()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executable_is_found_in_cargo_messages() {
        let messages = r#"{"reason":"compiler-artifact","target":{"name":"holdfast"},"executable":null}
{"reason":"compiler-artifact","target":{"name":"holdfast"},"executable":"/t/holdfast"}
{"reason":"compiler-artifact","target":{"name":"other"},"executable":"/t/other"}
no json
{"reason":"build-finished","success":true}"#;

        assert_eq!(find_executable(messages, "holdfast"), Some(PathBuf::from("/t/holdfast")));
        assert_eq!(find_executable(messages, "simulation"), None);
    }
}
