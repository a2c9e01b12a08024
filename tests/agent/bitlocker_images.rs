//! Tests with volumes that Windows encrypted, using the images and recovery passwords of
//! cryptsetup's test suite.
//!
//! The images belong to another project and are not in this repository. `.ci/bitlk-images`
//! extracts them from the source of <https://gitlab.com/cryptsetup/cryptsetup>.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{ProtectorId, ProtectorKind, RecoveryKey};

use crate::fixture::{CRYPTSETUP, cryptsetup, path_str};
use crate::require;

/// Volumes that cryptsetup 2.6 cannot unlock with any password: partially encrypted and
/// encrypt-on-write volumes.
const UNSUPPORTED_IMAGES: [&str; 3] = [
    "bitlk-aes-xts-128-eow",
    "bitlk-clearkey-aes-cbc-128",
    "bitlk-partially-encrypted-aes-cbc-128",
];

/// Returns the images described in `images.conf`, each with its fields.
fn images(directory: &Path) -> Vec<(PathBuf, BTreeMap<String, String>)> {
    let text = std::fs::read_to_string(directory.join("images.conf")).unwrap();
    let mut images: Vec<(PathBuf, BTreeMap<_, _>)> = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            images.push((directory.join(name).with_extension("img"), BTreeMap::new()));
        } else if let Some((field, value)) = line.split_once('=') {
            images.last_mut().unwrap().1.insert(field.to_owned(), value.to_owned());
        }
    }
    images
}

#[test]
fn windows_recovery_passwords_and_ids_parse_and_unlock_their_volumes() {
    let directory = require::file("bitlk/bitlk-images");
    require::tool(CRYPTSETUP);
    let mut opened = 0;
    for (image, fields) in images(&directory) {
        let header = cryptsetup(&["bitlkDump", path_str(&image)], b"");
        let header = String::from_utf8(header.stdout).unwrap();
        for (password, id) in [("RP", "RP_VMK_GUID"), ("RP2", "RP2_VMK_GUID")] {
            let Some(password) = fields.get(password).filter(|password| !password.is_empty())
            else {
                continue;
            };
            let kind = ProtectorKind::BitLockerRecoveryPassword;
            let key = RecoveryKey::parse(kind, password).unwrap();
            let id: ProtectorId = fields[id].parse().unwrap();
            assert!(header.contains(&id.to_string()), "{}: {id}", image.display());
            if UNSUPPORTED_IMAGES.iter().any(|name| image.file_stem().unwrap() == *name) {
                continue;
            }
            let args = ["open", "--type", "bitlk", "-r", "--test-passphrase", path_str(&image)];
            let output = cryptsetup(&args, key.expose_secret().as_bytes());
            assert!(output.status.success(), "{}: {output:?}", image.display());
            opened += 1;
        }
    }
    assert!(opened > 10, "only {opened} passwords");
    println!("{opened} recovery passwords of Windows open their volumes");
}
