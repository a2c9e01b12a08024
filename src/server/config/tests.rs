//! Tests of configuration validation and precedence.

mod settings;

use std::path::Path;

use clap::{Args as _, Parser};
use holdfast_core::testing::reference;

use super::*;

const CLUSTER: &str = "07070707-0707-0707-0707-070707070707";

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    sources: ConfigSources,
}

fn write(path: &Path, text: &str) {
    use std::io::Write as _;
    std::fs::File::create(path).unwrap().write_all(text.as_bytes()).unwrap();
}

/// Returns a directory with all required files, and a valid configuration that refers to them.
fn valid() -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let mut tls = String::new();
    for name in ["node_ca", "agent_ca", "operator_ca", "cert", "key"] {
        let path = dir.path().join(name);
        write(&path, "");
        tls += &format!("{name} = {path:?}\n");
    }

    let text = format!("node_id = 1\ncluster_id = \"{CLUSTER}\"\ndata_dir = \"/d\"\n[tls]\n{tls}");
    (dir, text)
}

fn load(dir: &tempfile::TempDir, text: &str, flags: &[&str]) -> Result<Config, ConfigError> {
    let path = dir.path().join("holdfast.toml");
    write(&path, text);

    let mut args = vec!["x", "--config", path.to_str().unwrap()];
    args.extend(flags);
    Flags::try_parse_from(args).unwrap().sources.load()
}

fn key_at_fault(result: Result<Config, ConfigError>) -> &'static str {
    match result {
        Err(ConfigError::Key { key, .. }) => key,
        other => panic!("no key at fault: {other:?}"),
    }
}

#[test]
fn portal_settings_without_a_listen_address_are_refused() {
    let (dir, text) = valid();
    for flags in [["--portal-cert", "portal.pem"], ["--portal-proxies", "10.0.0.1"]] {
        assert_eq!(key_at_fault(load(&dir, &text, &flags)), "portal_listen", "{flags:?}");
    }
}

#[test]
fn portal_presents_the_servers_certificate_unless_it_has_its_own() {
    let (dir, text) = valid();
    let listen = ["--portal-listen", "127.0.0.1:7404"];

    let config = load(&dir, &text, &listen).unwrap();
    let portal = config.portal.unwrap();
    assert_eq!((&portal.cert, &portal.key), (&config.tls.cert, &config.tls.key));

    let without_key = [&listen[..], &["--portal-cert", portal.cert.to_str().unwrap()]].concat();
    assert_eq!(key_at_fault(load(&dir, &text, &without_key)), "portal.key");
}

#[test]
fn optional_port_needs_an_address_of_its_own() {
    let (dir, text) = valid();
    for taken in ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403", "224.0.0.1:7404"] {
        let loaded = load(&dir, &text, &["--portal-listen", taken]);
        assert_eq!(key_at_fault(loaded), "portal_listen", "{taken}");
    }
}

#[test]
fn network_unlock_follows_the_client_port_and_only_its_explicit_keys_are_validated() {
    let (dir, text) = valid();
    let config = load(&dir, &text, &["--client-listen=[::1]:7406"]).unwrap();
    assert_eq!(config.unlock_listen(), config.client_listen);
    assert_eq!(config.unlock_address(9), "[::1]:9");
    assert!(!config.to_toml().unwrap().contains("network_unlock"));

    let config = load(&dir, &text, &["--network-unlock-address=192.0.2.1:80"]).unwrap();
    assert_eq!(config.unlock_address(9), "192.0.2.1:80");

    for (flag, key) in [
        ("--network-unlock-listen=127.0.0.1:7401", "network_unlock_listen"),
        ("--network-unlock-address=192.0.2.1", "network_unlock_address"),
    ] {
        assert_eq!(key_at_fault(load(&dir, &text, &[flag])), key);
    }
}

