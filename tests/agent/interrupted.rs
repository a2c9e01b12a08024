//! What an agent that ended between two steps has left, laid out step by step, and what the next start makes of it.

use std::io::Write as _;
use std::path::Path;

use holdfast_agent::VolumeError;
use holdfast_agent::volume::{
    EncryptionPlan, KeyName, Settled, Standing, UnlockSecret, VolumeProvider as _, VolumeState,
};
use holdfast_core::domain::RecoveryKey;
use serde_json::json;

use crate::encryption::{Loop, begin, decrypted, file_system, new_plan, rig};
use crate::require;
use crate::rig::{
    CRYPTSETUP, PASSPHRASE, Rig, add_key, cryptsetup, damage, dump, import_token, mark, new_key,
    new_name, ok, opens, own_token, passphrase, slots, text, tokens,
};

/// The key and its mark in slot 31, added by cryptsetup itself.
fn add_marked(path: &Path, key: &RecoveryKey, name: KeyName) {
    add_key(path, 31, key.expose_secret().as_bytes(), mark(name), "sha512");
}

#[tokio::test]
async fn a_key_that_was_planned_and_never_added_leaves_nothing() {
    let Some(rig) = Rig::new() else { return };
    let path = rig.luks2("volume");
    let name = new_name(3);
    import_token(&path, &own_token(name, &[]));
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.protectors[1].own, Some((name, Standing::Unsettled)));
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::NoSlot(name)]);
    assert_eq!(tokens(&path).len(), 0);
    assert_eq!(slots(&path), ["0"]);
}

#[tokio::test]
async fn a_key_that_was_added_and_not_yet_bound_is_bound_wherever_it_is() {
    let Some(rig) = Rig::new() else { return };
    let path = rig.luks2("volume");
    let (key, name) = (new_key(), new_name(3));
    import_token(&path, &own_token(name, &[]));
    add_marked(&path, &key, name);
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.protectors[1].own, Some((name, Standing::Unsettled)));
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::Added(name)]);
    assert_eq!(tokens(&path), [own_token(name, &["31"])]);
    rig.provider.prove(&path, &key, name).await.unwrap();
}

#[tokio::test]
async fn a_key_whose_slot_was_removed_is_added_again() {
    let Some(rig) = Rig::new() else { return };
    let path = rig.luks2("volume");
    let (key, proof) = rig.protect(&path).await;
    let name = proof.key();
    let again = rig.provider.add_recovery_key(&path, &passphrase(), &key, name).await;
    assert!(matches!(again, Err(VolumeError::WrongState { .. })), "{again:?}");
    ok(&cryptsetup(&["luksKillSlot", "-q", "--key-file", "-", text(&path), "31"], PASSPHRASE));
    rig.provider.add_recovery_key(&path, &passphrase(), &key, name).await.unwrap();
    rig.provider.prove(&path, &key, name).await.unwrap();
}

#[tokio::test]
async fn a_slot_that_somebody_else_has_filled_is_theirs() {
    let Some(rig) = Rig::new() else { return };
    let path = rig.luks2("volume");
    let name = new_name(3);
    import_token(&path, &own_token(name, &[]));
    // The same derivation, but for the mark; and a mark, but of another hash.
    for (iterations, hash) in [(mark(name) + 1, "sha512"), (mark(name), "sha256")] {
        add_key(&path, 31, b"somebody else's", iterations, hash);
        let settled = rig.provider.settle(&path).await.unwrap();
        assert_eq!(settled, [Settled::NoSlot(name)]);
        assert!(opens(&path, Some(31), b"somebody else's"));
        assert_eq!(tokens(&path).len(), 0);
        ok(&cryptsetup(&["luksKillSlot", "-q", "--key-file", "-", text(&path), "31"], PASSPHRASE));
        import_token(&path, &own_token(name, &[]));
    }
}

#[tokio::test]
async fn a_slot_that_was_removed_leaves_no_token() {
    let Some(rig) = Rig::new() else { return };
    let path = rig.luks2("volume");
    let (_, old) = rig.protect(&path).await;
    let (key, proof) = rig.protect(&path).await;
    ok(&cryptsetup(&["luksKillSlot", "-q", "--key-file", "-", text(&path), "31"], PASSPHRASE));
    // As a removal that was interrupted there.
    let before = std::fs::read(&path).unwrap();
    rig.provider.remove_protector(&path, old.key().id, &proof, &key).await.unwrap();
    assert_eq!(tokens(&path), [own_token(proof.key(), &["30"])]);
    write(&path, &before);
    let settled = rig.provider.settle(&path).await.unwrap();
    assert_eq!(settled, [Settled::NoSlot(old.key())]);
    assert_eq!(tokens(&path), [own_token(proof.key(), &["30"])]);
}

