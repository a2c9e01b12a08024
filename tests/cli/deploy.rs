//! Tests of the files that `deploy/` provides for real hosts.

use std::path::Path;
use std::process::Command;

use crate::exit;

#[test]
fn example_agent_configuration_is_valid_once_its_files_exist() {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/examples/agent.toml");
    let text = std::fs::read_to_string(example).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_holdfast"))
        .args(["cert", "init-pki", "--no-ca-passphrase", "--dir"])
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
        command.args(["config", "check", "--config"]).arg(&path).args(args).output().unwrap()
    };
    let checked = check(&[]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    let wrong = check(&["--report-every-s", "1"]);
    assert_eq!(wrong.status.code(), Some(exit::USAGE));
    let stderr = String::from_utf8_lossy(&wrong.stderr).into_owned();
    assert!(stderr.contains("report.every_s: is 1"), "{stderr}");
}
