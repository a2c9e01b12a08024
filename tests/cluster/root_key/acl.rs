//! Tests of root key files with an access control list, such as systemd sets on a credential.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use holdfast_core::crypto::{RootKey, system_rng};

use crate::support::harness::{temporary_dir, write_file};
use crate::support::require;

#[test]
fn systemd_credential_acl_is_accepted_for_exactly_one_user() {
    require::tool("setfacl");
    let directory = temporary_dir();
    let text = RootKey::generate(&mut system_rng()).expose_file_text();
    for (name, entries, is_accepted) in [
        ("one-user", "u:1234:r", true),
        ("two-users", "u:1234:r,u:1235:r", false),
        ("a-group", "u:1234:r,g:1234:r", false),
        ("nobody", "g:1234:-", false),
    ] {
        let path = directory.path().join(name);
        write_file(&path, text.as_bytes());
        let acl = format!("u::r,g::-,o::-,m::r,{entries}");
        let status = Command::new("setfacl").args(["--set", &acl]).arg(&path).status().unwrap();
        assert!(status.success(), "{name}");
        let mode = std::fs::metadata(&path).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode, 0o440, "{name}: the mask appears as the group's permissions");
        let loaded = RootKey::load_without_data_dir(&path);
        assert_eq!(loaded.is_ok(), is_accepted, "{name}: {loaded:?}");
    }
}
