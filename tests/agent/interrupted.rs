//! Tests of crash recovery. Each test constructs the state that an agent leaves when it stops
//! between two steps, and checks how the next start recovers.

use std::io::Write as _;
use std::path::Path;

use holdfast_agent::VolumeError;
use holdfast_agent::volume::{
    AgentKey, EncryptionPlan, KeyName, KeyStatus, RecoveryOutcome, UnlockSecret,
    VolumeProvider as _, VolumeState,
};
use holdfast_core::domain::RecoveryKey;
use serde_json::json;

use crate::encryption::{LoopDevice, begin, decrypted, file_system, new_plan, rig};
use crate::fixture::{
    CRYPTSETUP, Fixture, PASSPHRASE, add_key, assert_success, cryptsetup, damage, dump,
    import_token, mark, new_key, new_name, opens, own_token, passphrase, path_str, slots, tokens,
};
use crate::require;

/// Adds the key to slot 31 with its marker iteration count, using cryptsetup directly.
fn add_marked(path: &Path, key: &RecoveryKey, name: KeyName) {
    add_key(path, 31, key.expose_secret().as_bytes(), mark(name), "sha256");
}

#[tokio::test]
async fn planned_key_that_was_never_added_is_cleaned_up() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let name = new_name(3);
    import_token(&path, &own_token(name, &[]));
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.protectors[1].own, Some(AgentKey { name, status: KeyStatus::Incomplete }));
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::NoSlot(name)]);
    assert_eq!(tokens(&path).len(), 0);
    assert_eq!(slots(&path), ["0"]);
}

#[tokio::test]
async fn added_but_unbound_key_is_bound_to_its_token() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let key = new_key();
    let name = new_name(3);
    import_token(&path, &own_token(name, &[]));
    add_marked(&path, &key, name);
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.protectors[1].own, Some(AgentKey { name, status: KeyStatus::Incomplete }));
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::Added(name)]);
    assert_eq!(tokens(&path), [own_token(name, &["31"])]);
    rig.provider.verify_key(&path, &key, name).await.unwrap();
}

#[tokio::test]
async fn a_key_whose_slot_was_removed_is_added_again() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (key, verification) = rig.protect(&path).await;
    let name = verification.key();
    let again = rig.provider.add_recovery_key(&path, &passphrase(), &key, name).await;
    assert!(matches!(again, Err(VolumeError::WrongState { .. })), "{again:?}");
    assert_success(&cryptsetup(
        &["luksKillSlot", "-q", "--key-file", "-", path_str(&path), "31"],
        PASSPHRASE,
    ));
    rig.provider.add_recovery_key(&path, &passphrase(), &key, name).await.unwrap();
    rig.provider.verify_key(&path, &key, name).await.unwrap();
}

#[tokio::test]
async fn slot_filled_by_another_program_is_not_claimed() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let name = new_name(3);
    import_token(&path, &own_token(name, &[]));
    // First the same key derivation without the marker, then the marker with a different hash.
    for (iterations, hash) in [(mark(name) + 1, "sha256"), (mark(name), "sha512")] {
        add_key(&path, 31, b"somebody else's", iterations, hash);
        let settled = rig.provider.recover(&path).await.unwrap();
        assert_eq!(settled, [RecoveryOutcome::NoSlot(name)]);
        assert!(opens(&path, Some(31), b"somebody else's"));
        assert_eq!(tokens(&path).len(), 0);
        assert_success(&cryptsetup(
            &["luksKillSlot", "-q", "--key-file", "-", path_str(&path), "31"],
            PASSPHRASE,
        ));
        import_token(&path, &own_token(name, &[]));
    }
}

#[tokio::test]
async fn token_of_a_removed_slot_is_removed() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (_, old) = rig.protect(&path).await;
    let (key, verification) = rig.protect(&path).await;
    assert_success(&cryptsetup(
        &["luksKillSlot", "-q", "--key-file", "-", path_str(&path), "31"],
        PASSPHRASE,
    ));
    // This is the state after a removal that was interrupted at this point.
    let before = std::fs::read(&path).unwrap();
    rig.provider.remove_protector(&path, old.key().id, &verification, &key).await.unwrap();
    assert_eq!(tokens(&path), [own_token(verification.key(), &["30"])]);
    write(&path, &before);
    let settled = rig.provider.recover(&path).await.unwrap();
    assert_eq!(settled, [RecoveryOutcome::NoSlot(old.key())]);
    assert_eq!(tokens(&path), [own_token(verification.key(), &["30"])]);
}

