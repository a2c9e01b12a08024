//! Tests of Ubuntu's TPM-backed encryption, with real servers, a real LUKS2 header and a stand-in
//! for snapd.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use holdfast_agent::decisions::reconciler::{
    DeviceIdentity, Reconciler, ReconcilerOptions, ReconcilerParts, VolumeReport, WaitReason,
};
use holdfast_agent::providers::luks2::unlock_secrets::{SystemUnlocks, UnlockOptions};
use holdfast_agent::providers::luks2::{Luks2, Luks2Options};
use holdfast_agent::state::spool::Spool;
use holdfast_agent::volume::store::VolumeStateStore;
use holdfast_client::Client;
use holdfast_core::clock::SystemClock;
use holdfast_core::domain::Text;
use holdfast_core::fs::StdFs;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::end_to_end::TestEnvironment;
use crate::fixture::{QUICK_CRYPTSETUP, opens, options, slots};
use crate::pause::{self, Paused, while_slow};
use crate::require;

type RealReconciler = Reconciler<Luks2, Client, SystemUnlocks>;

/// Starts the agent's reconciler. `system` is the volume from which the machine was started.
fn start(world: &TestEnvironment, system: Option<&Path>) -> RealReconciler {
    let dir = world.rig.path("agent");
    let id = world.cluster.device();
    let directory = dir.join("unlocks");
    let parts = ReconcilerParts {
        provider: Luks2::new(Luks2Options {
            snapd_socket: world.rig.path("snapd"),
            snapd_test_volume: system.map(Path::to_owned),
            deadline: pause::TIMEOUT,
            ..options(&dir, QUICK_CRYPTSETUP.into())
        }),
        servers: world.cluster.client(&world.agent).unwrap(),
        unlocks: SystemUnlocks::new(UnlockOptions { directory, ..UnlockOptions::default() }),
        spool: Spool::open(StdFs, &dir.join("spool"), id).unwrap(),
        volume_store: VolumeStateStore::open(StdFs, &dir.join("volumes")).unwrap(),
        clock: Arc::new(SystemClock),
    };
    let device = DeviceIdentity { id, host_name: Text::default(), users: Vec::new() };
    Reconciler::new(device, ReconcilerOptions::default(), parts)
}

async fn round(reconciler: &mut RealReconciler, image: &Path) -> VolumeReport {
    reconciler.round(&[image]).await.unwrap().remove(0)
}

/// Asserts that the volume is protected, and returns the bytes with which the disclosed key unlocks
/// it.
async fn assert_protected(world: &TestEnvironment, report: &VolumeReport) -> Vec<u8> {
    assert!(report.protected && report.waiting == WaitReason::Nothing, "{report:?}");
    assert_eq!((&report.needs_person, &report.last_event), (&None, &None));
    let key = world.disclosed(report.volume_id.unwrap()).await;
    let groups = key.expose_secret().split('-').map(|group| group.parse::<u16>().unwrap());
    let bytes: Vec<u8> = groups.flat_map(u16::to_le_bytes).collect();
    assert!(opens(&report.path, None, &bytes));
    assert_eq!(slots(&report.path).len(), 3, "the TPM, the installer's key and the agent's key");
    bytes
}

#[tokio::test]
async fn snapd_adds_and_replaces_a_key_only_after_its_receipt() {
    let mut world = TestEnvironment::start().await;
    require::tool("python3");
    let image = world.rig.file("ubuntu-data", 17);
    let mut snapd = tokio::process::Command::new("python3");
    snapd.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/agent/snapd.py"));
    snapd.arg(world.rig.path("snapd")).arg(&image).stdout(Stdio::piped()).kill_on_drop(true);
    let mut snapd = snapd.spawn().unwrap();
    let ready = BufReader::new(snapd.stdout.take().unwrap()).lines().next_line().await;
    assert_eq!(ready.unwrap().as_deref(), Some("ready"));

    // For another machine's disk, snapd would replace the key of this machine.
    let report = round(&mut start(&world, None), &image).await;
    assert!(report.summary().contains("was not started from this volume"), "{report:?}");

    let mut reconciler = start(&world, Some(&image));
    let report = round(&mut reconciler, &image).await;
    let id = report.volume_id.unwrap();
    let first = assert_protected(&world, &report).await;

    // The receipt arrives after snapd has forgotten the key, and the earlier key stays.
    let expire = world.rig.file("snapd.expire", 0);
    reconciler.request_rotation(id).unwrap();
    let report = round(&mut reconciler, &image).await;
    assert!(report.protected && report.version == 1, "{report:?}");
    assert!(opens(&image, None, &first));
    std::fs::remove_file(expire).unwrap();
    // The key is rotated although the TPM has not unlocked this boot.
    let recovery = world.rig.file("snapd.recovery", 0);
    let report = round(&mut reconciler, &image).await;
    assert!(report.version > 1 && report.summary().contains("TPM no longer unlocks"), "{report:?}");
    std::fs::remove_file(recovery).unwrap();
    let report = round(&mut reconciler, &image).await;
    let newest = assert_protected(&world, &report).await;
    assert!(!opens(&image, None, &first));

    // A stopped or hung snapd delays a rotation and leaves the key in place. A slow one is waited
    // for.
    let socket = world.rig.path("snapd");
    let moved = world.rig.path("moved");
    std::fs::rename(&socket, &moved).unwrap();
    reconciler.request_rotation(id).unwrap();
    let refused = round(&mut reconciler, &image).await;
    assert!(refused.summary().contains("No such file"), "{refused:?}");
    std::fs::rename(&moved, &socket).unwrap();
    let hung = Paused::new(snapd.id().unwrap());
    let delayed = round(&mut reconciler, &image).await;
    assert!(delayed.summary().contains("snapd did not respond"), "{delayed:?}");
    assert!(delayed.version == report.version && opens(&image, None, &newest), "{delayed:?}");
    drop(hung);
    let report = while_slow(snapd.id().unwrap(), round(&mut reconciler, &image)).await;
    assert!(report.version > delayed.version, "{report:?}");
    let newest = assert_protected(&world, &report).await;

    drop(reconciler);
    let mut reconciler = start(&world, Some(&image));
    reconciler.request_verification();
    assert_eq!(round(&mut reconciler, &image).await.version, report.version);
    for node in 1..=3 {
        world.cluster.kill_node(node).await.unwrap();
    }
    reconciler.request_rotation(id).unwrap();
    let report = round(&mut reconciler, &image).await;
    assert!(matches!(report.waiting, WaitReason::Escrow(_)), "{report:?}");
    assert!(opens(&image, None, &newest) && slots(&image).len() == 3);
}
