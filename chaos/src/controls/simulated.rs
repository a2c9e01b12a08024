//! Runs one simulation seed in a separate process.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use tokio::process::Command;

use super::SeedResult;
use crate::env::BUG_ENV;
use crate::simulate::SEED_TIMEOUT;

/// Runs a seed and writes its output to a file.
pub(super) fn run(
    program: &Path,
    bug: Option<&str>,
    faults: &str,
    seed: u64,
    output_path: &Path,
) -> anyhow::Result<SeedResult> {
    let file = File::create(output_path).with_context(|| output_path.display().to_string())?;
    let mut command = Command::new(program);
    command
        .args(["--exact", "seeds::one_seed", "--nocapture", "--test-threads=1"])
        .env(BUG_ENV, bug.unwrap_or_default())
        .env("HOLDFAST_SIM_SEED", seed.to_string())
        .env("HOLDFAST_SIM_FAULTS", faults)
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .kill_on_drop(true);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let exit_status = runtime.block_on(async {
        let mut child =
            command.spawn().with_context(|| format!("running {}", program.display()))?;
        // A hung child is killed when it is dropped.
        match tokio::time::timeout(SEED_TIMEOUT, child.wait()).await {
            Ok(status) => status.map(Some).context("waiting"),
            Err(_) => Ok(None),
        }
    })?;

    let text = std::fs::read_to_string(output_path)?;
    if exit_status.is_some()
        && let Some(result) = parse_result(&text)
    {
        return Ok(result);
    }

    let name = if exit_status.is_some() { "crash" } else { "hang" };
    let last_line = text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
    Ok(SeedResult { checkers: vec![name.to_owned()], what: last_line.to_owned(), operations: 0 })
}

/// Parses the `SIMULATED` line of a run's output. Returns `None` if there is no such line.
fn parse_result(text: &str) -> Option<SeedResult> {
    let line = text.lines().find_map(|line| line.split_once("SIMULATED ").map(|(_, rest)| rest))?;
    let (fields, outcome) = line.split_once("; ")?;

    let counts: std::collections::BTreeMap<&str, &str> =
        fields.split(' ').filter_map(|word| word.split_once('=')).collect();
    let parse_count =
        |name| counts.get(name).and_then(|times| times.parse::<u64>().ok()).unwrap_or(0);

    let checker = outcome.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    let checkers = match checker {
        Some((checker, _)) => vec![checker.to_owned()],
        None if outcome == "all is well" => Vec::new(),
        None => vec!["unknown".to_owned()],
    };

    Some(SeedResult {
        checkers,
        what: outcome.to_owned(),
        operations: parse_count("escrows") + parse_count("disclosures"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checker_and_operation_count_are_parsed_from_seed_output() {
        let line = |end: &str| {
            format!(
                "x\ntest one ... SIMULATED seed=3 hash=0 wall=1s escrows=9 disclosures=2 kills=1; \
                 {end}\n"
            )
        };

        let result = parse_result(&line("[lost] n1 lost; all")).unwrap();
        assert_eq!((result.checkers, result.operations), (vec!["lost".to_owned()], 11));
        assert_eq!(parse_result(&line("all is well")).unwrap().checkers, [""; 0]);
        assert_eq!(parse_result(&line("something")).unwrap().checkers, ["unknown"]);
        assert_eq!(parse_result("panicked"), None);
    }
}
