//! Tests of the secrets that the agent finds on a machine, with the real cryptsetup, Clevis, Tang
//! and a software TPM, and of what it removes afterwards.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use holdfast_agent::providers::luks2::Luks2;
use holdfast_agent::volume::{SecretMatch, UnlockSecret, VolumeProvider as _};
use holdfast_core::fs::private::replace_private;

use crate::fixture::{
    Fixture, PASSPHRASE, add_key, assert_success, dump, new_key, new_name, opens, options,
    passphrase, path_str, secret,
};
use crate::pause::while_slow;
use crate::require;
use crate::soft_tpm::SoftTpm;

const TANGD: &str = "/usr/libexec/tangd";
const TPM_CRYPTSETUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/agent/tpm-cryptsetup.sh");
const KEY_FILE: &[u8] = b"\0binary\nkey file\n";

/// Lists the volume in the fixture's crypttab, with these last two fields.
fn write_crypttab(rig: &Fixture, volume: &Path, rest: &str) {
    let line = format!("holdfast-test {} {rest}\n", volume.display());
    replace_private(&rig.path("crypttab"), line.as_bytes()).unwrap();
}

/// Adds [`KEY_FILE`] to slot 1, and names it in crypttab.
fn add_key_file(rig: &Fixture, volume: &Path) {
    add_key(volume, 1, KEY_FILE, 1000, "sha256");
    replace_private(&rig.path("boot.key"), KEY_FILE).unwrap();
    write_crypttab(rig, volume, &format!("{} luks", rig.path("boot.key").display()));
}

/// Asserts that a secret is found, and that a recovery key can be added with it.
async fn assert_found(provider: &Luks2, volume: &Path) {
    let found = provider.find_local_secret(volume).await.unwrap().unwrap();
    let key = new_key();
    let name = new_name(1);
    provider.add_recovery_key(volume, &found, &key, name).await.unwrap();
    provider.verify_key(volume, &key, name).await.unwrap();
}

/// Leaves the passphrase as an installer would, lets the agent clean up, and returns true if the
/// passphrase still unlocks the volume.
async fn installer_slot_stays(rig: &Fixture, provider: &Luks2, volume: &Path) -> bool {
    replace_private(&rig.path("install.key"), PASSPHRASE).unwrap();
    provider.remove_installer_secret(&[volume], &[]).await.unwrap();
    assert!(!rig.path("install.key").exists());
    opens(volume, None, PASSPHRASE)
}

#[tokio::test]
async fn installers_file_is_removed_unless_it_is_needed_and_its_slot_stays() {
    let rig = Fixture::new();
    let volume = rig.luks2("volume");
    let second = rig.luks2("second");
    let file = rig.path("install.key");
    assert!(rig.provider.find_local_secret(&volume).await.unwrap().is_none());
    replace_private(&file, &[PASSPHRASE, b"\n"].concat()).unwrap();
    assert_found(&rig.provider, &volume).await;
    rig.provider.remove_installer_secret(&[&volume], &[&second]).await.unwrap();
    assert!(file.exists(), "the second volume still needs it");
    assert!(installer_slot_stays(&rig, &rig.provider, &volume).await);
    add_key_file(&rig, &volume);
    assert_found(&rig.provider, &volume).await;
    assert!(
        installer_slot_stays(&rig, &rig.provider, &volume).await,
        "a key file is no way to boot"
    );
    add_key(&volume, 2, b"a key file that crypttab does not name", 1000, "sha256");
    assert!(installer_slot_stays(&rig, &rig.provider, &volume).await, "the user may not have it");

    replace_private(&file, PASSPHRASE).unwrap();
    write_crypttab(&rig, &second, path_str(&file));
    rig.provider.remove_installer_secret(&[&second], &[]).await.unwrap();
    assert!(file.exists() && opens(&second, None, PASSPHRASE), "the machine boots with it");
    rig.provider.remove_installer_secret(&[&volume], &[]).await.unwrap();
    assert!(file.exists(), "a volume that is not managed needs it");
}

