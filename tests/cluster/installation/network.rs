//! Tests with faulty name servers, silent addresses and IPv6, on hosts with systemd. The scenarios
//! are in `network.py`. See docs/troubleshoot/network.md.

use super::hosts::run_script;
use crate::support::require;

fn run(scenario: &str) {
    require::tools(&["nft", "dnsmasq", "curl", "openssl"]);
    run_script("network.py", &[scenario]);
}

#[test]
fn setups_commands_agents_and_restarted_servers_connect_if_the_first_name_server_is_silent() {
    run("silent_first_name_server");
}

#[test]
fn servers_and_agents_restart_and_work_while_all_name_servers_hang_or_refuse() {
    run("all_name_servers_fail");
}

#[test]
fn a_filtered_ipv6_address_and_a_silent_first_address_do_not_prevent_connections() {
    run("silent_first_addresses");
}

#[test]
fn setup_works_on_ipv6_only_hosts_and_rejects_a_wrong_host_at_once() {
    run("ipv6_only");
}

#[test]
fn a_blocked_peer_port_and_wrong_addresses_forbid_a_stop_while_old_connections_work() {
    run("faults_behind_open_connections");
}
