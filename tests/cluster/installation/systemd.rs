//! Tests of the shipped units under a real systemd (`systemd.sh`).

use std::time::Duration;

use super::hosts::{Hosts, ROOT};
use crate::support::require;

/// Timeout for a whole scenario. Each of its waits has its own deadline.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(1800);

#[tokio::test]
async fn documented_portal_setup_on_port_443_works_with_the_shipped_unit() {
    require::tools(&["curl", "openssl"]);
    run_scenario("portal").await;
}

#[tokio::test]
async fn agent_in_its_sandbox_records_console_logins_and_active_days_of_logind() {
    require::faketime();
    require::tools(&["openssl", "loginctl", "busctl", "dbus-daemon"]);
    run_scenario("logins").await;
}

#[tokio::test]
async fn root_key_moves_to_a_tpm_and_to_a_pkcs11_token_under_the_shipped_unit() {
    require::tools(&["curl", "swtpm", "softhsm2-util", "pkcs11-tool"]);
    run_scenario("custody").await;
}

#[tokio::test]
async fn service_starts_beside_failing_shares_and_other_users_cannot_write_its_data() {
    require::tools(&["curl", "bindfs"]);
    run_scenario("shares").await;
}

#[tokio::test]
async fn service_restarts_while_its_dependencies_hang_refuse_or_are_slow() {
    require::faketime();
    require::tools(&["curl", "bindfs", "dnsmasq", "openssl", "python3", "strace"]);
    run_scenario("dependencies").await;
}

#[tokio::test]
async fn services_come_back_after_a_reinstallation_quick_restarts_and_a_signal() {
    require::tools(&["curl"]);
    run_scenario("reinstall").await;
}

#[tokio::test]
async fn rollout_works_with_ansible_installers_and_proxies() {
    require::tools(&["ansible-playbook", "haproxy", "nginx", "tinyproxy"]);
    run_scenario("rollout").await;
}

async fn run_scenario(scenario: &str) {
    let hosts = Hosts::boot(1);
    let script = format!("{ROOT}/tests/cluster/installation/systemd.sh");

    // The scenario's background processes would keep a pipe open.
    let log = hosts.path(1, "/run/scenario.log");
    let file = std::fs::File::create(&log).unwrap();
    let mut command = hosts.enter(1);
    command.args([&script, scenario]).stdout(file.try_clone().unwrap()).stderr(file);
    let ended = tokio::time::timeout(SCENARIO_TIMEOUT, command.status()).await;

    println!("{}", String::from_utf8_lossy(&std::fs::read(log).unwrap()));
    assert!(ended.expect("the scenario hangs").unwrap().success());
}
