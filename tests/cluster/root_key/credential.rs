//! Tests of the root key as a systemd credential: encrypted on disk, and decrypted into a directory
//! private to the service.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use crate::root_key::seal::escrowed;
use crate::soft_tpm::SoftTpm;
use crate::support::harness::{Harness, disclosure};
use crate::support::require::{root, tool};

/// The credential name that the systemd unit in deploy/ uses.
const CREDENTIAL_NAME: &str = "holdfast.root-key";

#[track_caller]
fn run(program: &str, args: &[&str]) -> Vec<u8> {
    let output = Command::new(program).args(args).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {stderr}");
    output.stdout
}

/// Installs a credential as systemd does for a service that runs as another user: with owner-only
/// mode bits, and an ACL that lets the service user read it.
fn install_credential(credential: &Path, tpm: &str, dir: &Path) {
    let encrypted = credential.to_str().unwrap();
    let text = run(
        "systemd-creds",
        &["decrypt", tpm, &format!("--name={CREDENTIAL_NAME}"), encrypted, "-"],
    );
    std::fs::create_dir(dir).unwrap();
    let file = dir.join(CREDENTIAL_NAME);
    crate::support::harness::write_file(&file, &text);
    let mode = |path: &Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    mode(&file, 0o400);
    run("setfacl", &["-m", "u:nobody:r", file.to_str().unwrap()]);
    mode(dir, 0o500);
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_read_root_key_from_a_host_or_tpm2_encrypted_systemd_credential() {
    root();
    tool("systemd-creds");
    tool("setfacl");
    let tpm = SoftTpm::start();
    let tpm = format!("--tpm2-device={}", tpm.device());
    let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/systemd/holdfast.service");
    let unit = std::fs::read_to_string(unit).unwrap();
    assert!(unit.contains(&format!("\nLoadCredentialEncrypted={CREDENTIAL_NAME}\n")));

    let mut harness =
        Harness::not_started_with("export CREDENTIALS_DIRECTORY=\"$own/credentials\"");
    let plain = harness.cluster.dir().join("root.key");
    let from = plain.to_str().unwrap();
    let name = format!("--name={CREDENTIAL_NAME}");
    for (node, by) in harness.cluster.nodes().iter().zip(["host", "tpm2", "host+tpm2"]) {
        let encrypted = node.config_path().with_file_name(CREDENTIAL_NAME);
        let by = format!("--with-key={by}");
        let to = encrypted.to_str().unwrap();
        run("systemd-creds", &["encrypt", &by, &tpm, "--tpm2-pcrs=16", &name, from, to]);
        install_credential(&encrypted, &tpm, &node.config_path().with_file_name("credentials"));
    }
    harness.reconfigure(|config| {
        let path = format!("$CREDENTIALS_DIRECTORY/{CREDENTIAL_NAME}");
        config.insert("auto_unseal_key_file".to_owned(), path.into());
    });
    std::fs::rename(&plain, plain.with_extension("in-a-safe")).unwrap();
    harness.begin().await;
    let protector = escrowed(&harness).await;
    for node in 1..=3 {
        let helen = harness.client_of_node(node, &harness.help_desk);
        helen.disclose(&disclosure(protector)).await.unwrap();
    }
}

#[test]
fn root_key_credential_opens_again_after_the_documented_cure_for_a_tpm_lockout() {
    tool("tpm2_dictionarylockout");
    let mut tpm = SoftTpm::start();
    let page = include_str!("../../../docs/operate/root-key-custody.md");
    let dir = tempfile::tempdir().unwrap();
    let plain = dir.path().join("root.key");
    let sealed = dir.path().join(CREDENTIAL_NAME);
    crate::support::harness::write_file(&plain, b"root key");
    let plain = plain.to_str().unwrap();
    let sealed = sealed.to_str().unwrap();
    let device = format!("--tpm2-device={}", tpm.device());
    run("systemd-creds", &["encrypt", "--with-key=tpm2", &device, "--tpm2-pcrs=16", plain, sealed]);
    let decrypt = ["decrypt", &device, sealed, "-"];
    for _ in 0..3 {
        run("systemd-creds", &decrypt);
        tpm.cut_power();
    }
    // Recent versions of systemd exempt their credentials from the lockout.
    let attempt = Command::new("systemd-creds").args(decrypt).output().unwrap();
    if !attempt.status.success() {
        let stderr = String::from_utf8_lossy(&attempt.stderr);
        assert!(stderr.contains("0x00000921") && page.contains("0x00000921"), "{stderr}");
        assert!(page.contains("tpm2_dictionarylockout --clear-lockout"));
        tpm.tool("tpm2_dictionarylockout", &["--clear-lockout"]);
    }
    assert_eq!(run("systemd-creds", &decrypt), b"root key");
}
