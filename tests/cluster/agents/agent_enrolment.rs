//! Tests of the agent service's automatic enrolment, and of the faults that it reports when
//! enrolment fails.

use std::path::{Path, PathBuf};

use holdfast_devtools::local_cluster::wait_for;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, set_clock};
use crate::support::machine::{Machine, machine_of, require_encryption, stop};
use crate::support::require;

/// Returns a machine whose configuration specifies a token file, and the path of that file.
pub(crate) async fn machine_with_token_file() -> (Machine, PathBuf) {
    require_encryption();
    with_token_file(Fleet::start().await).await
}

async fn with_token_file(fleet: Fleet) -> (Machine, PathBuf) {
    let file = fleet.dir("token-file");
    let more = format!("token_file = {file:?}\n[report]\njitter_s = 0\n");
    (machine_of(fleet, &more).await, file)
}

impl Machine {
    /// Waits until the service has a certificate and reports no certificate fault (`None`), or
    /// until it reports a certificate fault that contains the text `missing`.
    pub(crate) async fn wait_for_certificate_status(&self, missing: Option<&str>) {
        wait_for(&format!("the certificate is missing: {missing:?}"), WAIT_TIMEOUT, || async {
            let status = self.status().await;
            let faults = status["faults"].as_array().unwrap();
            let reported = faults.iter().find(|fault| fault["of"] == "certificate");
            let is_expected = match (missing, reported) {
                (Some(words), Some(reported)) => reported["what"].as_str().unwrap().contains(words),
                (None, None) => !status["certificate"].is_null(),
                _ => false,
            };
            if is_expected { Ok(()) } else { Err(status.to_string()) }
        })
        .await
        .unwrap();
    }

    /// Returns the number of certificates that the servers have issued in exchange for tokens.
    pub(crate) async fn enrolment_count(&self) -> usize {
        self.fleet.audit_records("enrol").await.matches("\"enrol\"").count()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_enrols_at_first_start_with_the_configured_token() {
    let (machine, file) = machine_with_token_file().await;
    let (token, _) = machine.fleet.single_token("token").await;
    std::fs::rename(token, file).unwrap();
    for _start in 0..2 {
        let agent = machine.start().await;
        machine.wait_for_certificate_status(None).await;
        machine.run(&["report"], "").await.assert_code(exit::OK);
        stop(agent).await;
    }
    assert_eq!(machine.enrolment_count().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_or_used_token_is_reported_and_the_next_token_is_accepted() {
    let (machine, file) = machine_with_token_file().await;
    let agent = machine.start().await;
    machine.wait_for_certificate_status(Some("not enrolled")).await;
    // The service rereads the token file with every report.
    let provide_token = async |token: &Path, missing: Option<&str>| {
        std::fs::rename(token, &file).unwrap();
        machine.run(&["report"], "").await;
        machine.wait_for_certificate_status(missing).await;
    };
    let nonsense = machine.fleet.dir("nonsense");
    holdfast_core::fs::private::replace_private(&nonsense, b"holdfast").unwrap();
    provide_token(&nonsense, Some("token-file")).await;

    let group = ["--group", "pilot", "--count", "1"];
    let (used, _) = machine.fleet.token("used", &group).await;
    machine.fleet.enrolled(&used, "other").await;
    provide_token(&used, Some("TOKEN_USED")).await;

    let (good, _) = machine.fleet.token("good", &group).await;
    provide_token(&good, None).await;
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn device_beyond_the_renewal_period_re_enrols_with_token_file_while_a_server_is_down() {
    require_encryption();
    require::faketime();
    let fleet = Fleet::begin(Harness::not_started_with_clocks()).await;
    let (mut machine, file) = with_token_file(fleet).await;
    machine.enrol().await;
    for node in 1..=3 {
        machine.fleet.harness.set_clock(node, "+500d");
    }
    set_clock(&machine.dir.join("clock"), "+500d");
    machine.fleet.harness.cluster.kill_node(3).await.unwrap();
    let agent = machine.start().await;
    machine.wait_for_certificate_status(Some("can't be renewed")).await;

    let device = machine.device();
    let (token, _) = machine.fleet.single_token("token").await;
    std::fs::rename(token, file).unwrap();
    machine.run(&["report"], "").await;
    machine.wait_for_certificate_status(None).await;
    assert_ne!(machine.device(), device);
    stop(agent).await;
}
