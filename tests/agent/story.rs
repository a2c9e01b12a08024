//! The keeper with the machine's own cryptsetup and three real servers: whatever becomes of the agent, the volume is protected in the end by
//! exactly the key that the help desk gives out.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use holdfast_agent::keeper::{Device, Keeper, Parts, Rules, VolumeReport, Waiting};
use holdfast_agent::ledger::Ledger;
use holdfast_agent::luks2::Luks2;
use holdfast_agent::machine::Traits;
use holdfast_agent::report::compliance;
use holdfast_agent::spool::Spool;
use holdfast_agent::unlocks::{Given, SealWith, SystemUnlocks, UnlockOptions};
use holdfast_agent::volume::VolumeProvider as _;
use holdfast_cli::pki::IssuedPaths;
use holdfast_client::{Client, ClientOptions, DisclosureRequest, KeyQuery};
use holdfast_core::clock::SystemClock;
use holdfast_core::domain::{DeviceId, KeyVersion, Reason, RecoveryKey, Role, Text, VolumeId};
use holdfast_core::fs::StdFs;
use holdfast_devtools::local_cluster::{LocalCluster, LocalOptions};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use crate::encryption::{decrypted, file_system, rig};
use crate::mortal::{Life, Mortal};
use crate::require;
use crate::rig::{
    PASSPHRASE, QUICK, Rig, cryptsetup, ok, opens, options, passphrase, text, tokens,
};

/// Names what the agent's process is to do.
const ERRAND: &str = "HOLDFAST_TEST_ERRAND";

/// What the agent's process is told.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Errand {
    dir: PathBuf,
    volume: PathBuf,
    device: DeviceId,
    endpoints: String,
    ca: PathBuf,
    certificate: PathBuf,
    private_key: PathBuf,
    /// Whether a person has given the passphrase (`protect`).
    given: bool,
    /// Whether it reports first, and so learns what the servers want.
    reports: bool,
    /// After how many steps it is killed.
    steps: Option<u32>,
}

type RealKeeper = Keeper<Mortal<Luks2>, Mortal<Client>, Mortal<SystemUnlocks>>;

impl Errand {
    fn device(&self) -> Device {
        let host_name = Text::name("host_name", "fd-0007").unwrap();
        Device { id: self.device, host_name, users: Vec::new() }
    }

    fn keeper(&self) -> RealKeeper {
        let life = Life::of(self.steps);
        let client = ClientOptions::new(&self.endpoints, &self.ca).unwrap();
        let client = client.with_identity(&self.certificate, &self.private_key);
        let client = Client::open(client.with_deadline(Duration::from_secs(60))).unwrap();
        let unlocks = SystemUnlocks::new(UnlockOptions {
            directory: self.dir.join("unlocks"),
            seal_with: SealWith::Host,
            ..UnlockOptions::default()
        });
        let provider = Luks2::new(options(&self.dir, QUICK.into()));
        let parts = Parts {
            provider: Mortal(provider, life.clone()),
            servers: Mortal(client, life.clone()),
            unlocks: Mortal(unlocks, life),
            spool: Spool::open(StdFs, &self.dir.join("spool"), self.device).unwrap(),
            ledger: Ledger::open(StdFs, &self.dir.join("volumes")).unwrap(),
            clock: Arc::new(SystemClock),
        };
        Keeper::new(self.device(), Rules::default(), parts)
    }

    async fn give(&self, keeper: &RealKeeper) {
        let provider = Luks2::new(options(&self.dir, QUICK.into()));
        let volume = provider.inspect(&self.volume).await.unwrap();
        let given = Given { secret: Some(passphrase()), tpm2: false };
        keeper.unlocks().0.give(&volume, given).await.unwrap();
    }

    async fn report(&self, keeper: &mut RealKeeper) {
        let provider = Luks2::new(options(&self.dir, QUICK.into()));
        let volume = provider.inspect(&self.volume).await.unwrap();
        let about = Traits {
            device: self.device(),
            operating_system: Text::default(),
            manufacturer: Text::default(),
            model: Text::default(),
            has_tpm: None,
            is_portable: None,
        };
        keeper.put_report(compliance(&about, &[volume], &[])).unwrap();
    }

    /// One life of the agent, until it has nothing more to do.
    async fn run(&self) -> VolumeReport {
        let mut keeper = self.keeper();
        let paths = [self.volume.as_path()];
        keeper.settle(&paths).await;
        if self.given {
            self.give(&keeper).await;
        }
        if self.reports {
            self.report(&mut keeper).await;
        }
        loop {
            let report = keeper.round(&paths).await.unwrap().remove(0);
            match report.waiting {
                Waiting::Encryption { .. } => keeper.work_done().await,
                _ => return report,
            }
        }
    }

    /// The same in a process of its own.
    fn spawn(&self) -> Output {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "story::the_agent_itself", "--ignored", "--nocapture"]);
        command.env(ERRAND, serde_json::to_string(self).unwrap()).output().unwrap()
    }
}

#[tokio::test]
#[ignore = "the tests below run it in a process of its own"]
async fn the_agent_itself() {
    let errand: Errand = serde_json::from_str(&std::env::var(ERRAND).unwrap()).unwrap();
    let report = errand.run().await;
    println!("\nREPORT {}", serde_json::to_string(&report).unwrap());
}

/// What an agent said last; `None` if it was killed.
fn said(output: &Output) -> Option<serde_json::Value> {
    if output.status.signal() == Some(9) {
        return None;
    }
    ok(output);
    let words = String::from_utf8(output.stdout.clone()).unwrap();
    let report = words.lines().find_map(|line| line.strip_prefix("REPORT "));
    Some(serde_json::from_str(report.unwrap_or_else(|| panic!("{words}"))).unwrap())
}