/// Simulates an interrupted start of encryption: cryptsetup has done everything except write the
/// new header to the volume.
fn interrupted_start(rig: &Fixture, path: &Path) -> (RecoveryKey, EncryptionPlan, Vec<u8>) {
    let key = new_key();
    let plan = new_plan();
    let directory = rig.path("work").join(plan.volume.to_string());
    std::fs::create_dir_all(&directory).unwrap();
    let copy = rig.path("copy");
    std::fs::copy(path, &copy).unwrap();
    let uuid = plan.volume.to_string();
    let label = format!("hf:{}:1", plan.key.id.uuid().simple());
    let iterations = mark(plan.key).to_string();
    let begin =
        ["reencrypt", "-q", "--encrypt", "--init-only", "--type", "luks2", "--key-file", "-"];
    let reduce = ["--reduce-device-size", "32M", "--uuid", &uuid, "--subsystem", &label];
    let derive = ["--pbkdf", "pbkdf2", "--hash", "sha256", "--pbkdf-force-iterations", &iterations];
    let args = [&begin[..], &reduce, &derive, &[path_str(&copy)]].concat();
    assert_success(&cryptsetup(&args, key.expose_secret().as_bytes()));
    let begun = std::fs::read(&copy).unwrap();
    let head = &begun[..16 << 20];
    let tail = &begun[begun.len() - (16 << 20)..];
    // The copy of the first sectors is at the end of the volume, and the header is in its temporary
    // file.
    damage(path, (begun.len() - tail.len()) as u64, tail);
    write(&directory.join(format!("LUKS2-temp-{uuid}.new")), head);
    let note = note(path, plan, &original_uuid(tail), None);
    write(&directory.join("begin.json"), note.to_string().as_bytes());
    (key, plan, head.to_vec())
}

fn write(path: &Path, bytes: &[u8]) {
    std::fs::File::create(path).unwrap().write_all(bytes).unwrap();
}

fn original_uuid(file_system: &[u8]) -> String {
    hex::encode(&file_system[1024 + 104..1024 + 120])
}

fn note(
    path: &Path,
    plan: EncryptionPlan,
    uuid: &str,
    back: Option<(u64, u64)>,
) -> serde_json::Value {
    json!({
        "path": path, "file_system": uuid, "volume": plan.volume, "key": plan.key.id,
        "version": plan.key.version, "back": back,
    })
}

#[tokio::test]
async fn header_never_written_to_the_volume_is_discarded() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    let (_, plan, _) = interrupted_start(&rig, &path);
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::NeverBegun(plan)]);
    assert!(file_system(&path) == original);
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
    begin(&rig.provider, &path).await;
}

#[tokio::test]
async fn incomplete_header_is_discarded() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    for complete in [0, 4096, 20_000] {
        let (_, plan, head) = interrupted_start(&rig, &path);
        let directory = rig.path("work").join(plan.volume.to_string());
        let mut incomplete = vec![0; head.len()];
        if complete == 20_000 {
            // A complete header, but of a volume whose encryption has not started.
            let fresh = rig.luks2("fresh");
            incomplete = std::fs::read(fresh).unwrap();
        } else {
            incomplete[..complete].copy_from_slice(&head[..complete]);
        }
        write(&directory.join(format!("LUKS2-temp-{}.new", plan.volume)), &incomplete);
        assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::NeverBegun(plan)]);
    }
}

#[tokio::test]
async fn partially_written_header_is_rewritten() {
    let rig = rig();
    for written in [512, 4096, 20_000, 300_000, (16 << 20) - 512] {
        let path = rig.ext4("volume", 48);
        let original = file_system(&path);
        let (key, plan, head) = interrupted_start(&rig, &path);
        damage(&path, 0, &head[..written]);
        assert_eq!(
            rig.provider.recover(&path).await.unwrap(),
            [RecoveryOutcome::Begun(plan)],
            "{written}"
        );
        rig.provider.verify_key(&path, &key, plan.key).await.unwrap();
        if written == 20_000 {
            let unlock = UnlockSecret::of_recovery_key(&key);
            rig.provider.resume_encryption(&path, &unlock, &|_| {}).await.unwrap();
            assert!(decrypted(&path, &key) == original);
        }
    }
}

