//! Tests of the reconciler with BitLocker volumes, using a fake Windows and no user-supplied
//! secrets.

use super::*;
use crate::providers::bitlocker::fake::{FakeProtector, FakeWindows, NUMERICAL_PASSWORD};
use crate::providers::bitlocker::{BitLocker, BitLockerOptions, WindowsUnlocks};

const C: &str = "C:";

type WindowsReconciler = Reconciler<BitLocker<FakeWindows>, World, WindowsUnlocks>;

pub(super) fn start(fs: &SimFs, windows: &FakeWindows, servers: &World) -> WindowsReconciler {
    let parts = ReconcilerParts {
        provider: BitLocker::new(windows.clone(), BitLockerOptions::default()),
        servers: servers.clone(),
        unlocks: WindowsUnlocks,
        spool: Spool::open(fs.clone(), dir(), DEVICE).unwrap(),
        volume_store: VolumeStateStore::open(fs.clone(), &dir().parent().unwrap().join("volumes"))
            .unwrap(),
        clock: Arc::new(ManualClock(AtomicU64::new(NOW.as_millis()))),
    };

    let key_kind = ProtectorKind::BitLockerRecoveryPassword;
    Reconciler::new(device(), ReconcilerOptions { key_kind, ..ReconcilerOptions::default() }, parts)
}

async fn round(reconciler: &mut WindowsReconciler) -> VolumeReport {
    loop {
        let mut reports = reconciler.round(&[Path::new(C)]).await.unwrap();
        match reports.remove(0) {
            VolumeReport { waiting: WaitReason::Encryption { .. }, .. } => {}
            report => return report,
        }
    }
}

/// Asserts that the volume's only recovery password is the one that the help desk would disclose.
fn assert_protected(windows: &FakeWindows, servers: &World, report: &VolumeReport, version: u32) {
    assert!(is_done(report), "{}", report.summary());
    assert_eq!((report.version, &report.needs_person), (version, &None));
    windows.with(C, |volume| {
        assert_eq!(volume.passwords(), [servers.0.lock().disclosed()]);
        assert!(!volume.clear_key && volume.conversion.status == 1);
    });
}

#[tokio::test]
async fn windows_machine_is_protected_and_rotated_without_user_input() {
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    servers.0.lock().servers_up = false;

    let waiting_report = round(&mut start(&fs, &windows, &servers)).await;
    assert!(
        matches!(waiting_report.waiting, WaitReason::Escrow(_)),
        "{}",
        waiting_report.summary()
    );
    assert_eq!(windows.with(C, |volume| volume.conversion.status), 0, "no receipt, no encryption");

    servers.0.lock().servers_up = true;
    let mut reconciler = start(&fs, &windows, &servers);
    let report = round(&mut reconciler).await;
    assert_eq!(report.opened_by, ["TPM"]);
    // The key from before the encryption has been replaced by one with a key package.
    assert!(servers.0.lock().sealed_package.is_some());
    assert_protected(&windows, &servers, &report, 2);

    assert!(reconciler.request_rotation(report.volume_id.unwrap()).unwrap());
    assert_protected(&windows, &servers, &round(&mut reconciler).await, 3);

    // The key package of an encrypted volume is escrowed with its key.
    let package = servers.0.lock().sealed_package.clone();
    let is_key = |protector: &&FakeProtector| protector.kind == NUMERICAL_PASSWORD;
    let id = windows.with(C, |volume| volume.protectors.iter().find(is_key).unwrap().id.clone());
    assert_eq!(package, Some(id.into_bytes()));

    // No work remains, even after a restart.
    drop(reconciler);
    assert_protected(&windows, &servers, &round(&mut start(&fs, &windows, &servers)).await, 3);
}

#[tokio::test]
async fn agent_resumes_monitoring_windows_encryption_after_a_crash() {
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    windows.0.lock().percent_per_poll = 0;

    let mut reconciler = start(&fs, &windows, &servers);
    let reports = reconciler.round(&[Path::new(C)]).await.unwrap();
    assert!(
        matches!(reports[0].waiting, WaitReason::Encryption { .. }),
        "{}",
        reports[0].summary()
    );

    drop(reconciler);
    windows.0.lock().percent_per_poll = 40;
    let report = round(&mut start(&fs, &windows, &servers)).await;
    assert_protected(&windows, &servers, &report, 2);
}

#[tokio::test]
async fn rejected_key_is_not_logged_as_escrowed() {
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    servers.0.lock().set_newest_version(4);
    // Without key packages, the key from before the encryption stays.
    servers.0.lock().rules.escrow_key_packages = Some(false);

    let log = tempfile::NamedTempFile::new().unwrap();
    // With only one subscriber, `tracing` caches a call site as disabled if another test's thread
    // reaches it first.
    let _second = tracing::Dispatch::new(tracing_subscriber::fmt().finish());
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    let listening = tracing::subscriber::set_default(subscriber.with_ansi(false).finish());

    let report = round(&mut start(&fs, &windows, &servers)).await;
    drop(listening);

    // Each key is added to the volume before it is sent to the servers.
    assert_protected(&windows, &servers, &report, 5);
    let log = std::fs::read_to_string(log.path()).unwrap();
    let lines = |words: &str| log.lines().filter(|line| line.contains(words)).count();
    assert_eq!(lines("a new recovery key is escrowed"), 1, "{log}");
    assert_eq!(lines("the servers don't have the recovery key"), 1, "{log}");
}

