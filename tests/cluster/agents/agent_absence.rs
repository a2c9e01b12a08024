//! Tests of a laptop that is switched off until after its certificate has expired.

use holdfast_devtools::local_cluster::wait_for;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, set_clock};
use crate::support::machine::{Machine, PASSPHRASE, machine_of, require_encryption, stop};
use crate::support::require;

impl Machine {
    /// Sets the clocks of the servers and of this machine to numbers of days after the enrolment.
    fn set_days(&self, servers: u32, own: u32) {
        self.fleet.harness.pass_time_until(u64::from(servers) * 86_400);
        set_clock(&self.dir.join("clock"), &format!("+{own}d"));
    }

    /// Waits until this many renewals of an expired certificate are in the audit log.
    async fn wait_for_expired_renewals(&self, count: usize) {
        wait_for("the agent renews its expired certificate", WAIT_TIMEOUT, || async {
            let records = self.fleet.audit_records("renew-expired").await;
            if records.matches("expired_days").count() == count { Ok(()) } else { Err(records) }
        })
        .await
        .unwrap();
        self.wait_for_certificate_status(None).await;
    }

    async fn is_listed_as_expired(&self) -> bool {
        let report = self.fleet.admin(&["report", "expired-certificates"]).await;
        report.assert_code(exit::OK).stdout().contains(&self.device().to_string())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_from_a_clock_that_was_ahead_is_replaced_once_it_is_corrected() {
    require_encryption();
    require::faketime();
    let fleet = Fleet::begin(Harness::not_started_with_time_hook()).await;
    let machine = machine_of(fleet, "[report]\njitter_s = 0\n").await;
    let set_clocks =
        |offset| (1..=3).for_each(|node| machine.fleet.harness.set_clock(node, offset));
    set_clocks("+30d");
    machine.enrol().await;
    set_clocks("+0");
    let agent = machine.start().await;
    machine.wait_for_expired_renewals(1).await;
    machine.run(&["report"], "").await.assert_code(exit::OK);
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn laptop_renews_after_an_absence_and_rotates_its_disclosed_key() {
    require_encryption();
    require::faketime();
    let fleet = Fleet::begin(Harness::not_started_with_time_hook()).await;
    let machine = machine_of(fleet, "[report]\njitter_s = 0\n").await;
    machine.enrol().await;
    let disk = machine.disk.to_str().unwrap();
    machine.set_days(59, 59);
    let agent = machine.start().await;
    machine.run(&["protect", "--wait", disk], PASSPHRASE).await.assert_code(exit::OK);
    let key = machine.disk().await["key_id"].as_str().unwrap().to_owned();
    stop(agent).await;

    // Meanwhile, the key is disclosed and the agent CA is replaced.
    let harness = &machine.fleet.harness;
    let disclose = ["key", "disclose", &key, "--reason", "LOST_PIN", "--user", "CORP\\ivan"];
    harness.run(&harness.help_desk, &disclose).await.assert_code(exit::OK);
    machine.fleet.admin(&["cert", "agent-ca", "create", "--replace"]).await.assert_code(exit::OK);
    machine.set_days(91, 91);
    assert!(!machine.is_listed_as_expired().await);
    let agent = machine.start().await;
    machine.wait_for_expired_renewals(1).await;
    wait_for("the disclosed key waits for a new passphrase", WAIT_TIMEOUT, || async {
        let disk = machine.disk().await.to_string();
        if disk.contains("stays until a new passphrase is set") { Ok(()) } else { Err(disk) }
    })
    .await
    .unwrap();
    // The policy's 72 hours count from the laptop's return. Nobody sets a passphrase in that time.
    stop(agent).await;
    machine.set_days(95, 95);
    let agent = machine.start().await;
    wait_for("the disclosed key is replaced", WAIT_TIMEOUT * 3, || async {
        let disk = machine.disk().await;
        let is_replaced = disk["finished"] == true && disk["key_id"] != key.as_str();
        if is_replaced { Ok(()) } else { Err(disk.to_string()) }
    })
    .await
    .unwrap();
    stop(agent).await;

    // After the next absence, the laptop's clock resumes where it had stopped.
    machine.set_days(200, 96);
    let agent = machine.start().await;
    machine.wait_for_expired_renewals(2).await;
    machine.run(&["report"], "").await.assert_code(exit::OK);
    stop(agent).await;

    // The certificate of day 200 expires on day 290, and can be renewed until day 655.
    machine.set_days(656, 656);
    let agent = machine.start().await;
    machine.wait_for_certificate_status(Some("get a token from an administrator")).await;
    assert!(machine.is_listed_as_expired().await);
    assert_eq!(machine.enrolment_count().await, 1);
    stop(agent).await;
    let retire = ["device", "retire", &machine.device().to_string(), "--reason", "sold"];
    machine.fleet.admin(&retire).await.assert_code(exit::OK);
    wait_for("the retired device leaves the report", WAIT_TIMEOUT, || async {
        if machine.is_listed_as_expired().await { Err("it is listed".to_owned()) } else { Ok(()) }
    })
    .await
    .unwrap();
}