/// A header that was being made: cryptsetup has done everything but write it over the volume.
fn half_begun(rig: &Rig, path: &Path) -> (RecoveryKey, EncryptionPlan, Vec<u8>) {
    let (key, plan) = (new_key(), new_plan());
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
    let derive = ["--pbkdf", "pbkdf2", "--hash", "sha512", "--pbkdf-force-iterations", &iterations];
    let args = [&begin[..], &reduce, &derive, &[text(&copy)]].concat();
    ok(&cryptsetup(&args, key.expose_secret().as_bytes()));
    let begun = std::fs::read(&copy).unwrap();
    let (head, tail) = (&begun[..16 << 20], &begun[begun.len() - (16 << 20)..]);
    // The copy of the beginning is at the end, and the header in its file.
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
async fn a_header_that_was_never_written_over_the_volume_is_dropped() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    let (_, plan, _) = half_begun(&rig, &path);
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::NeverBegun(plan)]);
    assert!(file_system(&path) == original);
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
    begin(&rig.provider, &path).await;
}

#[tokio::test]
async fn a_header_that_was_not_complete_is_dropped() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    for complete in [0, 4096, 20_000] {
        let (_, plan, head) = half_begun(&rig, &path);
        let directory = rig.path("work").join(plan.volume.to_string());
        let mut incomplete = vec![0; head.len()];
        if complete == 20_000 {
            // A whole header, that of a volume that is not being encrypted yet.
            let fresh = rig.luks2("fresh");
            incomplete = std::fs::read(fresh).unwrap();
        } else {
            incomplete[..complete].copy_from_slice(&head[..complete]);
        }
        write(&directory.join(format!("LUKS2-temp-{}.new", plan.volume)), &incomplete);
        assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::NeverBegun(plan)]);
    }
}

#[tokio::test]
async fn a_header_that_was_written_in_part_is_written_again() {
    let Some(rig) = rig() else { return };
    for written in [512, 4096, 20_000, 300_000, (16 << 20) - 512] {
        let path = rig.ext4("volume", 48);
        let original = file_system(&path);
        let (key, plan, head) = half_begun(&rig, &path);
        damage(&path, 0, &head[..written]);
        assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::Begun(plan)], "{written}");
        rig.provider.prove(&path, &key, plan.key).await.unwrap();
        if written == 20_000 {
            let unlock = UnlockSecret::of_recovery_key(&key);
            rig.provider.resume_encryption(&path, &unlock, &|_| {}).await.unwrap();
            assert!(decrypted(&path, &key) == original);
        }
    }
}

#[tokio::test]
async fn a_header_that_was_written_in_part_is_written_again_where_its_disk_is_now() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let (key, plan, head) = half_begun(&rig, &path);
    damage(&path, 0, &head[..4096]);
    let (moved, copy) = (rig.path("moved"), rig.path("clone"));
    std::fs::copy(&path, &copy).unwrap();
    let left = rig.provider.settle(&copy).await;
    assert!(matches!(left, Err(VolumeError::Damaged { .. })), "its disk is where it was: {left:?}");
    std::fs::rename(&path, &moved).unwrap();
    // Another disk has its name now.
    let other = rig.ext4("volume", 48);
    let before = std::fs::read(&other).unwrap();
    assert_eq!(rig.provider.settle(&moved).await.unwrap(), [Settled::Begun(plan)]);
    rig.provider.prove(&moved, &key, plan.key).await.unwrap();
    assert_eq!(rig.provider.settle(&other).await.unwrap(), []);
    assert!(std::fs::read(&other).unwrap() == before);
}

#[tokio::test]
async fn what_was_begun_on_one_volume_is_never_written_to_another() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let (_, plan, _) = half_begun(&rig, &path);
    // Another disk of the same size gets its name.
    std::fs::remove_file(&path).unwrap();
    let path = rig.ext4("volume", 48);
    for copied in [false, true] {
        if copied {
            // The other one was begun as well, elsewhere.
            damage(&path, 32 << 20, &file_system(&path));
            damage(&path, 0, b"LUKS");
        }
        let before = std::fs::read(&path).unwrap();
        let error = rig.provider.settle(&path).await.unwrap_err();
        assert!(matches!(error, VolumeError::Leftover { .. }), "{error:?}");
        assert!(std::fs::read(&path).unwrap() == before);
    }
    assert!(rig.path("work").join(plan.volume.to_string()).exists(), "nor is it forgotten");
}

#[tokio::test]
async fn a_damaged_note_holds_up_no_disk() {
    let Some(rig) = rig() else { return };
    let note = rig.path("work").join("of-another-disk").join("begin.json");
    std::fs::create_dir_all(note.parent().unwrap()).unwrap();
    write(&note, b"");
    let path = rig.ext4("volume", 48);
    assert_eq!(rig.provider.settle(&path).await.unwrap(), []);
    begin(&rig.provider, &path).await;
    assert!(note.exists());
}

