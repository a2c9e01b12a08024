//! Tests of the shipped systemd units with `systemd-analyze`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::require;

/// The analysis tool from the Debian package systemd.
const ANALYZE: &str = "systemd-analyze";

/// Writes a copy of a unit that starts the binary under test instead of the installed one, and
/// returns its path.
fn unit(dir: &Path, name: &str, program: &str, tested: &str) -> PathBuf {
    let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/systemd").join(name);
    let text = std::fs::read_to_string(unit).unwrap();
    assert!(text.contains(program), "{text}");
    let path = dir.join(name);
    let text = text.replace(program, tested);
    std::io::Write::write_all(&mut std::fs::File::create(&path).unwrap(), text.as_bytes()).unwrap();
    path
}

#[track_caller]
fn analyze(args: &[&str], unit: &Path) {
    let output = Command::new(ANALYZE).args(args).arg(unit).output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}\n{out}\n{err}");
}

#[test]
fn server_unit_is_valid_and_has_an_exposure_score_of_at_most_2() {
    require::tool(ANALYZE);
    let dir = tempfile::tempdir().unwrap();
    let tested = crate::programs::holdfast();
    let unit = unit(dir.path(), "holdfast.service", "/usr/bin/holdfast", tested);
    analyze(&["verify", "--man=no"], &unit);
    analyze(&["security", "--offline=true", "--no-pager", "--threshold=20"], &unit);
}

#[test]
fn sync_unit_is_valid_and_has_an_exposure_score_of_at_most_2() {
    require::tool(ANALYZE);
    let dir = tempfile::tempdir().unwrap();
    let tested = crate::programs::holdfast();
    let template = unit(dir.path(), "holdfast-sync@.service", "/usr/bin/holdfast", tested);
    let unit = dir.path().join("holdfast-sync@corp.service");
    std::fs::rename(template, &unit).unwrap();
    analyze(&["verify", "--man=no"], &unit);
    analyze(&["security", "--offline=true", "--no-pager", "--threshold=20"], &unit);
}

#[test]
fn agent_unit_is_valid_and_has_an_exposure_score_of_at_most_4() {
    require::tool(ANALYZE);
    let dir = tempfile::tempdir().unwrap();
    let tested = crate::programs::agent();
    let unit = unit(dir.path(), "holdfast-agent.service", "/usr/bin/holdfast-agent", tested);
    analyze(&["verify", "--man=no"], &unit);
    analyze(&["security", "--offline=true", "--no-pager", "--threshold=40"], &unit);
}
