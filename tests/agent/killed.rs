//! Tests that kill cryptsetup at its writes (at every write, where that is fast enough). The
//! operation must then be either completed or without effect.

use std::path::Path;

use holdfast_agent::providers::luks2::Luks2;
use holdfast_agent::volume::{UnlockSecret, VolumeProvider as _, VolumeState};

use crate::encryption::{begin, decrypted, file_system, new_plan, rig};
use crate::fixture::{Fixture, PASSPHRASE, new_key, new_name, opens, options, passphrase, tokens};
use crate::require;

/// Script that runs the real cryptsetup, and kills it at the call and write named in the file
/// `kill`. Read-only calls are not counted.
const KILLER: &str = r#"
if [ "$1" != luksDump ] && [ -e "$here/kill" ]; then
    read -r call write <"$here/kill"
    if [ "$call" -le 1 ]; then
        mv "$here/kill" "$here/killing"
        exec strace -f -o /dev/null -e trace=write -e inject=write:signal=KILL:when="$write" \
            /usr/sbin/cryptsetup "$@"
    fi
    echo "$((call - 1)) $write" >"$here/kill"
fi
exec /usr/sbin/cryptsetup "$@"
"#;

struct Killer {
    provider: Luks2,
    dir: std::path::PathBuf,
}

impl Killer {
    fn new(rig: &Fixture) -> Self {
        require::tool("strace");
        let dir = rig.path("killer");
        std::fs::create_dir(&dir).unwrap();
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/agent/fake-cryptsetup.sh");
        std::os::unix::fs::symlink(program, dir.join("cryptsetup")).unwrap();
        let killer =
            Self { provider: Luks2::new(options(rig.dir.path(), dir.join("cryptsetup"))), dir };
        killer.put("version", "cryptsetup 2.6.1 flags: KILLER\n");
        killer.put("behaviour", KILLER);
        killer
    }

