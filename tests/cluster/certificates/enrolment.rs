//! End-to-end tests of enrolment: tokens, certificates issued by the cluster's own CA, and the use
//! of those certificates, including a leader kill in between.

use std::path::{Path, PathBuf};

use holdfast_cli::pki::{IssuedPaths, Subject};
use holdfast_client::enrolment::setup_file::SetupFile;
use holdfast_client::{Client, ClientOptions};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DeviceId, Timestamp};
use holdfast_devtools::local_cluster::{SECOND_ADMINISTRATOR, wait_for};
use serde_json::Value;
use uuid::Uuid;

use crate::exit;
use crate::support::harness::{
    CommandOutput, Harness, WAIT_TIMEOUT, new_escrow, new_key, operator,
};

/// A cluster with helpers that enrol devices.
pub(crate) struct Fleet {
    pub(crate) harness: Harness,
}

pub(crate) fn new_device() -> DeviceId {
    DeviceId::new(Uuid::new_v4())
}

/// Returns the paths of a device's certificate and private key.
pub(crate) fn paths(out: &Path, device: DeviceId) -> IssuedPaths {
    IssuedPaths {
        certificate: out.join(format!("agent-{device}.pem")),
        private_key: out.join(format!("agent-{device}.key")),
    }
}

impl Fleet {
    pub(crate) async fn start() -> Self {
        Self::begin(Harness::not_started()).await
    }

    /// Starts the servers of `harness`, which must not be running yet.
    pub(crate) async fn begin(mut harness: Harness) -> Self {
        harness.begin().await;
        Self { harness }
    }

    pub(crate) fn dir(&self, name: &str) -> PathBuf {
        self.harness.cluster.dir().join(name)
    }

    pub(crate) async fn admin(&self, args: &[&str]) -> CommandOutput {
        self.harness.run(&self.harness.administrator, args).await
    }

    /// Creates the set-up file `name`. The arguments in `binding` specify what the
    /// token is bound to.
    pub(crate) async fn token(&self, name: &str, binding: &[&str]) -> (PathBuf, Value) {
        let file = self.dir(name);
        let out = file.to_str().unwrap().to_owned();
        if let ["--group", group, ..] = binding {
            self.admin(&["device", "group", "create", group]).await.assert_code(exit::OK);
        }
        let create = ["token", "create", "--out", &out, "-o", "json"];
        let created =
            self.admin(&[create.as_slice(), binding].concat()).await.assert_code(exit::OK).json();
        assert!(created.get("setup_file").is_none(), "it is in the file alone");
        (file, created)
    }

    /// Creates a set-up file for one device.
    pub(crate) async fn single_token(&self, name: &str) -> (PathBuf, Value) {
        self.token(name, &["--group", "pilot", "--count", "1"]).await
    }

    /// Runs `device enrol`, which writes to the directory `name`.
    pub(crate) async fn enrol(&self, token: &Path, name: &str, more: &[&str]) -> CommandOutput {
        let token = token.to_str().unwrap();
        let out = self.dir(name);
        let args = [
            "device",
            "enrol",
            "--token-file",
            token,
            "--out",
            out.to_str().unwrap(),
            "-o",
            "json",
        ];
        // An enrolling device has no certificate yet, so the command does not present this caller's
        // certificate.
        self.harness.run(&self.harness.agent, &[&args, more].concat()).await
    }

    /// Enrols a device, and returns its id and its certificate.
    pub(crate) async fn enrolled(&self, token: &Path, name: &str) -> (DeviceId, IssuedPaths) {
        self.enrolled_on(Uuid::new_v4(), token, name).await
    }

    /// Like [`Self::enrolled`], for a machine with this firmware UUID.
    pub(crate) async fn enrolled_on(
        &self,
        firmware: Uuid,
        token: &Path,
        name: &str,
    ) -> (DeviceId, IssuedPaths) {
        let done = self.enrol(token, name, &["--firmware-uuid", &firmware.to_string()]).await;
        let device = done.assert_code(exit::OK).json()["device"].as_str().unwrap().parse().unwrap();
        (device, paths(&self.dir(name), device))
    }

    pub(crate) async fn assert_enrolment_refused(&self, token: &Path, name: &str, reason: &str) {
        let refused = self.enrol(token, name, &[]).await.assert_code(exit::DENIED);
        assert!(refused.stderr().contains(reason), "{}", refused.stderr());
        assert!(!any_file_contains(&self.dir(name), b"CERTIFICATE"));
    }

    pub(crate) fn client(&self, addresses: &str, who: &IssuedPaths) -> Client {
        let options = ClientOptions::new(addresses, self.harness.cluster.client_ca()).unwrap();
        Client::open(options.with_identity(&who.certificate, &who.private_key)).unwrap()
    }

