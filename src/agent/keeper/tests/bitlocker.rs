//! The keeper with BitLocker's volumes: a stand-in for Windows, and nobody who gives a secret.

use super::*;
use crate::bitlocker::fake::{FakeProtector, FakeWindows, NUMERICAL_PASSWORD};
use crate::bitlocker::{BitLocker, BitLockerOptions, WindowsUnlocks};

const C: &str = "C:";

type WindowsKeeper = Keeper<BitLocker<FakeWindows>, World, WindowsUnlocks>;

fn start(fs: &SimFs, windows: &FakeWindows, servers: &World) -> WindowsKeeper {
    let poll = Duration::from_millis(1);
    let options = BitLockerOptions { poll, ..BitLockerOptions::default() };
    let parts = Parts {
        provider: BitLocker::new(windows.clone(), options),
        servers: servers.clone(),
        unlocks: WindowsUnlocks,
        spool: Spool::open(fs.clone(), dir(), DEVICE).unwrap(),
        ledger: Ledger::open(fs.clone(), &dir().parent().unwrap().join("volumes")).unwrap(),
        clock: Arc::new(Hands(AtomicU64::new(NOW.as_millis()))),
    };
    let keys = ProtectorKind::BitLockerRecoveryPassword;
    Keeper::new(device(), Rules { keys, ..Rules::default() }, parts)
}

async fn round(keeper: &mut WindowsKeeper) -> VolumeReport {
    loop {
        let mut reports = keeper.round(&[Path::new(C)]).await.unwrap();
        match reports.remove(0) {
            VolumeReport { waiting: Waiting::Encryption { .. }, .. } => keeper.work_done().await,
            report => return report,
        }
    }
}

/// On the volume is exactly the key that the help desk would disclose.
fn assert_protected(windows: &FakeWindows, servers: &World, report: &VolumeReport, version: u32) {
    assert!(is_done(report), "{}", report.sentence());
    assert_eq!((report.version, &report.needs_person), (version, &None));
    windows.with(C, |volume| {
        assert_eq!(volume.passwords(), [servers.0.lock().disclosed()]);
        assert!(!volume.clear_key && volume.conversion.status == 1);
    });
}

#[tokio::test]
async fn a_plain_machine_with_windows_is_protected_and_gets_new_keys_without_any_person() {
    let (fs, windows, servers) = (disk(), FakeWindows::new(), World::new());
    servers.0.lock().servers_up = false;
    let waits = round(&mut start(&fs, &windows, &servers)).await;
    assert!(matches!(waits.waiting, Waiting::Escrow(_)), "{}", waits.sentence());
    assert_eq!(windows.with(C, |volume| volume.conversion.status), 0, "no receipt, no encryption");

    servers.0.lock().servers_up = true;
    let mut keeper = start(&fs, &windows, &servers);
    let report = round(&mut keeper).await;
    assert_eq!(report.opened_by, ["TPM"]);
    assert_protected(&windows, &servers, &report, 1);

    assert!(keeper.order_rotation(report.volume_id.unwrap()).unwrap());
    assert_protected(&windows, &servers, &round(&mut keeper).await, 2);
    // What Windows gives out of an encrypted volume is escrowed with its key.
    let package = servers.0.lock().sealed_package.clone();
    let is_key = |found: &&FakeProtector| found.kind == NUMERICAL_PASSWORD;
    let id = windows.with(C, |volume| volume.protectors.iter().find(is_key).unwrap().id.clone());
    assert_eq!(package, Some(id.into_bytes()));
    // Nothing is left to be done, also after a start.
    drop(keeper);
    assert_protected(&windows, &servers, &round(&mut start(&fs, &windows, &servers)).await, 2);
}

#[tokio::test]
async fn an_agent_that_is_killed_while_windows_encrypts_goes_on_watching_it() {
    let (fs, windows, servers) = (disk(), FakeWindows::new(), World::new());
    windows.0.lock().pace = 0;
    let mut keeper = start(&fs, &windows, &servers);
    let reports = keeper.round(&[Path::new(C)]).await.unwrap();
    assert!(matches!(reports[0].waiting, Waiting::Encryption { .. }), "{}", reports[0].sentence());
    drop(keeper);
    windows.0.lock().pace = 40;
    let report = round(&mut start(&fs, &windows, &servers)).await;
    assert_protected(&windows, &servers, &report, 1);
}

#[tokio::test]
async fn the_log_calls_no_key_escrowed_that_the_servers_have_refused() {
    let (fs, windows, servers) = (disk(), FakeWindows::new(), World::new());
    servers.0.lock().have_newest(4);
    let log = tempfile::NamedTempFile::new().unwrap();
    // While there is one subscriber alone, what another test's thread is the first to log counts as wanted by nobody.
    let _second = tracing::Dispatch::new(tracing_subscriber::fmt().finish());
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    let listening = tracing::subscriber::set_default(subscriber.with_ansi(false).finish());
    let report = round(&mut start(&fs, &windows, &servers)).await;
    drop(listening);
    // Windows has each key before the servers are asked.
    assert_protected(&windows, &servers, &report, 5);
    let log = std::fs::read_to_string(log.path()).unwrap();
    let lines = |words: &str| log.lines().filter(|line| line.contains(words)).count();
    assert_eq!(lines("a new recovery key is escrowed"), 1, "{log}");
    assert_eq!(lines("the servers don't have the recovery key"), 1, "{log}");
}

#[tokio::test]
async fn a_recovery_password_that_another_has_made_goes_once_it_was_disclosed() {
    let (fs, windows, servers) = (disk(), FakeWindows::new(), World::new());
    let mut keeper = start(&fs, &windows, &servers);
    assert_protected(&windows, &servers, &round(&mut keeper).await, 1);
    let password = "427438-052107-078254-570911-549054-504603-100254-219252";
    let theirs = FakeProtector::new(NUMERICAL_PASSWORD, "MBAM", password);
    let id = theirs.id.trim_matches(['{', '}']).parse().unwrap();
    windows.with(C, |volume| volume.protectors.push(theirs));
    assert!(is_done(&round(&mut keeper).await));
    assert_eq!(windows.with(C, |volume| volume.passwords().len()), 2, "nobody has it yet");
    let told = Event::Reported { rotation_due: vec![], newest: vec![], exposed: vec![id] };
    keeper.note(&told).unwrap();
    assert_protected(&windows, &servers, &round(&mut keeper).await, 2);
}