#[tokio::test]
async fn foreign_recovery_password_is_removed_once_disclosed() {
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    let mut reconciler = start(&fs, &windows, &servers);
    assert_protected(&windows, &servers, &round(&mut reconciler).await, 2);

    let password = "427438-052107-078254-570911-549054-504603-100254-219252";
    let theirs = FakeProtector::new(NUMERICAL_PASSWORD, "MBAM", password);
    let id = theirs.id.trim_matches(['{', '}']).parse().unwrap();
    windows.with(C, |volume| volume.protectors.push(theirs));
    assert!(is_done(&round(&mut reconciler).await));
    assert_eq!(windows.with(C, |volume| volume.passwords().len()), 2, "nobody has it yet");

    let event = UploadEvent::Reported { rotation_due: vec![], newest: vec![], exposed: vec![id] };
    reconciler.handle_event(&event).unwrap();
    assert_protected(&windows, &servers, &round(&mut reconciler).await, 3);
}

#[tokio::test]
async fn foreign_recovery_password_is_removed_only_with_a_fresh_receipt() {
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    let mut reconciler = start(&fs, &windows, &servers);
    round(&mut reconciler).await;

    let password = "427438-052107-078254-570911-549054-504603-100254-219252";
    windows.with(C, |volume| {
        volume.protectors.push(FakeProtector::new(NUMERICAL_PASSWORD, "", password))
    });

    for (removes, refuses, is_finished, passwords) in [
        (false, true, false, 2),
        (false, false, true, 2),
        (false, true, true, 2),
        (true, true, false, 2),
        (true, false, true, 1),
    ] {
        servers.0.lock().rules.remove_foreign_keys = Some(removes);
        servers.0.lock().refuses_all = refuses;
        if passwords == 1 {
            // The servers must get the agent's own key back before the removal.
            servers.0.lock().restore_to(0);
        }

        let report = round(&mut reconciler).await;
        assert_eq!((is_done(&report), report.version), (is_finished, 2), "{}", report.summary());
        assert_eq!(windows.with(C, |volume| volume.passwords().len()), passwords);
    }

    assert_protected(&windows, &servers, &round(&mut reconciler).await, 2);
}

#[tokio::test]
async fn only_protectors_that_another_program_changes_are_reported_as_not_automatic() {
    use holdfast_proto::v1::UnlockMethod::{RecoveryKey, Tpm};
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    let mut reconciler = start(&fs, &windows, &servers);

    let volume = round(&mut reconciler).await.volume_id.unwrap();
    assert!(reconciler.request_rotation(volume).unwrap());
    round(&mut reconciler).await;
    drop(reconciler);

    let password = "427438-052107-078254-570911-549054-504603-100254-219252";
    let theirs = FakeProtector::new(NUMERICAL_PASSWORD, "MBAM", password);
    let id = theirs.id.trim_matches(['{', '}']).parse().unwrap();
    windows.with(C, |volume| volume.protectors.push(theirs));
    let mut reconciler = start(&fs, &windows, &servers);
    round(&mut reconciler).await;

    let event = UploadEvent::Reported { rotation_due: vec![], newest: vec![], exposed: vec![id] };
    reconciler.handle_event(&event).unwrap();
    round(&mut reconciler).await;

    windows.with(C, |volume| {
        volume.protectors.retain(|protector| protector.kind != NUMERICAL_PASSWORD)
    });
    round(&mut reconciler).await;

    let mut changes = Vec::new();
    while let Some((volume, change)) = reconciler.next_unlock_change() {
        reconciler.unlock_change_delivered(volume, &change.request_id).unwrap();
        let [added, removed] = [change.added, change.removed]
            .map(|slots| slots.iter().map(|slot| slot.method()).collect::<Vec<_>>());
        changes.push((added, removed, change.automatic));
    }

    let expected = [
        (vec![Tpm], vec![], true),
        (vec![RecoveryKey], vec![], false),
        (vec![], vec![RecoveryKey], true),
        (vec![], vec![RecoveryKey], false),
    ];
    assert_eq!(changes, expected);
}

#[tokio::test]
async fn refusal_stays_in_the_report_that_precedes_the_next_attempt() {
    let fs = disk();
    let windows = FakeWindows::new();
    let servers = World::new();
    windows.0.lock().has_tpm = false;
    let mut reconciler = start(&fs, &windows, &servers);

    let failure = round(&mut reconciler).await.waiting.failure().unwrap();
    assert_eq!(failure.code, 0x8028_4008);

    reconciler.postpones_encryption = true;
    assert_eq!(round(&mut reconciler).await.waiting.failure(), Some(failure));
}