    pub(crate) async fn escrow_on_every_node(&self, device: DeviceId, who: &IssuedPaths) {
        for node in 1..=3 {
            let address = self.harness.cluster.node(node).unwrap().ports().client_address();
            wait_for("the device is served", WAIT_TIMEOUT, || async {
                let client = self.client(&address, who);
                let escrowed = client.escrow(&new_escrow(device), &new_key(), None).await;
                escrowed.map(drop).map_err(|error| error.to_string())
            })
            .await
            .unwrap();
        }
    }

    pub(crate) async fn audit_records(&self, action: &str) -> String {
        let args = ["audit", "list", "--action", action, "-o", "json"];
        let listed = self.harness.run(&self.harness.auditor, &args).await;
        listed.assert_code(exit::OK).stdout()
    }
}

/// Returns true if any file below `dir` contains `bytes`.
fn any_file_contains(dir: &Path, bytes: &[u8]) -> bool {
    std::fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return any_file_contains(&path, bytes);
        }
        let read = std::fs::read(&path).unwrap_or_default();
        read.windows(bytes.len()).any(|window| window == bytes)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn device_enrols_after_leader_kill_and_is_served_by_every_node() {
    let mut fleet = Fleet::start().await;
    let agent_ca = fleet
        .admin(&["cert", "agent-ca", "create", "-o", "json"])
        .await
        .assert_code(exit::OK)
        .json();
    assert_eq!(agent_ca["number"], 1);
    let twice = fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::CONFLICT);
    assert!(twice.stderr().contains("AGENT_CA_NUMBER"), "{}", twice.stderr());
    let (token, created) = fleet.single_token("token").await;

    let leader = fleet.harness.cluster.leader().await.unwrap();
    fleet.harness.cluster.kill_node(leader).await.unwrap();
    let (device, who) = fleet.enrolled(&token, "device").await;
    let client = fleet.client(&fleet.harness.cluster.endpoints(), &who);
    client.escrow(&new_escrow(device), &new_key(), None).await.unwrap();

    // If the certificate is lost before it reaches the disk, the device enrols with the same key
    // and gets the same certificate again.
    let first = std::fs::read(&who.certificate).unwrap();
    std::fs::remove_file(&who.certificate).unwrap();
    fleet.enrolled(&token, "device").await;
    assert_eq!(std::fs::read(&who.certificate).unwrap(), first);
    // An attacker who found the token presents a different key.
    fleet.assert_enrolment_refused(&token, "thief", "TOKEN_USED").await;

    fleet.harness.cluster.start_node(leader).await.unwrap();
    fleet.harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    fleet.escrow_on_every_node(device, &who).await;
    fleet.harness.cluster.stop().await.unwrap();
    fleet.harness.cluster.start().await.unwrap();
    fleet.escrow_on_every_node(device, &who).await;

    let records = fleet.audit_records("enrol").await;
    assert!(records.contains(created["token_id"].as_str().unwrap()), "{records}");
    assert!(records.contains("TOKEN_USED"), "{records}");
    assert!(fleet.audit_records("token-issue").await.contains("pilot"));
    // The token's secret is not stored on any server.
    let text = SetupFile::read_private(&token).unwrap().token.expose_text();
    let digits = text.trim().rsplit(':').next().unwrap().to_owned();
    let id = hex::decode(&digits[..32]).unwrap();
    let secret = hex::decode(&digits[32..]).unwrap();
    for node in fleet.harness.cluster.nodes() {
        let dir = node.data_dir();
        assert!(!any_file_contains(&dir, &secret) && !any_file_contains(&dir, digits.as_bytes()));
        assert!(any_file_contains(&dir, &id), "its id is there, so that the search finds what is");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tokens_are_refused_with_a_reason() {
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    let (token, _) = fleet.single_token("one").await;
    let (revoked, created) = fleet.single_token("revoked").await;
    let id = created["token_id"].as_str().unwrap();
    fleet.admin(&["token", "revoke", id]).await.assert_code(exit::OK);
    fleet.assert_enrolment_refused(&revoked, "revoked-out", "TOKEN_REVOKED").await;
    fleet.enrolled(&token, "one-out").await;

    let group = ["--group", "berlin", "--count", "2", "--ttl", "1h"];
    let (group, _) = fleet.token("group", &group).await;
    fleet.enrolled(&group, "first").await;
    let (two, who) = fleet.enrolled(&group, "two-out").await;
    fleet.assert_enrolment_refused(&group, "third", "TOKEN_USED").await;
    let records = fleet.audit_records("enrol").await;
    for reason in ["TOKEN_REVOKED", "TOKEN_USED"] {
        assert!(records.contains(reason), "{reason} in {records}");
    }

    let tokens = fleet.admin(&["token", "list", "-o", "json"]).await.assert_code(exit::OK).json();
    let mut states: Vec<_> = tokens["tokens"].as_array().unwrap().iter().collect();
    states.sort_by_key(|token| token["issued_at_ms"].as_u64());
    let states: Vec<_> = states.iter().map(|token| token["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["used", "revoked", "used"]);

    // A denied device cannot use its certificate, and a retry does not return it.
    let subject = format!("agent/{two}");
    fleet.admin(&["cert", "deny", &subject, "--reason", "stolen"]).await.assert_code(exit::OK);
    let client = fleet.client(&fleet.harness.cluster.endpoints(), &who);
    let refused = client.escrow(&new_escrow(two), &new_key(), None).await.unwrap_err();
    assert!(refused.to_string().contains("CERTIFICATE_DENIED"), "{refused}");
    std::fs::remove_file(&who.certificate).unwrap();
    fleet.assert_enrolment_refused(&group, "two-out", "CERTIFICATE_DENIED").await;
    let rights = fleet.harness.run(&fleet.harness.help_desk, &["cert", "agent-ca", "create"]).await;
    assert!(rights.assert_code(exit::DENIED).stderr().contains("ROLE_MISSING"));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_is_renewed_only_in_the_last_third_of_its_lifetime() {
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    let (token, _) = fleet.single_token("token").await;
    let (device, who) = fleet.enrolled(&token, "device").await;
    // Each server accepts agents of a new CA only shortly after the CA was created.
    fleet.escrow_on_every_node(device, &who).await;
    let next = fleet.dir("next");
    let renew = ["cert", "renew-device", "--out", next.to_str().unwrap(), "-o", "json"];
    let early = fleet.harness.run(&who, &renew).await.assert_code(exit::CONFLICT);
    assert!(early.stderr().contains("RENEWAL_TOO_EARLY"), "{}", early.stderr());

    // A certificate valid for one day, issued twenty hours ago by the configured CA.
    let old = new_device();
    let hours = 20 * 3_600_000;
    let then = Timestamp::from_millis(SystemClock.now().as_millis() - hours);
    let pki = fleet.harness.cluster.pki();
    let issued = pki.issue(&Subject::Agent(old), 1, &fleet.dir("old"), then).unwrap();
    let renewed = fleet.harness.run(&issued, &renew).await.assert_code(exit::OK).json();
    let until = renewed["not_after_ms"].as_u64().unwrap();
    let days = (until - SystemClock.now().as_millis()) / 86_400_000;
    assert!((89..=90).contains(&days), "{days}");
    fleet.escrow_on_every_node(old, &paths(&next, old)).await;
    assert!(fleet.audit_records("renew").await.contains(&old.to_string()));
    // If the response is lost, a retry returns the same certificate.
    std::fs::remove_file(paths(&next, old).certificate).unwrap();
    let again = fleet.harness.run(&issued, &renew).await.assert_code(exit::OK).json();
    assert_eq!(again["fingerprint"], renewed["fingerprint"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_token_for_network_unlock_enrols_only_after_its_approval() {
    let fleet = Fleet::start().await;
    let harness = &fleet.harness;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    fleet.token("earlier", &["--group", "lab", "--count", "3"]).await;
    harness.enter_two_person_mode().await;
    let enable = "settings set network_unlock.groups lab network_unlock.networks 127.0.0.0/8";
    let enable: Vec<_> = enable.split(' ').collect();
    fleet.admin(&enable).await.assert_code(exit::PENDING);
    let changes = harness.client(&harness.administrator).pending_changes().await.unwrap();
    assert!(format!("{changes:?}").contains("can enrol 3 more devices into lab"), "{changes:?}");
    harness.agree(&enable).await;

    let file = fleet.dir("pending");
    let out = file.to_str().unwrap();
    let create = ["token", "create", "--group", "lab", "--count", "2", "--out", out];
    assert!(
        fleet.admin(&create).await.assert_code(exit::PENDING).stdout().contains("awaits approval")
    );
    assert_eq!(SetupFile::read_private(&file).unwrap().servers.len(), 3);
    assert_ne!(fleet.enrol(&file, "early", &[]).await.code(), exit::OK);
    let second =
        harness.client(&harness.cluster.operator(&operator(SECOND_ADMINISTRATOR)).unwrap());
    let change = second.pending_changes().await.unwrap().pop().unwrap();
    second.approve_change(change.change_id).await.unwrap();
    fleet.enrolled(&file, "server").await;
}