    fn put(&self, name: &str, text: &str) {
        use std::io::Write as _;
        std::fs::File::create(self.dir.join(name)).unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Sets the call, and the write within it, at which cryptsetup is killed next.
    fn kill_at(&self, call: u32, write: u32) {
        self.put("kill", &format!("{call} {write}\n"));
    }

    /// Returns true if the selected call was made.
    fn was_called(&self) -> bool {
        let called = std::fs::remove_file(self.dir.join("killing")).is_ok();
        drop(std::fs::remove_file(self.dir.join("kill")));
        called
    }
}

#[tokio::test]
async fn adding_a_key_is_atomic_when_killed_at_any_write() {
    let rig = Fixture::new();
    let killer = Killer::new(&rig);
    let fresh = rig.luks2("fresh");
    let path = rig.path("volume");
    let mut kills = 0;
    for call in 1.. {
        let mut write = 1;
        loop {
            std::fs::copy(&fresh, &path).unwrap();
            let key = new_key();
            let name = new_name(1);
            killer.kill_at(call, write);
            let added = killer.provider.add_recovery_key(&path, &passphrase(), &key, name).await;
            let called = killer.was_called();
            if added.is_ok() {
                assert!(called || write == 1, "there are more calls than at first");
                if !called {
                    assert!(call > 4 && kills > 20, "{kills} kills within {call} calls");
                    return;
                }
                break;
            }
            kills += 1;
            rig.provider.recover(&path).await.unwrap();
            assert_eq!(rig.provider.recover(&path).await.unwrap(), [], "{call}, {write}");
            assert!(opens(&path, Some(0), PASSPHRASE), "{call}, {write}");
            match tokens(&path).len() {
                0 => rig.provider.add_recovery_key(&path, &passphrase(), &key, name).await.unwrap(),
                tokens => assert_eq!(tokens, 1, "{call}, {write}"),
            }
            rig.provider.verify_key(&path, &key, name).await.unwrap();
            write += 1;
        }
    }
}

#[tokio::test]
async fn killed_key_removal_keeps_other_keys_and_can_be_retried() {
    let rig = Fixture::new();
    let killer = Killer::new(&rig);
    let full = rig.luks2("full");
    let (_, old) = rig.protect(&full).await;
    let (key, verification) = rig.protect(&full).await;
    let path = rig.path("volume");
    let mut kills = 0;
    // The four calls test the key twice, remove the slot, and remove its token.
    for call in 1..=4 {
        let mut write = 1;
        loop {
            std::fs::copy(&full, &path).unwrap();
            killer.kill_at(call, write);
            let removed =
                killer.provider.remove_protector(&path, old.key().id, &verification, &key).await;
            assert!(killer.was_called());
            if removed.is_ok() {
                break;
            }
            kills += 1;
            rig.provider.recover(&path).await.unwrap();
            assert_eq!(
                rig.provider.verify_key(&path, &key, verification.key()).await.unwrap(),
                verification
            );
            assert!(opens(&path, Some(0), PASSPHRASE), "{call}, {write}");
            let left = rig.provider.inspect(&path).await.unwrap().protectors.into_iter();
            if left.filter_map(|p| p.own).any(|own| own.name == old.key()) {
                rig.provider
                    .remove_protector(&path, old.key().id, &verification, &key)
                    .await
                    .unwrap();
            }
            assert_eq!(tokens(&path).len(), 1, "{call}, {write}");
            write += 1;
        }
    }
    assert!(kills > 10, "{kills}");
}

#[tokio::test]
async fn killed_encryption_start_leaves_the_volume_plain_or_started() {
    let rig = rig();
    let killer = Killer::new(&rig);
    let path = rig.ext4("volume", 48);
    let original = file_system(&path);
    for (plain, write) in (1..).step_by(3).enumerate() {
        let key = new_key();
        let plan = new_plan();
        killer.kill_at(1, write);
        let begun = killer.provider.begin_encryption(&path, &plan, &key).await;
        assert!(killer.was_called());
        assert_eq!(std::fs::read_dir(rig.path("work")).unwrap().count(), 0, "{write}");
        let state = rig.provider.inspect(&path).await.unwrap().state;
        if begun.is_ok() {
            assert!(plain > 8, "{plain}");
            break;
        }
        assert_eq!(state, VolumeState::Plain { blocker: None }, "{write}");
        assert!(file_system(&path) == original, "{write}");
    }
}

#[tokio::test]
async fn killed_encryption_resumes_without_data_loss() {
    let rig = rig();
    let killer = Killer::new(&rig);
    let begun = rig.ext4("begun", 80);
    let original = file_system(&begun);
    let (key, plan, verification) = begin(&rig.provider, &begun).await;
    let unlock = UnlockSecret::of_recovery_key(&key);
    let path = rig.path("volume");
    let mut in_part = 0;
    let mut at_the_end = 0;
    for (kills, write) in (2..).step_by(7).enumerate() {
        std::fs::copy(&begun, &path).unwrap();
        // The first call tests the key and repairs the header.
        killer.kill_at(2, write);
        let resumed = killer.provider.resume_encryption(&path, &unlock, &|_| {}).await;
        if resumed.is_ok() {
            assert!(kills > 5 && in_part > 2 && at_the_end > 1, "{kills}, {in_part}, {at_the_end}");
            break;
        }
        let state = rig.provider.inspect(&path).await.unwrap().state;
        if let VolumeState::Encrypting(progress) = state {
            at_the_end += u32::from(progress.done == progress.total);
            if progress.done > 0 {
                in_part += 1;
                assert!(rig.provider.abandon_encryption(&path).await.is_err(), "{write}");
            }
        }
        let wrong = rig.provider.verify_key(&path, &new_key(), plan.key).await;
        assert!(wrong.is_err(), "{write}");
        rig.provider.resume_encryption(&path, &unlock, &|_| {}).await.unwrap();
        assert_eq!(
            rig.provider.verify_key(&path, &key, plan.key).await.unwrap(),
            verification,
            "{write}"
        );
        assert!(decrypted(&path, &key) == original, "{write}");
        std::fs::remove_file(path.with_extension("header")).unwrap();
    }
}
