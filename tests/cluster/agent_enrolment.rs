//! How the service gets its certificate by itself, and what it says when it doesn't.

use std::path::{Path, PathBuf};

use holdfast_devtools::local_cluster::wait_for;

use crate::clocks::faketime;
use crate::enrolment::{Fleet, new_device};
use crate::harness::{Harness, LIMIT, set_clock};
use crate::machine::{Machine, can_encrypt, machine_of, stop};

/// A machine whose configuration names a file for its token, and that file.
pub(crate) async fn machine_with_token_file() -> Option<(Machine, PathBuf)> {
    if !can_encrypt() {
        return None;
    }
    Some(with_token_file(Fleet::start().await).await)
}

async fn with_token_file(fleet: Fleet) -> (Machine, PathBuf) {
    let file = fleet.dir("token-file");
    let more = format!("token_file = {file:?}\n[report]\njitter_s = 0\n");
    (machine_of(fleet, &more).await, file)
}

impl Machine {
    /// Waits until the service has a certificate, and nothing to say about it; or none, and these words.
    pub(crate) async fn certificate_is(&self, missing: Option<&str>) {
        wait_for(&format!("the certificate is missing: {missing:?}"), LIMIT, || async {
            let status = self.status().await;
            let faults = status["faults"].as_array().unwrap();
            let said = faults.iter().find(|fault| fault["of"] == "certificate");
            let is_so = match (missing, said) {
                (Some(words), Some(said)) => said["what"].as_str().unwrap().contains(words),
                (None, None) => !status["certificate"].is_null(),
                _ => false,
            };
            if is_so { Ok(()) } else { Err(status.to_string()) }
        })
        .await
        .unwrap();
    }

    /// How many certificates the servers have issued for tokens.
    pub(crate) async fn enrolments(&self) -> usize {
        self.fleet.audited("enrol").await.matches("\"enrol\"").count()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_enrols_at_its_first_start_by_the_token_that_its_configuration_names() {
    let Some((machine, file)) = machine_with_token_file().await else { return };
    let device = machine.device.to_string();
    let (token, _) = machine.fleet.token("token", &["--device", &device]).await;
    std::fs::rename(token, file).unwrap();
    for _start in 0..2 {
        let agent = machine.start().await;
        machine.certificate_is(None).await;
        machine.run(&["report"], "").await.ends_with(0);
        stop(agent).await;
    }
    assert_eq!(machine.enrolments().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_is_none_or_used_up_is_said_and_the_service_takes_the_next_one() {
    let Some((machine, file)) = machine_with_token_file().await else { return };
    let agent = machine.start().await;
    machine.certificate_is(Some("not enrolled")).await;
    // It looks at the file again with each report.
    let comes = async |token: &Path, missing: Option<&str>| {
        std::fs::rename(token, &file).unwrap();
        machine.run(&["report"], "").await;
        machine.certificate_is(missing).await;
    };
    let nonsense = machine.fleet.dir("nonsense");
    holdfast_core::fs::private::replace_private(&nonsense, b"holdfast").unwrap();
    comes(&nonsense, Some("token-file")).await;

    let group = ["--group", "pilot", "--count", "1"];
    let (used, _) = machine.fleet.token("used", &group).await;
    let other = machine.fleet.dir("other");
    machine.fleet.enrol(&used, new_device(), &other).await.ends_with(0);
    comes(&used, Some("TOKEN_USED")).await;

    let (good, _) = machine.fleet.token("good", &group).await;
    comes(&good, None).await;
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_was_off_for_too_long_enrols_anew_by_its_token_file_also_while_a_server_is_down()
 {
    if !can_encrypt() || !faketime() {
        return;
    }
    let fleet = Fleet::begin(Harness::not_started_with_clocks()).await;
    let (mut machine, file) = with_token_file(fleet).await;
    machine.enrol().await;
    for node in 1..=3 {
        machine.fleet.harness.set_clock(node, "+100d");
    }
    set_clock(&machine.dir.join("clock"), "+100d");
    machine.fleet.harness.cluster.kill_node(3).await.unwrap();
    let agent = machine.start().await;
    machine.certificate_is(Some("it expired")).await;

    let device = machine.device.to_string();
    let (token, _) = machine.fleet.token("token", &["--device", &device]).await;
    std::fs::rename(token, file).unwrap();
    machine.run(&["report"], "").await;
    machine.certificate_is(None).await;
    let again = machine.fleet.audited("enrol-again").await;
    assert!(again.contains(&device), "{again}");
    stop(agent).await;
}
