//! Tests of the shipped units under a real systemd (`systemd.sh`).

use std::path::Path;
use std::process::Command;

use crate::support::harness::{binary, temporary_dir};
use crate::support::machine::agent_binary;
use crate::support::require;

#[test]
fn documented_portal_setup_on_port_443_works_with_the_shipped_unit() {
    require::root();
    require::tools(&["systemd", "ip", "curl", "openssl"]);
    run_scenario(binary().as_ref(), "portal");
}

#[test]
fn agent_in_its_sandbox_records_console_logins_and_active_days_of_logind() {
    let tools = ["systemd", "ip", "openssl", "loginctl", "busctl", "dbus-daemon"];
    require::root();
    require::faketime();
    require::tools(&tools);
    run_scenario(&agent_binary(), "logins");
}

#[test]
fn root_key_moves_to_a_tpm_and_to_a_pkcs11_token_under_the_shipped_unit() {
    let tools = ["systemd", "ip", "curl", "swtpm", "softhsm2-util", "pkcs11-tool"];
    require::root();
    require::tools(&tools);
    run_scenario(binary().as_ref(), "custody");
}

#[test]
fn service_starts_beside_failing_shares_and_other_users_cannot_write_its_data() {
    require::root();
    require::tools(&["systemd", "ip", "curl", "bindfs"]);
    run_scenario(binary().as_ref(), "shares");
}

#[test]
fn service_restarts_while_its_dependencies_hang_refuse_or_are_slow() {
    require::root();
    require::faketime();
    require::tools(&["systemd", "ip", "curl", "bindfs", "dnsmasq", "openssl", "python3", "strace"]);
    run_scenario(binary().as_ref(), "dependencies");
}

fn run_scenario(program: &Path, scenario: &str) {
    let dir = temporary_dir();
    let script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/installation/systemd.sh");
    let output = Command::new(script).arg(program).arg(dir.path()).arg(scenario).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}