#[test]
fn public_addresses_need_a_port_and_proxies_are_matched_in_canonical_form() {
    let (dir, text) = valid();
    let flags = ["--public-addresses=a.example:443,[::1]:443", "--client-proxies=::ffff:10.0.0.1"];
    let config = load(&dir, &text, &flags).unwrap();
    assert_eq!(config.public_hosts().collect::<Vec<_>>(), ["a.example", "::1"]);
    assert_eq!(config.client_proxies, [std::net::IpAddr::from([10, 0, 0, 1])]);

    let unlisted = load(&dir, &text, &["--client-proxies-for-users=10.0.0.1"]);
    assert_eq!(key_at_fault(unlisted), "client_proxies_for_users");

    let loaded = load(&dir, &text, &["--public-addresses", "a.example"]);
    assert_eq!(key_at_fault(loaded), "public_addresses");
}

#[test]
fn a_minimal_file_gets_the_documented_defaults() {
    let (dir, text) = valid();
    let config = load(&dir, &text, &[]).unwrap();

    assert_eq!(config.client_listen, "127.0.0.1:7401".parse().unwrap());
    assert_eq!(config.client_address, "127.0.0.1:7401");
    assert_eq!(config.raft.heartbeat_ms, 100);
    assert_eq!((config.raft.election_min_ms, config.raft.election_max_ms), (200, 350));
    assert_eq!(config.raft.propose_ms, 5000);
    assert_eq!(config.limits.drain_ms, 10_000);
    assert_eq!(config.node_options(StateVersion::NEWEST).sizes.overlay_bytes, 64 * 1024 * 1024);
}

#[test]
fn an_unknown_key_is_refused_at_the_top_and_in_a_table() {
    let (dir, text) = valid();
    for bad in [format!("nodeid = 1\n{text}"), format!("{text}\n[raft]\nheartbeat = 50\n")] {
        let error = load(&dir, &bad, &[]).unwrap_err();
        assert!(matches!(error, ConfigError::Parse { .. }), "{error}");
        assert!(error.to_string().contains("unknown field"), "{error}");
    }
}

#[test]
fn a_flag_wins_over_the_file_and_the_file_over_the_default() {
    let (dir, text) = valid();
    let text = format!("{text}\n[raft]\nheartbeat_ms = 60\n[log]\nformat = \"json\"\n");

    let config = load(&dir, &text, &["--raft-heartbeat-ms", "70", "--node-id", "3"]).unwrap();

    assert_eq!(config.raft.heartbeat_ms, 70);
    assert_eq!(config.node_id.get(), 3);
    assert_eq!(config.log.format, LogFormat::Json);
    assert_eq!(config.raft.election_min_ms, 200);
}

#[test]
fn every_flag_has_the_environment_variable_of_its_name() {
    let command = ConfigSources::augment_args(clap::Command::new("x"));
    let mut seen = 0;
    for arg in command.get_arguments().filter(|arg| arg.get_long() != Some("help")) {
        let long = arg.get_long().unwrap();
        let expected = format!("HOLDFAST_{}", long.to_uppercase().replace('-', "_"));
        assert_eq!(arg.get_env().unwrap().to_str().unwrap(), expected);
        seen += 1;
    }

    assert_eq!(seen, 51);
}

#[test]
fn a_missing_key_is_named() {
    let (dir, text) = valid();
    for (line, key) in [
        ("node_id = 1\n".to_owned(), "node_id"),
        (format!("cluster_id = \"{CLUSTER}\"\n"), "cluster_id"),
        ("data_dir = \"/d\"\n".to_owned(), "data_dir"),
    ] {
        assert_eq!(key_at_fault(load(&dir, &text.replace(&line, ""), &[])), key);
    }
}

#[test]
fn missing_file_is_reported_with_its_key() {
    let (dir, text) = valid();
    for (flag, key) in [
        ("--tls-node-ca", "tls.node_ca"),
        ("--tls-agent-ca", "tls.agent_ca"),
        ("--tls-operator-ca", "tls.operator_ca"),
        ("--tls-cert", "tls.cert"),
        ("--tls-key", "tls.key"),
        ("--auto-unseal-key-file", "auto_unseal_key_file"),
    ] {
        let error = load(&dir, &text, &[flag, "/nowhere/file"]).unwrap_err();
        assert!(error.to_string().contains("/nowhere/file"), "{error}");
        assert_eq!(key_at_fault(Err(error)), key);
    }

    let sources =
        ConfigSources { config: Some("/nowhere/holdfast.toml".into()), ..ConfigSources::default() };
    assert!(matches!(sources.load(), Err(ConfigError::Read { .. })));
}

