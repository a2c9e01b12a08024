//! A client machine whose clock is years off: a dead battery, a typing error.

use std::time::Duration;

use holdfast_devtools::local_cluster::wait_for;

use crate::agent_enrolment::machine_with_token_file;
use crate::clocks::faketime;
use crate::harness::{LIMIT, set_clock};
use crate::machine::{PASSPHRASE, machine, stop, ticks};

/// Longer than any certificate of a local cluster is valid.
const YEARS: &str = "7300d";

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_whose_clock_is_years_off_says_so_encrypts_nothing_and_goes_on_once_it_is_right()
{
    if !faketime() {
        return;
    }
    // It calls each minute, however long the pauses of an outage have grown.
    let Some(machine) = machine("[report]\njitter_s = 0\nevery_s = 60\n").await else { return };
    machine.enrol().await;
    let clock = machine.dir.join("clock");
    set_clock(&clock, &format!("-{YEARS}"));
    let agent = machine.start().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", &disk], PASSPHRASE).await.ends_with(7);
    for (offset, words) in [("-", "is not valid yet"), ("+", "has expired")] {
        set_clock(&clock, &format!("{offset}{YEARS}"));
        wait_for("the status speaks of the clock", LIMIT, || async {
            machine.run(&["report"], "").await;
            let said = machine.run(&["status"], "").await.ends_with(0).stdout();
            let told = said.contains(words) && said.contains("this machine's clock");
            if told { Ok(()) } else { Err(said) }
        })
        .await
        .unwrap();
        machine.run(&["status", "--check"], "").await.ends_with(7);
        let used = ticks(&agent);
        // Not a wait for something to come true, but a measurement of what must not happen.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let used = ticks(&agent) - used;
        assert!(used <= 50, "{used} hundredths of a second in 10 s");
        assert!(machine.is_plain());
    }
    // Nobody orders anything: the agent asks the servers again by itself.
    set_clock(&clock, "+0");
    machine.becomes("protected").await;
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_off_uses_up_no_enrolment_token() {
    if !faketime() {
        return;
    }
    let Some((machine, file)) = machine_with_token_file().await else { return };
    let binding = ["--group", "pilot", "--count", "5"];
    let (token, _) = machine.fleet.token("token", &binding).await;
    std::fs::rename(token, file).unwrap();
    let clock = machine.dir.join("clock");
    set_clock(&clock, &format!("-{YEARS}"));
    let agent = machine.start().await;
    // The certificate that it gets in between is good for 90 days, those of the servers for ten years.
    for (offset, missing, enrolments) in [
        (format!("-{YEARS}"), Some("is not valid yet by this machine's clock"), 0),
        ("+0".to_owned(), None, 1),
        ("+400d".to_owned(), Some("this machine's clock is ahead"), 1),
        (format!("+{YEARS}"), Some("has expired by this machine's clock"), 1),
        ("+0".to_owned(), None, 1),
    ] {
        set_clock(&clock, &offset);
        machine.run(&["report"], "").await;
        machine.certificate_is(missing).await;
        assert_eq!(machine.enrolments().await, enrolments, "by a clock of {offset}");
    }
    stop(agent).await;
}
