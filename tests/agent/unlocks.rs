//! What opens volumes besides the recovery keys, with systemd's own programs: the machine's key, and a TPM2 in software.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use holdfast_agent::VolumeError;
use holdfast_agent::keeper::{Admin, DayToDay, Unlocks as _};
use holdfast_agent::luks2::{Kernel, Luks2, Luks2Options};
use holdfast_agent::unlocks::{Given, SealWith, SystemUnlocks, UnlockOptions};
use holdfast_agent::volume::{ProtectorType, UnlockOrigin, Volume, VolumeProvider as _};
use holdfast_core::domain::VolumeId;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use uuid::Uuid;

use crate::require;
use crate::rig::{
    PASSPHRASE, Rig, new_key, new_name, opens, options, passphrase, secret, slots, tokens,
};
use crate::soft_tpm::SoftTpm;

/// On a machine without a TPM, whose disk is not encrypted.
fn bare(rig: &Rig, seal_with: SealWith) -> UnlockOptions {
    let sys = rig.path("sys");
    std::fs::create_dir_all(&sys).unwrap();
    let kernel = Kernel { sys, ..Kernel::default() };
    let directory = rig.path("unlocks");
    UnlockOptions { directory, seal_with, kernel, ..UnlockOptions::default() }
}

fn unlocks(rig: &Rig, seal_with: SealWith) -> SystemUnlocks {
    SystemUnlocks::new(bare(rig, seal_with))
}

/// Where the machine's key is only root may.
fn rig() -> Option<Rig> {
    if require::root() && require::tool("systemd-creds") { Rig::new() } else { None }
}

async fn look(rig: &Rig, path: &Path) -> (Volume, VolumeId) {
    let volume = rig.provider.inspect(path).await.unwrap();
    let id = volume.id.unwrap();
    (volume, id)
}

fn kept_files(rig: &Rig) -> Vec<PathBuf> {
    let files = std::fs::read_dir(rig.path("unlocks")).into_iter().flatten();
    files.map(|file| file.unwrap().path()).collect()
}

#[tokio::test]
async fn the_agents_own_key_lies_sealed_on_the_disk_and_opens_its_volume_after_a_restart() {
    let Some(rig) = rig() else { return };
    let path = rig.luks2("volume");
    let (volume, id) = look(&rig, &path).await;
    let first = unlocks(&rig, SealWith::Host);
    assert_eq!(first.ways(&volume, id).admin, Admin::Possible);
    let (name, key) = first.admin_key(&volume).await.unwrap().unwrap();
    let [file] = &kept_files(&rig)[..] else { panic!("one file") };
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o7777, 0o400);
    let text = std::fs::read_to_string(file).unwrap();
    assert!(!text.contains(&key.expose_secret()[..8]), "{text}");

    rig.provider.add_recovery_key(&path, &passphrase(), &key, name).await.unwrap();
    let (volume, _) = look(&rig, &path).await;
    let kinds: Vec<_> = volume.protectors.iter().map(|one| one.kind.clone()).collect();
    assert_eq!(kinds, [ProtectorType::Passphrase, ProtectorType::AdminKey]);
    assert_eq!(tokens(&path).len(), 1, "systemd is told of recovery keys alone");

    let again = unlocks(&rig, SealWith::Host);
    assert_eq!(again.ways(&volume, id).admin, Admin::Kept(name.id));
    let opener = again.opens(&volume).await.unwrap().unwrap();
    assert_eq!(opener.origin(), UnlockOrigin::AdminKey);
    rig.provider.add_recovery_key(&path, &opener, &new_key(), new_name(1)).await.unwrap();
    assert_eq!(again.admin_key(&volume).await.unwrap().unwrap().0, name, "it stays the same");
}

