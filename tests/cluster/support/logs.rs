//! Checks of the servers' logs, which run for every test whether or not the test inspects the logs
//! itself.

use holdfast_devtools::local_cluster::LocalCluster;

use crate::support::harness::Harness;

/// The message that a server logs before it exits because of a panic.
pub(crate) const PANIC: &str = "panic; the process ends at once";
/// The message of a panic that occurs before the server has set up logging.
const EARLY_PANIC: &str = "panicked at";

impl Drop for Harness {
    /// Fails the test if any server has panicked, including servers that the test did not inspect.
    /// On any failure, prints the servers' last log lines, which explain it better than the test
    /// can.
    fn drop(&mut self) {
        let panics = panics(&self.cluster);
        // A second panic during unwinding would abort all tests.
        let failed = std::thread::panicking();
        if failed || !panics.is_empty() {
            self.dump_logs();
        }
        assert!(failed || panics.is_empty(), "a server panicked:\n{}", panics.join("\n"));
    }
}

impl Harness {
    fn dump_logs(&self) {
        for node in self.cluster.nodes() {
            let log = std::fs::read_to_string(node.log_path()).unwrap_or_default();
            let lines: Vec<_> = log.lines().filter(|line| !line.is_empty()).collect();
            let last = &lines[lines.len().saturating_sub(40)..];
            println!("--- node {}:\n{}", node.id(), last.join("\n"));
        }
        if let Some(kept) = std::env::var_os("HOLDFAST_TEST_KEEP") {
            let copied = std::process::Command::new("cp")
                .arg("-a")
                .arg(self.cluster.dir())
                .arg(kept)
                .status();
            println!("copied: {copied:?}");
        }
    }
}

/// Returns every log line about a panic, prefixed with its node id.
fn panics(cluster: &LocalCluster) -> Vec<String> {
    let mut panics = Vec::new();
    for node in cluster.nodes() {
        // A node that was never started has no log.
        let log = std::fs::read(node.log_path()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines = log.lines().filter(|line| line.contains(PANIC) || line.contains(EARLY_PANIC));
        panics.extend(lines.map(|line| format!("node {}: {line}", node.id())));
    }
    panics
}
