//! End-to-end tests of the reconciler with the host's cryptsetup and three real servers. Whatever
//! happens to the agent, the volume must end up protected by exactly the key that the help desk
//! discloses.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use holdfast_agent::decisions::reconciler::{
    DeviceIdentity, Reconciler, ReconcilerOptions, ReconcilerParts, VolumeReport, WaitReason,
};
use holdfast_agent::decisions::report::build_report;
use holdfast_agent::platform::machine::DeviceProfile;
use holdfast_agent::providers::luks2::Luks2;
use holdfast_agent::providers::luks2::unlock_secrets::{
    SealWith, SystemUnlocks, UnlockInput, UnlockOptions,
};
use holdfast_agent::state::spool::Spool;
use holdfast_agent::volume::VolumeProvider as _;
use holdfast_agent::volume::store::VolumeStateStore;
use holdfast_cli::pki::IssuedPaths;
use holdfast_client::{Client, ClientOptions, DisclosureRequest, KeyQuery};
use holdfast_core::clock::SystemClock;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorKind, Reason, RecoveryKey, Role, Text, VolumeId,
};
use holdfast_core::fs::StdFs;
use holdfast_devtools::local_cluster::{LocalCluster, LocalOptions};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use crate::encryption::{decrypted, file_system, rig};
use crate::fixture::{
    Fixture, PASSPHRASE, QUICK_CRYPTSETUP, assert_success, cryptsetup, opens, options, passphrase,
    path_str, tokens,
};
use crate::kill_switch::{StepBudget, StepCounted};
use crate::require;

/// The environment variable that passes the task to the agent's process.
const TASK_VARIABLE: &str = "HOLDFAST_TEST_ERRAND";

/// The task for an agent process.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct AgentTask {
    dir: PathBuf,
    volume: PathBuf,
    device: DeviceId,
    endpoints: String,
    ca: PathBuf,
    certificate: PathBuf,
    private_key: PathBuf,
    /// Whether a user has entered the passphrase (`protect`).
    given: bool,
    /// Whether the agent sends a report first, and so receives the servers' requests.
    reports: bool,
    /// The number of steps after which the agent is killed.
    steps: Option<u32>,
}

type RealReconciler =
    Reconciler<StepCounted<Luks2>, StepCounted<Client>, StepCounted<SystemUnlocks>>;

impl AgentTask {
    fn device(&self) -> DeviceIdentity {
        let host_name = Text::name("host_name", "fd-0007").unwrap();
        DeviceIdentity { id: self.device, host_name, users: Vec::new() }
    }

    fn reconciler(&self) -> RealReconciler {
        let budget = StepBudget::new(self.steps);
        let client = ClientOptions::new(&self.endpoints, &self.ca).unwrap();
        let client = client.with_identity(&self.certificate, &self.private_key);
        let client = Client::open(client.with_deadline(Duration::from_secs(60))).unwrap();
        let unlocks = SystemUnlocks::new(UnlockOptions {
            directory: self.dir.join("unlocks"),
            seal_with: SealWith::Host,
            ..UnlockOptions::default()
        });
        let provider = Luks2::new(options(&self.dir, QUICK_CRYPTSETUP.into()));
        let parts = ReconcilerParts {
            provider: StepCounted(provider, budget.clone()),
            servers: StepCounted(client, budget.clone()),
            unlocks: StepCounted(unlocks, budget),
            spool: Spool::open(StdFs, &self.dir.join("spool"), self.device).unwrap(),
            volume_store: VolumeStateStore::open(StdFs, &self.dir.join("volumes")).unwrap(),
            clock: Arc::new(SystemClock),
        };
        Reconciler::new(self.device(), ReconcilerOptions::default(), parts)
    }

    async fn give(&self, reconciler: &RealReconciler) {
        let provider = Luks2::new(options(&self.dir, QUICK_CRYPTSETUP.into()));
        let volume = provider.inspect(&self.volume).await.unwrap();
        let given = UnlockInput { secret: Some(passphrase()), tpm2: false };
        reconciler.unlocks().0.supply(&volume, given).await.unwrap();
    }

    async fn report(&self, reconciler: &mut RealReconciler) {
        let provider = Luks2::new(options(&self.dir, QUICK_CRYPTSETUP.into()));
        let volume = provider.inspect(&self.volume).await.unwrap();
        let about = DeviceProfile {
            device: self.device(),
            operating_system: Text::default(),
            manufacturer: Text::default(),
            model: Text::default(),
            serial_number: Text::default(),
            has_tpm: None,
            is_portable: None,
        };
        reconciler.put_report(build_report(&about, &[], &[volume], &[])).unwrap();
    }