#[test]
fn values_out_of_range_are_refused_with_their_key() {
    let (dir, text) = valid();
    for (flags, key) in [
        (["--node-id", "0"].as_slice(), "node_id"),
        (&["--cluster-id", "here"], "cluster_id"),
        (&["--client-address", "no-port"], "client_address"),
        (&["--peer-address", "host:0"], "peer_address"),
        (&["--client-listen", "0.0.0.0:1"], "client_address"),
        (&["--peer-listen", "127.0.0.1:7401"], "peer_listen"),
        (&["--http-listen", "127.0.0.1:7402"], "http_listen"),
        (&["--log-level", "a=b=c"], "log.level"),
        (&["--raft-heartbeat-ms", "0"], "raft.heartbeat_ms"),
        (&["--raft-heartbeat-ms", "150"], "raft.election_min_ms"),
        (&["--raft-election-max-ms", "200"], "raft.election_max_ms"),
        (&["--storage-overlay-bytes", "1"], "storage.overlay_bytes"),
        (&["--limits-max-connections", "0"], "limits.max_connections"),
        (&["--limits-drain-ms", "1"], "limits.drain_ms"),
    ] {
        assert_eq!(key_at_fault(load(&dir, &text, flags)), key, "{flags:?}");
    }
}

#[test]
fn unseal_command_is_absolute_exclusive_and_outside_the_data_directory() {
    let (dir, text) = valid();
    let with = |lines: &str| load(&dir, &format!("{lines}\n{text}"), &[]);

    let config = with("auto_unseal_command = ['/not/installed', 'a,b']").unwrap();
    assert_eq!(config.auto_unseal_command, ["/not/installed", "a,b"]);
    assert_eq!(load(&dir, &config.to_toml().unwrap(), &[]).unwrap(), config);

    for bad in ["[]", "['vault']", "['/p', '/d/wrapped']", "['/p']\nauto_unseal_key_file = '/k'"] {
        let loaded = with(&format!("auto_unseal_command = {bad}"));
        assert_eq!(key_at_fault(loaded), "auto_unseal_command", "{bad}");
    }

    assert_eq!(key_at_fault(with("root_key_copy_check = 'yes'")), "root_key_copy_check");
}

#[test]
fn printed_configuration_round_trips() {
    let (dir, text) = valid();
    let config = load(&dir, &text, &[]).unwrap();
    assert_eq!(load(&dir, &config.to_toml().unwrap(), &[]).unwrap(), config);
}

#[test]
fn the_file_for_checkpoints_is_absolute_and_outside_the_data_directory() {
    let (dir, text) = valid();
    for bad in ["checkpoints", "/d/checkpoints"] {
        let flags = ["--audit-checkpoint-file", bad];
        assert_eq!(key_at_fault(load(&dir, &text, &flags)), "audit.checkpoint_file", "{bad}");
    }

    let text = format!("{text}\n[audit]\ncheckpoint_file = \"/e/checkpoints\"\n");
    let config = load(&dir, &text, &[]).unwrap();
    assert_eq!(config.audit.checkpoint_file.as_deref(), Some(Path::new("/e/checkpoints")));
    assert_eq!(config.audit.checkpoint_records, 1000);

    let text = format!("{text}checkpoint_records = 0\n");
    assert_eq!(key_at_fault(load(&dir, &text, &[])), "audit.checkpoint_records");
}

#[test]
fn configuration_reference_is_current() {
    let introduction = "# Server configuration\n\n\
        A flag takes precedence over its environment variable, which takes precedence over \
        the TOML\n\
        file that `--config` names. Unknown keys are rejected. `holdfast server show-config` \
        prints the\n\
        effective configuration. Logins, audit destinations, mail and backups are [replicated\n\
        settings](settings.md) instead.\n";

    let tables = reference::settings::<Layer>(&Layer::tables(""));
    reference::assert_current("configuration.md", &format!("{introduction}{tables}"));
}
