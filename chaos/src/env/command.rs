//! Runs external programs and captures their output for error messages.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};

/// Time after which a program counts as hung. It is long because a backup or a restore has to
/// process all data of a run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the path of a program if it is installed.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let sbin = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(sbin)
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

fn checked_stdout(program: &str, args: &[&str], output: &Output) -> anyhow::Result<String> {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("{program} {}: {}: {}", args.join(" "), output.status, error.trim());
    }
    Ok(text)
}

/// Runs a program to completion and returns its stdout. For use outside the async runtime.
pub fn call_blocking(program: &str, args: &[&str], input: &str) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // Use a separate process group: Ctrl-C in a terminal must reach only the harness, which then
    // cleans up what it has created.
    let mut child =
        command.process_group(0).spawn().with_context(|| format!("running {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).with_context(|| format!("input of {program}"))?;
    }

    let output = child.wait_with_output().with_context(|| format!("waiting for {program}"))?;
    checked_stdout(program, args, &output)
}

/// Runs a program to completion and returns its stdout.
pub async fn call(program: &str, args: &[&str]) -> anyhow::Result<String> {
    call_with(program, args, "").await
}

/// Like [`call`], but writes `input` to the program's stdin.
pub async fn call_with(program: &str, args: &[&str], input: &str) -> anyhow::Result<String> {
    use tokio::io::AsyncWriteExt as _;

    let mut command = tokio::process::Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.process_group(0).spawn().with_context(|| format!("running {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await.with_context(|| format!("input of {program}"))?;
    }

    let output = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output())
        .await
        .with_context(|| format!("{program} {}", args.join(" ")))?
        .with_context(|| format!("waiting for {program}"))?;
    checked_stdout(program, args, &output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_of_a_failed_program_includes_its_stderr() {
        let error = call("sh", &["-c", "echo broken >&2; exit 3"]).await.unwrap_err().to_string();
        assert!(error.contains("broken") && error.contains('3'), "{error}");
        assert_eq!(call_with("cat", &[], "there and back").await.unwrap(), "there and back");
        assert!(find("sh").is_some() && find("no-such-program").is_none());
    }
}