    /// Runs the agent until it has nothing more to do.
    async fn run(&self) -> VolumeReport {
        let mut reconciler = self.reconciler();
        let paths = [self.volume.as_path()];
        reconciler.recover(&paths).await;
        if self.given {
            self.give(&reconciler).await;
        }
        if self.reports {
            self.report(&mut reconciler).await;
        }
        loop {
            let report = reconciler.round(&paths).await.unwrap().remove(0);
            match report.waiting {
                WaitReason::Encryption { .. } => reconciler.encryption_finished().await,
                _ => return report,
            }
        }
    }

    /// Runs the agent in a separate process.
    fn spawn(&self) -> Output {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "end_to_end::the_agent_itself", "--ignored", "--nocapture"]);
        command.env(TASK_VARIABLE, serde_json::to_string(self).unwrap()).output().unwrap()
    }
}

#[tokio::test]
#[ignore = "the tests below run it in a process of its own"]
async fn the_agent_itself() {
    let task: AgentTask = serde_json::from_str(&std::env::var(TASK_VARIABLE).unwrap()).unwrap();
    let report = task.run().await;
    println!("\nREPORT {}", serde_json::to_string(&report).unwrap());
}

/// Returns the agent's final report, or `None` if the agent was killed.
fn final_report(output: &Output) -> Option<serde_json::Value> {
    if output.status.signal() == Some(9) {
        return None;
    }
    assert_success(output);
    let words = String::from_utf8(output.stdout.clone()).unwrap();
    let report = words.lines().find_map(|line| line.strip_prefix("REPORT "));
    Some(serde_json::from_str(report.unwrap_or_else(|| panic!("{words}"))).unwrap())
}

/// Three servers, a device and a help desk.
pub(crate) struct TestEnvironment {
    pub(crate) cluster: LocalCluster,
    help_desk: Client,
    pub(crate) agent: IssuedPaths,
    pub(crate) rig: Fixture,
    _dir: tempfile::TempDir,
}

impl TestEnvironment {
    pub(crate) async fn start() -> Self {
        let rig = rig();
        require::tool("systemd-creds");
        let dir = tempfile::Builder::new().prefix("holdfast-test-").tempdir().unwrap();
        let extra = toml::toml! {
            [raft]
            heartbeat_ms = 200
            election_min_ms = 2000
            election_max_ms = 4000
            [storage]
            wal_segment_bytes = 4194304
            state_store_cache_bytes = 16777216
        };
        let binary = crate::programs::holdfast().into();
        let options = LocalOptions { binary, dir: dir.path().to_owned(), extra };
        let mut cluster = LocalCluster::prepare(options).unwrap();
        cluster.start().await.unwrap();
        let helen = "helen".parse().unwrap();
        cluster.grant(&helen, &[Role::AdvancedHelpDesk]).await.unwrap();
        let help_desk = cluster.client(&cluster.operator(&helen).unwrap()).unwrap();
        let agent = cluster.agent(cluster.device()).unwrap();
        Self { cluster, help_desk, agent, rig, _dir: dir }
    }

    /// Creates the task for an agent that manages `volume` and has its own state directory.
    fn task(&self, name: &str, volume: &Path) -> AgentTask {
        let dir = self.rig.path(name);
        std::fs::create_dir_all(&dir).unwrap();
        AgentTask {
            dir,
            volume: volume.to_owned(),
            device: self.cluster.device(),
            endpoints: self.cluster.endpoints(),
            ca: self.cluster.client_ca(),
            certificate: self.agent.certificate.clone(),
            private_key: self.agent.private_key.clone(),
            given: false,
            reports: false,
            steps: None,
        }
    }

    async fn newest(&self, volume: VolumeId) -> v1::KeySummary {
        let query = KeyQuery::Volume(self.cluster.device(), volume);
        let found = self.help_desk.find_keys(query).await.unwrap();
        found.keys.into_iter().max_by_key(|key| key.version).unwrap()
    }

