//! Tests of a device whose clock is wrong by years, for example after a dead battery or a typing
//! error.

use std::time::Duration;

use holdfast_devtools::local_cluster::wait_for;

use crate::agents::agent_enrolment::machine_with_token_file;
use crate::exit;
use crate::support::harness::{WAIT_TIMEOUT, set_clock};
use crate::support::machine::{PASSPHRASE, cpu_ticks, machine, stop};
use crate::support::require;

/// A clock offset that exceeds the lifetime of every certificate of a local cluster.
const LARGE_CLOCK_OFFSET: &str = "7300d";

#[tokio::test(flavor = "multi_thread")]
async fn wrong_clock_is_reported_and_blocks_encryption_until_corrected() {
    require::faketime();
    // The agent reports every minute, however far its backoff has grown during an outage.
    let machine = machine("[report]\njitter_s = 0\nevery_s = 60\n").await;
    machine.enrol().await;
    let clock = machine.dir.join("clock");
    set_clock(&clock, &format!("-{LARGE_CLOCK_OFFSET}"));
    let agent = machine.start().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", &disk], PASSPHRASE).await.assert_code(exit::PARTIAL);
    for (offset, words) in [("-", "is not valid yet"), ("+", "has expired")] {
        set_clock(&clock, &format!("{offset}{LARGE_CLOCK_OFFSET}"));
        wait_for("the status speaks of the clock", WAIT_TIMEOUT, || async {
            machine.run(&["report"], "").await;
            let output = machine.run(&["status"], "").await.assert_code(exit::OK).stdout();
            let is_reported = output.contains(words) && output.contains("this machine's clock");
            if is_reported { Ok(()) } else { Err(output) }
        })
        .await
        .unwrap();
        machine.run(&["status", "--check"], "").await.assert_code(exit::PARTIAL);
        let used = cpu_ticks(&agent);
        // This sleep is a measurement window for something that must not happen, not a wait for a
        // condition.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let used = cpu_ticks(&agent) - used;
        assert!(used <= 50, "{used} hundredths of a second in 10 s");
        assert!(machine.is_unencrypted());
    }
    // No command is sent: the agent retries automatically.
    set_clock(&clock, "+0");
    machine.wait_for_disk_status("protected").await;
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_clock_does_not_use_up_an_enrolment_token() {
    require::faketime();
    let (machine, file) = machine_with_token_file().await;
    let binding = ["--group", "pilot", "--count", "5"];
    let (token, _) = machine.fleet.token("token", &binding).await;
    std::fs::rename(token, file).unwrap();
    let clock = machine.dir.join("clock");
    set_clock(&clock, &format!("-{LARGE_CLOCK_OFFSET}"));
    let agent = machine.start().await;
    // The certificate that the agent obtains along the way is valid for 90 days. The servers'
    // certificates are valid for ten years.
    for (offset, missing, enrolments) in [
        (format!("-{LARGE_CLOCK_OFFSET}"), Some("is not valid yet by this machine's clock"), 0),
        ("+0".to_owned(), None, 1),
        ("+400d".to_owned(), Some("this machine's clock is ahead"), 1),
        (format!("+{LARGE_CLOCK_OFFSET}"), Some("has expired: it was valid until"), 1),
        ("+0".to_owned(), None, 1),
    ] {
        set_clock(&clock, &offset);
        machine.run(&["report"], "").await;
        machine.wait_for_certificate_status(missing).await;
        assert_eq!(machine.enrolment_count().await, enrolments, "by a clock of {offset}");
    }
    stop(agent).await;
}