#[tokio::test]
async fn a_credential_of_another_volume_or_machine_is_lost_and_replaced_and_opens_nothing() {
    let Some(rig) = rig() else { return };
    let unlocks = unlocks(&rig, SealWith::Host);
    let (one, other) = (rig.luks2("one"), rig.luks2("other"));
    let (volume, id) = look(&rig, &one).await;
    let (name, key) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    rig.provider.add_recovery_key(&one, &passphrase(), &key, name).await.unwrap();
    let (volume, _) = look(&rig, &one).await;
    // What another machine has sealed looks like this: somebody else's credential under this name.
    let (foreign, foreign_id) = look(&rig, &other).await;
    unlocks.admin_key(&foreign).await.unwrap();
    let file = |id: VolumeId| rig.path("unlocks").join(format!("{id}.admin"));
    let taken = std::fs::read_to_string(file(foreign_id)).unwrap();
    let sealed = |text: &str| {
        let json: serde_json::Value = serde_json::from_str(text).unwrap();
        json["sealed"].as_str().unwrap().to_owned()
    };
    let own = std::fs::read_to_string(file(id)).unwrap();
    let forged = own.replace(&sealed(&own), &sealed(&taken));
    std::fs::remove_file(file(id)).unwrap();
    write(&file(id), &forged);
    let given = Given { secret: Some(passphrase()), tpm2: false };
    unlocks.give(&volume, given).await.unwrap();
    let opener = unlocks.opens(&volume).await.unwrap().unwrap();
    assert_eq!(opener.origin(), UnlockOrigin::Passphrase, "the next best is taken");
    assert_eq!(unlocks.ways(&volume, id).admin, Admin::Possible);
    let (new, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    assert_ne!(new, name);
}

fn write(path: &Path, text: &str) {
    use std::io::Write as _;
    std::fs::File::create(path).unwrap().write_all(text.as_bytes()).unwrap();
}

#[tokio::test]
async fn where_nothing_can_be_kept_safely_that_is_said_and_nothing_is_kept() {
    let Some(rig) = rig() else { return };
    let path = rig.luks2("volume");
    let (volume, id) = look(&rig, &path).await;
    let auto = bare(&rig, SealWith::Auto);
    let missing = UnlockOptions { systemd_creds: "/nowhere".into(), ..auto.clone() };
    let tpm = UnlockOptions { seal_with: SealWith::Tpm2, ..auto.clone() };
    let never = UnlockOptions { seal_with: SealWith::Never, ..auto.clone() };
    for (options, words) in [
        (auto.clone(), "no TPM2, and the machine's key is on a disk that is not encrypted"),
        (missing, "/nowhere is not installed"),
        (tpm, "only save a key of its own with a TPM2"),
        (never, "the configuration forbids"),
    ] {
        let unlocks = SystemUnlocks::new(options);
        match unlocks.ways(&volume, id).admin {
            Admin::Impossible(why) => assert!(why.contains(words), "{why}"),
            other => panic!("{words}: {other:?}"),
        }
        let refused = unlocks.admin_key(&volume).await;
        assert!(matches!(refused, Err(VolumeError::Credential { .. })), "{refused:?}");
        let refused = unlocks.give(&volume, Given { secret: None, tpm2: true }).await;
        assert!(matches!(refused, Err(VolumeError::Tpm { .. })), "{refused:?}");
    }
    assert_eq!(kept_files(&rig), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn while_a_volume_is_encrypted_its_key_is_kept_and_wiped_afterwards() {
    let Some(rig) = rig() else { return };
    let path = rig.file("volume", 1);
    let volume = rig.provider.inspect(&path).await.unwrap();
    let id = VolumeId::new(Uuid::new_v4());
    let (key, name) = (new_key(), new_name(1));
    for (seal_with, has_secret) in [(SealWith::Host, true), (SealWith::Auto, false)] {
        let unlocks = |rig| unlocks(rig, seal_with);
        let first = unlocks(&rig);
        let given = Given { secret: Some(secret(b"two\nlines")), tpm2: false };
        first.give(&volume, given).await.unwrap();
        assert!(first.keep(&volume, id, name, &key).await.unwrap());
        let text = std::fs::read_to_string(&kept_files(&rig)[0]).unwrap();
        assert!(!text.contains(&key.expose_secret()[..8]) && !text.contains("lines"), "{text}");

        let again = unlocks(&rig);
        assert!(again.day_to_day(&volume).await.unwrap().is_none());
        let (kept_name, kept) = again.kept(&volume, id).await.unwrap().unwrap();
        assert_eq!((kept_name, kept.expose_secret()), (name, key.expose_secret()));
        // Where the disk gives away what is on it, a person's passphrase is not left there.
        let day_to_day = again.day_to_day(&volume).await.unwrap();
        assert_eq!(matches!(day_to_day, Some(DayToDay::Secret(_))), has_secret, "{day_to_day:?}");
        again.end_keeping(id).unwrap();
        again.end_keeping(id).unwrap();
        assert!(again.kept(&volume, id).await.unwrap().is_none());
        assert_eq!(kept_files(&rig), [] as [PathBuf; 0]);
    }
}

#[tokio::test]
async fn a_recovery_key_that_is_typed_carelessly_opens_the_volume_and_is_not_let_in_for_good() {
    let Some(rig) = rig() else { return };
    let path = rig.luks2("volume");
    let (key, _) = rig.protect(&path).await;
    let typed = format!(" {} \n", key.expose_secret().to_uppercase().replace('-', " "));
    let unlocks = unlocks(&rig, SealWith::Never);
    let (volume, id) = look(&rig, &path).await;
    let given = Given { secret: Some(secret(typed.as_bytes())), tpm2: false };
    unlocks.give(&volume, given).await.unwrap();
    let opener = unlocks.opens(&volume).await.unwrap().unwrap();
    rig.provider.opens(&path, &opener).await.unwrap();
    assert!(!unlocks.ways(&volume, id).let_in);
    let wrong = rig.provider.opens(&path, &secret(b"wrong")).await;
    assert!(matches!(wrong, Err(VolumeError::WrongSecret { .. })), "{wrong:?}");
    unlocks.forget(&volume);
    assert!(unlocks.opens(&volume).await.unwrap().is_none());
}

#[tokio::test]
async fn a_tpm_opens_the_volume_day_to_day_and_keeps_the_agents_own_key() {
    let (Some(tpm), Some(rig)) = (SoftTpm::start(), rig()) else { return };
    // As the service runs: nobody may look into it, and what it starts is no exception.
    set_dumpable_behavior(DumpableBehavior::NotDumpable).unwrap();
    let confined =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/agent/confined-cryptenroll.sh");
    let provider = Luks2::new(Luks2Options {
        cryptenroll: confined,
        tpm2_device: tpm.device(),
        ..options(rig.dir.path(), crate::rig::QUICK.into())
    });
    let path = rig.luks2("volume");
    let options = UnlockOptions { tpm2_device: tpm.device(), ..bare(&rig, SealWith::Auto) };
    let unlocks = SystemUnlocks::new(options.clone());
    let (volume, id) = look(&rig, &path).await;
    unlocks.give(&volume, Given { secret: Some(passphrase()), tpm2: true }).await.unwrap();
    assert!(unlocks.ways(&volume, id).let_in);
    assert!(matches!(unlocks.day_to_day(&volume).await.unwrap(), Some(DayToDay::Tpm)));
    provider.add_tpm(&path, &passphrase()).await.unwrap();
    let (volume, id) = look(&rig, &path).await;
    assert!(volume.protectors.iter().any(|protector| protector.kind == ProtectorType::Tpm));
    assert!(!unlocks.ways(&volume, id).let_in);
    // The Secure Boot policy: not any system that is started on this machine.
    assert_eq!(tokens(&path)[0]["tpm2-pcrs"], serde_json::json!([7]));

    let (name, key) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    let text = std::fs::read_to_string(&kept_files(&rig)[0]).unwrap();
    assert!(text.contains("\"sealed_with\": \"tpm2\""), "{text}");
    let (same, again) = SystemUnlocks::new(options).admin_key(&volume).await.unwrap().unwrap();
    assert_eq!((same, again.expose_secret()), (name, key.expose_secret()));

    let wrong = provider.add_tpm(&path, &secret(b"wrong")).await;
    assert!(matches!(wrong, Err(VolumeError::Tpm { .. })), "{wrong:?}");
    assert_eq!(slots(&path).len(), 2);
    assert!(opens(&path, Some(0), PASSPHRASE));
}