/// Three servers, a device and a help desk.
pub(crate) struct World {
    pub(crate) cluster: LocalCluster,
    help_desk: Client,
    pub(crate) agent: IssuedPaths,
    pub(crate) rig: Rig,
    _dir: tempfile::TempDir,
}

impl World {
    pub(crate) async fn start() -> Option<Self> {
        let rig = rig()?;
        if !require::tool("systemd-creds") {
            return None;
        }
        let dir = tempfile::Builder::new().prefix("holdfast-test-").tempdir().unwrap();
        let extra = toml::toml! {
            [raft]
            heartbeat_ms = 200
            election_min_ms = 2000
            election_max_ms = 4000
            [storage]
            wal_segment_bytes = 4194304
            view_cache_bytes = 16777216
        };
        let binary = env!("CARGO_BIN_EXE_holdfast").into();
        let options = LocalOptions { binary, dir: dir.path().to_owned(), extra };
        let mut cluster = LocalCluster::prepare(options).unwrap();
        cluster.start().await.unwrap();
        let helen = "helen".parse().unwrap();
        cluster.grant(&helen, &[Role::AdvancedHelpDesk]).await.unwrap();
        let help_desk = cluster.client(&cluster.operator(&helen).unwrap()).unwrap();
        let agent = cluster.agent(cluster.device()).unwrap();
        Some(Self { cluster, help_desk, agent, rig, _dir: dir })
    }

    /// An agent with a state directory of its own, for a volume.
    fn errand(&self, name: &str, volume: &Path) -> Errand {
        let dir = self.rig.path(name);
        std::fs::create_dir_all(&dir).unwrap();
        Errand {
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

    /// The key that the help desk gives out for a volume.
    pub(crate) async fn disclosed(&self, volume: VolumeId) -> RecoveryKey {
        let newest = self.newest(volume).await;
        let wanted = DisclosureRequest {
            protector: newest.protector_id.parse().unwrap(),
            version: KeyVersion::new(newest.version),
            reason: Reason::new("LOST_PIN", "").unwrap(),
            user: None,
            ticket: Text::default(),
            with_package: false,
            approval: None,
        };
        let disclosed = self.help_desk.disclose(&wanted).await.unwrap();
        use secrecy::ExposeSecret as _;
        let key = disclosed.recovery_key.expose_secret();
        RecoveryKey::parse(holdfast_core::domain::ProtectorKind::Luks2RecoveryKey, key).unwrap()
    }

    /// Asserts that a volume is protected by what the help desk gives out and by no other recovery key, and opened by its user.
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
        assert_eq!((counts, crate::rig::slots(volume).len()), ((1, 1, 2), 3), "{tokens:?}");
        key
    }
}

#[tokio::test]
async fn killed_after_any_step_from_the_first_escrow_to_the_last_rotation_the_agent_goes_on_by_itself()
 {
    let Some(world) = World::start().await else { return };
    let plain = world.rig.ext4("plain", 48);
    let original = file_system(&plain);
    for steps in 1.. {
        let volume = world.rig.path(&format!("volume-{steps}"));
        std::fs::copy(&plain, &volume).unwrap();
        let first = Errand {
            given: true,
            steps: Some(steps),
            ..world.errand(&format!("agent-{steps}"), &volume)
        };
        let lived = said(&first.spawn());
        let again = Errand { given: false, steps: None, ..first.clone() };
        let mut report = said(&again.spawn()).unwrap();
        if report["waiting"]["for"] == "person" {
            // Nothing had happened to the volume yet, and only the person knows what is to open it.
            assert!(file_system(&volume) == original, "after {steps} steps: {report}");
            report = said(&Errand { given: true, ..again.clone() }.spawn()).unwrap();
        }
        let key = world.assert_protected(&report, &volume).await;
        let kept = std::fs::read_dir(first.dir.join("unlocks")).unwrap().count();
        assert_eq!(kept, 1, "only the agent's own key stays on the disk");
        if lived.is_some() {
            assert!(steps > 12, "{steps} steps");
            for slot in crate::rig::slots(&volume) {
                if !opens(&volume, Some(slot.parse().unwrap()), key.expose_secret().as_bytes()) {
                    let args = ["luksKillSlot", "-q", "--key-file", "-", text(&volume), &slot];
                    ok(&cryptsetup(&args, key.expose_secret().as_bytes()));
                }
            }
            assert!(decrypted(&volume, &key) == original);
            return;
        }
        std::fs::remove_file(&volume).unwrap();
    }
}

#[tokio::test]
async fn a_key_that_the_help_desk_gave_out_is_replaced_without_anybody_and_opens_nothing_any_more()
{
    let Some(world) = World::start().await else { return };
    let fresh = world.rig.luks2("fresh");
    let first = Errand { given: true, ..world.errand("agent", &fresh) };
    let report = said(&first.spawn()).unwrap();
    let mut old = world.assert_protected(&report, &fresh).await;
    // That was a disclosure. The agent learns of it by its next report.
    for steps in 1.. {
        let errand = Errand { given: false, reports: true, steps: Some(steps), ..first.clone() };
        let lived = said(&errand.spawn());
        let report = said(&Errand { steps: None, ..errand }.spawn()).unwrap();
        let new = world.assert_protected(&report, &fresh).await;
        assert!(!opens(&fresh, None, old.expose_secret().as_bytes()), "after {steps} steps");
        old = new;
        if lived.is_some() {
            assert!(steps > 4, "{steps} steps");
            return;
        }
    }
}