#[tokio::test]
async fn partially_written_header_is_rewritten_after_its_disk_is_renamed() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let (key, plan, head) = interrupted_start(&rig, &path);
    damage(&path, 0, &head[..4096]);
    let moved = rig.path("moved");
    let copy = rig.path("clone");
    std::fs::copy(&path, &copy).unwrap();
    let left = rig.provider.recover(&copy).await;
    assert!(matches!(left, Err(VolumeError::Damaged { .. })), "its disk is where it was: {left:?}");
    std::fs::rename(&path, &moved).unwrap();
    // Another disk now has the old path.
    let other = rig.ext4("volume", 48);
    let before = std::fs::read(&other).unwrap();
    assert_eq!(rig.provider.recover(&moved).await.unwrap(), [RecoveryOutcome::Begun(plan)]);
    rig.provider.verify_key(&moved, &key, plan.key).await.unwrap();
    assert_eq!(rig.provider.recover(&other).await.unwrap(), []);
    assert!(std::fs::read(&other).unwrap() == before);
}

#[tokio::test]
async fn pending_header_is_never_written_to_another_volume() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let (_, plan, _) = interrupted_start(&rig, &path);
    // Another disk of the same size takes over the path.
    std::fs::remove_file(&path).unwrap();
    let path = rig.ext4("volume", 48);
    for copied in [false, true] {
        if copied {
            // Encryption of the other disk was also started, elsewhere.
            damage(&path, 32 << 20, &file_system(&path));
            damage(&path, 0, b"LUKS");
        }
        let before = std::fs::read(&path).unwrap();
        let error = rig.provider.recover(&path).await.unwrap_err();
        assert!(matches!(error, VolumeError::StaleAttempt { .. }), "{error:?}");
        assert!(std::fs::read(&path).unwrap() == before);
    }
    assert!(rig.path("work").join(plan.volume.to_string()).exists(), "nor is it forgotten");
}

#[tokio::test]
async fn damaged_journal_does_not_block_other_disks() {
    let rig = rig();
    let note = rig.path("work").join("of-another-disk").join("begin.json");
    std::fs::create_dir_all(note.parent().unwrap()).unwrap();
    write(&note, b"");
    let path = rig.ext4("volume", 48);
    assert_eq!(rig.provider.recover(&path).await.unwrap(), []);
    begin(&rig.provider, &path).await;
    assert!(note.exists());
}

#[tokio::test]
async fn partial_rollback_is_completed() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    let (_, plan, _) = begin(&rig.provider, &path).await;
    let tail = &std::fs::read(&path).unwrap()[32 << 20..];
    let note = note(&path, plan, &original_uuid(tail), Some((32 << 20, 16 << 20)));
    let directory = rig.path("work").join(plan.volume.to_string());
    std::fs::create_dir_all(&directory).unwrap();
    write(&directory.join("begin.json"), note.to_string().as_bytes());
    // Restore everything except the first part, and enough of that part to destroy both header
    // copies.
    damage(&path, 1 << 20, &tail[1 << 20..]);
    damage(&path, 0, &tail[..20_000]);
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::NeverBegun(plan)]);
    assert!(file_system(&path) == original);
    let state = rig.provider.inspect(&path).await.unwrap().state;
    assert_eq!(state, VolumeState::Plain { blocker: None });
}

/// Simulates one mount and unmount by changing the superblock's mount time and mount count.
fn mount_once(path: &Path) {
    damage(path, 1024 + 44, &[1, 2, 3, 4]);
    damage(path, 1024 + 52, &[1, 0]);
}

#[tokio::test]
async fn file_system_used_after_an_interrupted_start_is_not_modified() {
    let rig = rig();
    for reformatted in [false, true] {
        let path = rig.ext4("volume", 48);
        let (_, plan, _) = interrupted_start(&rig, &path);
        if reformatted {
            let again = std::process::Command::new("mkfs.ext4")
                .args(["-q", "-F", path_str(&path), "8M"])
                .output();
            assert_success(&again.unwrap());
        } else {
            mount_once(&path);
        }
        let before = std::fs::read(&path).unwrap();
        assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::NeverBegun(plan)]);
        assert!(std::fs::read(&path).unwrap() == before, "{reformatted}");
        assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
    }
}

