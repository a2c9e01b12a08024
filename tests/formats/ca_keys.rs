//! Tests of the encryption of the CA keys, with OpenSSL as the other implementation.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use holdfast_cli::pki::Pki;
use holdfast_core::crypto::{RootKey, system_rng};

use crate::{exit, require, write};

const PASSPHRASE: &str = "größere Schlüssel ";
/// The exit code of `grep` if it finds nothing.
const GREP_NO_MATCH: i32 = 1;

/// A directory in which commands run without a controlling terminal.
struct Shell(tempfile::TempDir);

impl Shell {
    fn new() -> Self {
        require::tools(&["openssl", "setsid"]);
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("right", PASSPHRASE), ("other", "another passphrase"), ("short", "x")]
        {
            let path = dir.path().join(name);
            write(&path, &format!("{text}\n"));
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
        Self(dir)
    }

    /// Runs a line of a shell, and asserts its exit code and a part of its output.
    #[track_caller]
    fn expect(&self, code: i32, text: &str, line: &str) {
        let programs = Path::new(crate::programs::holdfast()).parent().unwrap();
        let mut command = Command::new("setsid");
        command.args(["--wait", "sh", "-ec", line]).current_dir(self.0.path()).env_clear();
        command.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        let ended = command.output().unwrap();
        let output = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        assert!(ended.status.code() == Some(code) && output.contains(text), "{line}: {output}");
        assert!(!output.contains(PASSPHRASE), "{line}: {output}");
    }
}

#[test]
fn ca_keys_are_encrypted_by_default_and_every_use_needs_the_passphrase() {
    let shell = Shell::new();
    shell.expect(
        exit::USAGE,
        "--ca-passphrase-file or --no-ca-passphrase",
        "holdfast cert init-pki",
    );
    shell.expect(exit::USAGE, "12 characters", "holdfast cert init-pki --ca-passphrase-file short");
    shell.expect(exit::OK, "", "test ! -e pki; holdfast cert init-pki --ca-passphrase-file right");
    shell.expect(GREP_NO_MATCH, "", "grep -r 'BEGIN PRIVATE KEY' pki");
    for ca in ["node", "agent", "operator"] {
        let public_key = format!("openssl x509 -in pki/{ca}-ca.pem -noout -pubkey > public");
        let compare = format!("openssl pkey -in pki/{ca}-ca.key -passin file:right -pubout");
        shell.expect(exit::OK, "", &format!("{public_key}; {compare} | cmp - public"));
    }
    shell.expect(exit::OK, ":PBES2", "openssl asn1parse -in pki/node-ca.key");
    shell.expect(exit::OK, ":scrypt", "openssl asn1parse -in pki/node-ca.key");
    shell.expect(exit::OK, "", "holdfast user create alice --ca-passphrase-file right");
    let who = "--addr 127.0.0.1:1 --cacert pki/node-ca.pem --cert operator-alice.pem --key operator-alice.key";
    let init = format!("--pki pki --node 1=a --admin alice {who}");
    for (ca, command) in [
        ("operator", "user create bob".to_owned()),
        ("node", "cert issue node --id 1 --host a".to_owned()),
        ("agent", "cert issue agent --device 8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5".to_owned()),
        ("node", format!("cluster init {init}")),
        ("node", format!("root-key init {init}")),
        ("node", format!("escrow-key renew-signer --pki pki {who}")),
        ("agent", "setup check --pki pki".to_owned()),
        ("agent", format!("bench escrow --leave-test-data --pki pki {who}")),
    ] {
        let missing = format!("{ca}-ca.key is encrypted: give --ca-passphrase-file");
        shell.expect(exit::USAGE, &missing, &format!("holdfast {command}"));
    }
    shell.expect(
        exit::USAGE,
        "does not decrypt",
        "holdfast user create bob --ca-passphrase-file other",
    );
    // A server's certificate needs two keys, and a pipe can be read only once.
    let piped =
        "cat right | holdfast cert issue node --id 1 --host a --ca-passphrase-file /dev/stdin";
    shell.expect(exit::OK, "node-1.pem", piped);
    shell.expect(
        exit::FAILED,
        "chmod",
        "chmod 644 right; holdfast user create bob --ca-passphrase-file right",
    );
}

#[test]
fn keys_that_openssl_has_encrypted_are_accepted_or_the_error_names_the_conversion() {
    let shell = Shell::new();
    shell.expect(
        exit::OK,
        "",
        "holdfast cert init-pki --no-ca-passphrase; cp pki/operator-ca.key plain",
    );
    let issued = (exit::OK, "operator-bob.pem");
    let convert = (exit::FAILED, "openssl pkcs8 -topk8");
    for (command, (code, text)) in [
        ("pkey -aes256", issued),
        ("pkey -aes128", issued),
        ("pkcs8 -topk8", issued),
        ("pkcs8 -topk8 -scrypt", issued),
        ("pkcs8 -topk8 -v2 aes192 -v2prf hmacWithSHA1", issued),
        ("pkcs8 -topk8 -v2 aes256 -v2prf hmacWithSHA512", issued),
        ("pkey -des3", convert),
        ("ec -aes256", convert),
    ] {
        let line = format!(
            "openssl {command} -in plain -passout file:right -out pki/operator-ca.key; rm -rf bob
             HOLDFAST_CA_PASSPHRASE_FILE=right holdfast user create bob --out bob
             openssl verify -CAfile pki/operator-ca.pem bob/operator-bob.pem"
        );
        shell.expect(code, text, &line);
    }
}

#[test]
fn the_copy_of_the_root_key_survives_a_change_of_its_passphrase_with_openssl() {
    let shell = Shell::new();
    shell.expect(exit::OK, "", "holdfast cert init-pki --no-ca-passphrase");
    let dir = shell.0.path();
    let root = RootKey::generate(&mut system_rng());
    Pki::open(&dir.join("pki")).unwrap().write_root_key_copy(&root, &PASSPHRASE.into()).unwrap();
    let change = "openssl pkcs8 -topk8 -scrypt -scrypt_p 5 -passin file:right -passout file:other";
    shell.expect(exit::OK, "", &format!("{change} -in pki/encrypted-root.key -out copy"));
    let decrypt = "holdfast root-key decrypt copy --out root.key --ca-passphrase-file";
    shell.expect(exit::USAGE, "does not decrypt", &format!("{decrypt} right"));
    shell.expect(exit::OK, "400", &format!("{decrypt} other; stat -c %a root.key"));
    assert_eq!(std::fs::read_to_string(dir.join("root.key")).unwrap(), *root.expose_file_text());
    shell.expect(exit::OK, "", &format!("rm root.key; {change} -in pki/node-ca.key -out copy"));
    shell.expect(exit::USAGE, "not an encrypted copy of a root key", &format!("{decrypt} other"));
}