#[tokio::test]
async fn new_passphrase_needs_a_valid_secret_and_never_removes_a_key_file() {
    let rig = Fixture::new();
    let volume = rig.luks2("volume");
    add_key_file(&rig, &volume);
    let key = UnlockSecret::of_recovery_key(&rig.protect(&volume).await.0);
    let provider = &rig.provider;
    let new = secret(b"a new passphrase");
    let before = dump(&volume);
    let wrong = UnlockSecret::of_recovery_key(&new_key());
    assert_eq!(provider.match_secret(&volume, &wrong).await.unwrap(), None);
    let found = provider.match_secret(&volume, &passphrase()).await.unwrap();
    assert_eq!(found, Some(SecretMatch::Passphrase([0].into())));
    let old = provider.passphrase_slots(&volume).await.unwrap();
    assert_eq!(old.removable, [0].into());
    provider.add_passphrase(&volume, &wrong, &new, &old).await.unwrap_err();
    for slot in [1, 2, 31] {
        provider.remove_passphrases(&volume, &old, &[0, slot].into()).await.unwrap_err();
    }
    assert_eq!(dump(&volume), before);
    provider.add_passphrase(&volume, &key, &new, &old).await.unwrap();
    std::fs::remove_file(rig.path("boot.key")).unwrap();
    assert!(provider.passphrase_slots(&volume).await.unwrap().removable.is_empty());
}

#[tokio::test]
async fn enrolled_tpm2_is_the_first_secret() {
    let rig = Fixture::new();
    let tpm = SoftTpm::start();
    require::tool("socat");
    require::tool("tpm2_flushcontext");
    let volume = rig.luks2("volume");
    let mut enrol = Command::new("systemd-cryptenroll");
    enrol.env("PASSWORD", std::str::from_utf8(PASSPHRASE).unwrap());
    enrol.args([&format!("--tpm2-device={}", tpm.device()), "--tpm2-pcrs=7", path_str(&volume)]);
    assert_success(&enrol.output().unwrap());
    let wrapper = rig.path("cryptsetup");
    let device = rig.path("tpm");
    std::os::unix::fs::symlink(TPM_CRYPTSETUP, &wrapper).unwrap();
    let port = tpm.device().rsplit_once('=').unwrap().1.to_owned();
    let ends = [format!("PTY,rawer,link={}", device.display()), format!("TCP:127.0.0.1:{port}")];
    let relay = Socat::start(ends, || device.exists());
    let provider = Luks2::new(options(rig.dir.path(), wrapper));
    assert_found(&provider, &volume).await;
    assert!(installer_slot_stays(&rig, &provider, &volume).await, "the boot does not use the TPM");
    write_crypttab(&rig, &volume, "none tpm2-device=auto");
    assert!(installer_slot_stays(&rig, &provider, &volume).await, "no boot was seen to use it");
    drop(relay);
    std::fs::remove_file(device).unwrap();
    assert!(provider.find_local_secret(&volume).await.unwrap().is_none());
}

/// A socat process, which is stopped on drop.
struct Socat(Child);

impl Socat {
    fn start(ends: [String; 2], is_ready: impl Fn() -> bool) -> Self {
        let socat = Self(Command::new("socat").args(ends).spawn().unwrap());
        let deadline = Instant::now() + Duration::from_secs(30);
        while !is_ready() {
            assert!(Instant::now() < deadline, "socat is not ready");
            std::thread::yield_now();
        }
        socat
    }
}

impl Drop for Socat {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[tokio::test]
async fn clevis_binding_is_the_first_secret() {
    let rig = Fixture::new();
    require::root();
    require::tools(&["clevis-luks-pass", "socat", TANGD]);
    let volume = rig.luks2("volume");
    let keys = rig.path("tang");
    std::fs::create_dir(&keys).unwrap();
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let listen = format!("TCP-LISTEN:{},bind=127.0.0.1,fork,reuseaddr", address.port());
    let serve = format!("EXEC:{TANGD} {}", keys.display());
    assert_success(&Command::new(format!("{TANGD}-keygen")).arg(&keys).output().unwrap());
    let tang = Socat::start([listen, serve], || TcpStream::connect(address).is_ok());
    let key_file = rig.path("passphrase");
    replace_private(&key_file, PASSPHRASE).unwrap();
    let mut bind = Command::new("clevis");
    bind.args(["luks", "bind", "-y", "-k", path_str(&key_file), "-d", path_str(&volume), "tang"]);
    assert_success(&bind.arg(format!(r#"{{"url":"http://{address}"}}"#)).output().unwrap());
    while_slow(tang.0.id(), assert_found(&rig.provider, &volume)).await;
    assert!(installer_slot_stays(&rig, &rig.provider, &volume).await, "no boot was seen to use it");
    drop(tang);
    assert!(rig.provider.find_local_secret(&volume).await.unwrap().is_none());
    assert!(installer_slot_stays(&rig, &rig.provider, &volume).await, "the binding does not work");
}
