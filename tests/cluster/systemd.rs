//! Tests of the shipped unit under a real systemd (`systemd.sh`).

use std::path::Path;
use std::process::Command;

use crate::harness::{binary, temporary_dir};
use crate::require;

#[test]
fn documented_portal_setup_on_port_443_works_with_the_shipped_unit() {
    if !(require::root() && ["systemd", "ip", "curl", "openssl"].into_iter().all(require::tool)) {
        return;
    }
    let dir = temporary_dir();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/systemd.sh");
    let output = Command::new(script).arg(binary()).arg(dir.path()).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}