    /// Returns the key that the help desk discloses for a volume.
    pub(crate) async fn disclosed(&self, volume: VolumeId) -> RecoveryKey {
        let newest = self.newest(volume).await;
        let request = DisclosureRequest {
            protector: newest.protector_id.parse().unwrap(),
            version: KeyVersion::new(newest.version),
            reason: Reason::new("LOST_PIN", "").unwrap(),
            user: None,
            ticket: Text::default(),
            with_package: false,
            approval: None,
        };
        let disclosed = self.help_desk.disclose(&request).await.unwrap();
        use secrecy::ExposeSecret as _;
        let key = disclosed.recovery_key.expose_secret();
        let kind = match newest.protector_kind() {
            v1::ProtectorKind::SnapdRecoveryKey => ProtectorKind::SnapdRecoveryKey,
            _ => ProtectorKind::Luks2RecoveryKey,
        };
        RecoveryKey::parse(kind, key).unwrap()
    }

    /// Asserts that the disclosed key is the volume's only recovery key, and that both it and the
    /// user's passphrase unlock the volume.
    async fn assert_protected(&self, report: &serde_json::Value, volume: &Path) -> RecoveryKey {
        assert_eq!(
            (&report["protected"], &report["waiting"]["for"]),
            (&true.into(), &"nothing".into()),
            "{report}"
        );
        let id = report["volume_id"].as_str().unwrap().parse().unwrap();
        let key = self.disclosed(id).await;
        assert!(opens(volume, None, key.expose_secret().as_bytes()), "{report}");
        assert!(opens(volume, None, PASSPHRASE), "{report}");
        let tokens = tokens(volume);
        let of = |kind: &str| tokens.iter().filter(|token| token["type"] == kind).count();
        let counts = (of("systemd-recovery"), of("holdfast-admin"), tokens.len());
        assert_eq!((counts, crate::fixture::slots(volume).len()), ((1, 1, 2), 3), "{tokens:?}");
        key
    }
}

#[tokio::test]
async fn agent_recovers_when_killed_at_any_step_from_escrow_to_rotation() {
    let world = TestEnvironment::start().await;
    let plain = world.rig.ext4("plain", 48);
    let original = file_system(&plain);
    for steps in 1.. {
        let volume = world.rig.path(&format!("volume-{steps}"));
        std::fs::copy(&plain, &volume).unwrap();
        let first = AgentTask {
            given: true,
            steps: Some(steps),
            ..world.task(&format!("agent-{steps}"), &volume)
        };
        let lived = final_report(&first.spawn());
        let again = AgentTask { given: false, steps: None, ..first.clone() };
        let mut report = final_report(&again.spawn()).unwrap();
        if report["waiting"]["for"] == "person" {
            // The volume has not been changed yet, and only the user knows the passphrase that
            // should unlock it.
            assert!(file_system(&volume) == original, "after {steps} steps: {report}");
            report = final_report(&AgentTask { given: true, ..again.clone() }.spawn()).unwrap();
        }
        let key = world.assert_protected(&report, &volume).await;
        let kept = std::fs::read_dir(first.dir.join("unlocks")).unwrap().count();
        assert_eq!(kept, 1, "only the agent's own key stays on the disk");
        if lived.is_some() {
            assert!(steps > 12, "{steps} steps");
            for slot in crate::fixture::slots(&volume) {
                if !opens(&volume, Some(slot.parse().unwrap()), key.expose_secret().as_bytes()) {
                    let args = ["luksKillSlot", "-q", "--key-file", "-", path_str(&volume), &slot];
                    assert_success(&cryptsetup(&args, key.expose_secret().as_bytes()));
                }
            }
            assert!(decrypted(&volume, &key) == original);
            return;
        }
        std::fs::remove_file(&volume).unwrap();
    }
}

#[tokio::test]
async fn disclosed_key_is_rotated_automatically_and_no_longer_unlocks() {
    let world = TestEnvironment::start().await;
    let fresh = world.rig.luks2("fresh");
    let first = AgentTask { given: true, ..world.task("agent", &fresh) };
    let report = final_report(&first.spawn()).unwrap();
    let mut old = world.assert_protected(&report, &fresh).await;
    // That check disclosed the key. The agent finds out through its next report.
    for steps in 1.. {
        let task = AgentTask { given: false, reports: true, steps: Some(steps), ..first.clone() };
        let lived = final_report(&task.spawn());
        let report = final_report(&AgentTask { steps: None, ..task }.spawn()).unwrap();
        let new = world.assert_protected(&report, &fresh).await;
        assert!(!opens(&fresh, None, old.expose_secret().as_bytes()), "after {steps} steps");
        old = new;
        if lived.is_some() {
            assert!(steps > 4, "{steps} steps");
            return;
        }
    }
}