#[tokio::test]
async fn a_beginning_that_was_put_back_in_part_is_put_back() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    let (_, plan, _) = begin(&rig.provider, &path).await;
    let tail = &std::fs::read(&path).unwrap()[32 << 20..];
    let note = note(&path, plan, &original_uuid(tail), Some((32 << 20, 16 << 20)));
    let directory = rig.path("work").join(plan.volume.to_string());
    std::fs::create_dir_all(&directory).unwrap();
    write(&directory.join("begin.json"), note.to_string().as_bytes());
    // All but the first part; and of that, what no header survives.
    damage(&path, 1 << 20, &tail[1 << 20..]);
    damage(&path, 0, &tail[..20_000]);
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::NeverBegun(plan)]);
    assert!(file_system(&path) == original);
    let state = rig.provider.inspect(&path).await.unwrap().state;
    assert_eq!(state, VolumeState::Plain { obstacle: None });
}

/// Mounts a file system and takes it off again, as far as its superblock tells: the time, and how often.
fn mount_once(path: &Path) {
    damage(path, 1024 + 44, &[1, 2, 3, 4]);
    damage(path, 1024 + 52, &[1, 0]);
}

#[tokio::test]
async fn a_file_system_that_was_used_after_its_encryption_was_cut_off_stays_as_it_is() {
    let Some(rig) = rig() else { return };
    for made_anew in [false, true] {
        let path = rig.ext4("volume", 48);
        let (_, plan, _) = half_begun(&rig, &path);
        if made_anew {
            let again = std::process::Command::new("mkfs.ext4")
                .args(["-q", "-F", text(&path), "8M"])
                .output();
            ok(&again.unwrap());
        } else {
            mount_once(&path);
        }
        let before = std::fs::read(&path).unwrap();
        assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::NeverBegun(plan)]);
        assert!(std::fs::read(&path).unwrap() == before, "{made_anew}");
        assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
    }
}

#[tokio::test]
async fn a_note_that_was_left_behind_costs_nothing_that_was_written_since() {
    let Some(rig) = rig() else { return };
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
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::NeverBegun(plan)]);
    assert!(std::fs::read(&path).unwrap() == before);

    // It was encrypted since, by the same id.
    let key = new_key();
    rig.provider.begin_encryption(&path, &plan, &key).await.unwrap();
    let unlock = UnlockSecret::of_recovery_key(&key);
    rig.provider.resume_encryption(&path, &unlock, &|_| {}).await.unwrap();
    leave_note();
    let before = std::fs::read(&path).unwrap();
    assert_eq!(rig.provider.settle(&path).await.unwrap(), []);
    assert!(std::fs::read(&path).unwrap() == before);
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
}

#[tokio::test]
async fn a_header_is_not_written_again_while_something_uses_the_volume() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let (_, plan, head) = half_begun(&rig, &path);
    // Not a whole copy: cryptsetup would repair the other one by it, whoever looks.
    damage(&path, 0, &head[..4096]);
    let before = std::fs::read(&path).unwrap();
    let device = Loop::on(&path);
    let error = rig.provider.settle(&path).await.unwrap_err();
    assert!(matches!(error, VolumeError::Busy { .. }), "{error:?}");
    assert!(std::fs::read(&path).unwrap() == before);
    drop(device);
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::Begun(plan)]);
}

#[tokio::test]
async fn an_encryption_begins_where_an_earlier_one_has_left_the_file_of_its_header() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let (_, plan, _) = half_begun(&rig, &path);
    std::fs::remove_file(rig.path("work").join(plan.volume.to_string()).join("begin.json"))
        .unwrap();
    rig.provider.begin_encryption(&path, &plan, &new_key()).await.unwrap();
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0);
}

#[tokio::test]
async fn an_encryption_that_ended_without_its_tokens_gets_them() {
    let Some(rig) = rig() else { return };
    let path = rig.ext4("volume", 48);
    let (key, plan, proof) = begin(&rig.provider, &path).await;
    let args = ["reencrypt", "-q", "--resume-only", "--force-offline-reencrypt", "--key-file", "-"];
    let args = [&args[..], &[text(&path)]].concat();
    ok(&cryptsetup(&args, key.expose_secret().as_bytes()));
    assert_eq!(dump(&path)["tokens"], json!({}));
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.protectors[0].own, Some((plan.key, Standing::Unsettled)));
    assert_eq!(rig.provider.settle(&path).await.unwrap(), [Settled::Encrypted(plan.key)]);
    assert_eq!(tokens(&path), [own_token(plan.key, &["0"])]);
    assert_eq!(rig.provider.fingerprint(&path, plan.key.id).await.unwrap(), proof.fingerprint());
    assert_eq!(rig.provider.settle(&path).await.unwrap(), []);
}

#[tokio::test]
async fn an_encryption_that_cryptsetup_can_not_finish_is_finished() {
    let Some(rig) = rig() else { return };
    if !require::tool("strace") {
        return;
    }
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    let (key, plan, proof) = begin(&rig.provider, &path).await;
    // Everything is encrypted; cryptsetup is killed before it wipes what is left at the end of the volume.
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
    assert_eq!(rig.provider.prove(&path, &key, plan.key).await.unwrap(), proof);
    assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0, "nothing stays behind");
    assert!(decrypted(&path, &key) == original);
}
