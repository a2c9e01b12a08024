//! Tests of the files that `deploy/` provides for real hosts.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::require;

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
    if !require::tool(ANALYZE) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let tested = env!("CARGO_BIN_EXE_holdfast");
    let unit = unit(dir.path(), "holdfast.service", "/usr/bin/holdfast", tested);
    analyze(&["verify", "--man=no"], &unit);
    analyze(&["security", "--offline=true", "--no-pager", "--threshold=20"], &unit);
}

#[test]
fn sync_unit_is_valid_and_has_an_exposure_score_of_at_most_2() {
    if !require::tool(ANALYZE) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let tested = env!("CARGO_BIN_EXE_holdfast");
    let template = unit(dir.path(), "holdfast-sync@.service", "/usr/bin/holdfast", tested);
    let unit = dir.path().join("holdfast-sync@corp.service");
    std::fs::rename(template, &unit).unwrap();
    analyze(&["verify", "--man=no"], &unit);
    analyze(&["security", "--offline=true", "--no-pager", "--threshold=20"], &unit);
}

#[test]
fn agent_unit_is_valid_and_has_an_exposure_score_of_at_most_4() {
    if !require::tool(ANALYZE) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let tested = env!("CARGO_BIN_EXE_holdfast-agent");
    let unit = unit(dir.path(), "holdfast-agent.service", "/usr/bin/holdfast-agent", tested);
    analyze(&["verify", "--man=no"], &unit);
    analyze(&["security", "--offline=true", "--no-pager", "--threshold=40"], &unit);
}

#[test]
fn example_agent_configuration_is_valid_once_its_files_exist() {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/examples/agent.toml");
    let text = std::fs::read_to_string(example).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_holdfast"))
        .args(["cert", "init-pki", "--dir"])
        .arg(dir.path().join("pki"))
        .output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let ca = dir.path().join("pki/node-ca.pem");
    let path = dir.path().join("agent.toml");
    let text = text.replace("/etc/holdfast/node-ca.pem", ca.to_str().unwrap());
    std::io::Write::write_all(&mut std::fs::File::create(&path).unwrap(), text.as_bytes()).unwrap();
    let check = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-agent"));
        command.args(["server", "check-config", "--config"]).arg(&path).args(args).output().unwrap()
    };
    let checked = check(&[]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    let wrong = check(&["--report-every-s", "1"]);
    assert_eq!(wrong.status.code(), Some(2));
    let stderr = String::from_utf8_lossy(&wrong.stderr).into_owned();
    assert!(stderr.contains("report.every_s: is 1"), "{stderr}");
}
