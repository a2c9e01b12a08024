//! Tests of the agent's memory and CPU usage.

use std::time::Duration;

use tokio::process::Child;

use crate::exit;
use crate::support::machine::{PASSPHRASE, cpu_ticks, machine, stop};

/// Maximum resident memory of the agent, in KiB (15 MB).
const MAX_RESIDENT_KIB: u64 = 15_000_000 / 1024;

/// Returns the resident memory of the agent process, in KiB. For a packaged agent, all resident
/// memory counts. A debug build is several times larger, so only its anonymous (not file-backed)
/// memory counts.
fn resident_kib(agent: &Child) -> u64 {
    let is_released = crate::programs::packaged("holdfast-agent").is_some();
    let name = if is_released { "VmRSS:" } else { "RssAnon:" };
    let status = std::fs::read_to_string(format!("/proc/{}/status", agent.id().unwrap())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn enrolled_service_with_protected_volume_uses_little_memory_and_cpu() {
    let machine = machine("[report]\njitter_s = 0\n").await;
    machine.enrol().await;
    let agent = machine.start().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    machine.run(&["rotate", &disk], "").await.assert_code(exit::OK);
    machine.run(&["report"], "").await.assert_code(exit::OK);
    let used = cpu_ticks(&agent);
    // This sleep is a measurement window for something that must not happen, not a wait for a
    // condition.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let used = cpu_ticks(&agent) - used;
    let resident = resident_kib(&agent);
    println!("the idle agent has {resident} KiB of resident memory");
    assert!(used <= 5, "{used} hundredths of a second in 5 s");
    assert!(resident <= MAX_RESIDENT_KIB, "{resident} KiB");
    stop(agent).await;
}