#[tokio::test]
async fn stale_journal_does_not_overwrite_later_writes() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let (_, plan, _) = begin(&rig.provider, &path).await;
    let tail = &std::fs::read(&path).unwrap()[32 << 20..];
    let note = note(&path, plan, &original_uuid(tail), Some((32 << 20, 16 << 20)));
    let leave_note = || {
        let directory = rig.path("work").join(plan.volume.to_string());
        std::fs::create_dir_all(&directory).unwrap();
        write(&directory.join("begin.json"), note.to_string().as_bytes());
    };
    rig.provider.abandon_encryption(&path).await.unwrap();
    mount_once(&path);
    leave_note();
    let before = std::fs::read(&path).unwrap();
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::NeverBegun(plan)]);
    assert!(std::fs::read(&path).unwrap() == before);

    // The volume has since been encrypted, with the same id.
    let key = new_key();
    rig.provider.begin_encryption(&path, &plan, &key).await.unwrap();
    let unlock = UnlockSecret::of_recovery_key(&key);
    rig.provider.resume_encryption(&path, &unlock, &|_| {}).await.unwrap();
    leave_note();
    let before = std::fs::read(&path).unwrap();
    assert_eq!(rig.provider.recover(&path).await.unwrap(), []);
    assert!(std::fs::read(&path).unwrap() == before);
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
}

#[tokio::test]
async fn header_is_not_rewritten_while_the_volume_is_in_use() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let (_, plan, head) = interrupted_start(&rig, &path);
    // Write less than a whole header copy: from a whole one, any cryptsetup call would repair the
    // other copy.
    damage(&path, 0, &head[..4096]);
    let before = std::fs::read(&path).unwrap();
    let device = LoopDevice::attach(&path);
    let error = rig.provider.recover(&path).await.unwrap_err();
    assert!(matches!(error, VolumeError::Busy { .. }), "{error:?}");
    assert!(std::fs::read(&path).unwrap() == before);
    drop(device);
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::Begun(plan)]);
}

#[tokio::test]
async fn encryption_starts_despite_a_leftover_header_file() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let (_, plan, _) = interrupted_start(&rig, &path);
    std::fs::remove_file(rig.path("work").join(plan.volume.to_string()).join("begin.json"))
        .unwrap();
    rig.provider.begin_encryption(&path, &plan, &new_key()).await.unwrap();
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
}

#[tokio::test]
async fn missing_tokens_are_added_after_encryption_ends() {
    let rig = rig();
    let path = rig.ext4("volume", 48);
    let (key, plan, verification) = begin(&rig.provider, &path).await;
    let args = ["reencrypt", "-q", "--resume-only", "--force-offline-reencrypt", "--key-file", "-"];
    let args = [&args[..], &[path_str(&path)]].concat();
    assert_success(&cryptsetup(&args, key.expose_secret().as_bytes()));
    assert_eq!(dump(&path)["tokens"], json!({}));
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(
        volume.protectors[0].own,
        Some(AgentKey { name: plan.key, status: KeyStatus::Incomplete })
    );
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::Encrypted(plan.key)]);
    assert_eq!(tokens(&path), [own_token(plan.key, &["0"])]);
    assert_eq!(
        rig.provider.fingerprint(&path, plan.key.id).await.unwrap(),
        verification.fingerprint()
    );
    assert_eq!(rig.provider.recover(&path).await.unwrap(), []);
}

#[tokio::test]
async fn agent_completes_an_encryption_that_cryptsetup_cannot_finish() {
    let rig = rig();
    require::tool("strace");
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    let (key, plan, verification) = begin(&rig.provider, &path).await;
    // All data is encrypted, but cryptsetup is killed before it wipes the leftover data at the end
    // of the volume.
    let mut killed = std::process::Command::new("strace")
        .args(["-f", "-o", "/dev/null", "-e", "trace=write"])
        .args(["-e", "inject=write:signal=KILL:when=14", CRYPTSETUP])
        .args(["reencrypt", "-q", "--resume-only", "--force-offline-reencrypt", "--key-file", "-"])
        .arg(&path)
        .stdin(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    killed.stdin.take().unwrap().write_all(key.expose_secret().as_bytes()).unwrap();
    assert!(!killed.wait().unwrap().success());
    let left = || std::fs::read(&path).unwrap()[32 << 20..].starts_with(&original[..4096]);
    assert!(left(), "the beginning of the file system is still to be read at the end");
    let unlock = UnlockSecret::of_recovery_key(&key);
    rig.provider.resume_encryption(&path, &unlock, &|_| {}).await.unwrap();
    assert!(!left());
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.state, VolumeState::Locked);
    assert_eq!(rig.provider.verify_key(&path, &key, plan.key).await.unwrap(), verification);
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0, "nothing stays behind");
    assert!(decrypted(&path, &key) == original);
}
