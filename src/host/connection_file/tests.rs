use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use holdfast_cli::pki::{CaKind, Pki, Subject};
use holdfast_client::console::Printer;
use holdfast_core::crypto::testing::{CLUSTER, now};

use super::*;

/// A host with a user's file and a server's file, neither of which exists yet.
struct Host {
    dir: tempfile::TempDir,
    user_file: PathBuf,
    server_file: PathBuf,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        let [user_file, server_file] =
            ["home/client.toml", "etc/server.toml"].map(|name| real.join(name));
        Self { dir, user_file, server_file }
    }

    fn with_server(self) -> Self {
        // The files of a configuration must exist.
        let [pem, key] = ["any.pem", "node.key"].map(|name| self.server_file.with_file_name(name));
        write(&pem, "");
        write(&key, "");

        let pem = pem.display();
        let key = key.display();
        let text = format!(
            "node_id = 2\ncluster_id = '{CLUSTER}'\ndata_dir = '/nonexistent'\n\
             client_listen = '0.0.0.0:7401'\nclient_address = 'keys2:7401'\n\
             peer_listen = '0.0.0.0:7402'\npeer_address = 'keys2:7402'\n\
             [tls]\nnode_ca = '{pem}'\nagent_ca = '{pem}'\noperator_ca = '{pem}'\n\
             cert = '{pem}'\nkey = '{key}'\n"
        );
        write(&self.server_file, &text);
        self
    }

    fn complete(&self, given: &ConnectionArgs, reads_status: bool) -> ConnectionArgs {
        complete_from(given, reads_status, Some(&self.user_file), &self.server_file)
    }

    fn error(&self) -> String {
        self.complete(&ConnectionArgs::default(), false).options().unwrap_err().to_string()
    }
}

fn write(path: &Path, text: &str) {
    create_private_dir(parent(path)).unwrap();
    replace_private(path, text.as_bytes()).unwrap();
}

fn at(addr: &str) -> ConnectionArgs {
    ConnectionArgs { addr: Some(addr.to_owned()), ..ConnectionArgs::default() }
}

#[test]
fn options_override_the_users_file_which_overrides_the_servers() {
    let host = Host::new().with_server();
    let none = ConnectionArgs::default();
    assert_eq!(host.complete(&none, false).addr.unwrap(), "keys2:7401");

    write(&host.user_file, "addr = 'a:1'\ncacert = 'ca.pem'\ncert = '/u.pem'\nkey = '/u.key'");
    let completed = host.complete(&none, true);
    assert_eq!((completed.addr.unwrap(), completed.cert.unwrap()), ("a:1".into(), "/u.pem".into()));
    assert_eq!(completed.cacert.unwrap(), host.user_file.with_file_name("ca.pem"));

    let completed = host.complete(&at("b:2"), false);
    assert_eq!((completed.addr.unwrap(), completed.key.unwrap()), ("b:2".into(), "/u.key".into()));

    let own_cert = ConnectionArgs { cert: Some("other.pem".into()), ..none.clone() };
    assert_eq!(host.complete(&own_cert, false).key, None);
    let token = ConnectionArgs { access_token_file: Some("token".into()), ..none };
    assert_eq!(host.complete(&token, false).cert, None);
}

#[test]
fn a_servers_certificate_is_used_only_for_the_status_of_that_server() {
    let host = Host::new().with_server();
    let none = ConnectionArgs::default();

    assert_eq!(
        host.complete(&none, true).key.unwrap(),
        host.server_file.with_file_name("node.key")
    );
    assert_eq!(host.complete(&none, false).key, None);
    assert_eq!(host.complete(&at("keys1:7401"), true).key, None);

    let administrator = host.server_file.with_file_name("pki/administrator/operator-alice.pem");
    write(&administrator, "");
    assert_eq!(host.complete(&none, false).cert.unwrap(), administrator);
}

#[test]
fn a_file_that_others_can_change_is_refused_and_no_other_takes_its_place() {
    for is_users in [true, false] {
        for (in_directory, mode) in [(false, 0o620), (false, 0o602), (true, 0o1777)] {
            let host = Host::new().with_server();
            let file = if is_users { &host.user_file } else { &host.server_file };
            if is_users {
                write(file, "addr = 'attacker:1'");
            }
            let open = if in_directory { parent(file) } else { file };
            std::fs::set_permissions(open, Permissions::from_mode(mode)).unwrap();

            assert_eq!(host.complete(&ConnectionArgs::default(), true).addr, None);
            let error = host.error();
            let expected = format!("another user can change {} ", open.display());
            assert!(error.contains(&expected), "{error}");
        }
    }
}

#[test]
fn the_current_directory_is_never_used() {
    let file_for = |set: &[(&str, &str)]| {
        user_file_from_env(|name| {
            Some(set.iter().find(|(variable, _)| *variable == name)?.1.into())
        })
    };
    let file = |dir: &str| Some(Path::new(dir).join("holdfast/client.toml"));

    assert_eq!(file_for(&[("XDG_CONFIG_HOME", "/c"), ("HOME", "/h")]), file("/c"));
    assert_eq!(file_for(&[("XDG_CONFIG_HOME", "."), ("HOME", "/h")]), file("/h/.config"));
    assert_eq!(file_for(&[("HOME", "")]), None);

    let host = Host::new().with_server();
    let text = std::fs::read_to_string(&host.server_file).unwrap();
    write(&host.server_file, &text.replace("/nonexistent", "data"));
    assert!(host.error().contains("relative paths"), "{}", host.error());
}

#[test]
fn a_missing_connection_names_the_file_and_the_remedy() {
    let host = Host::new();
    for (text, reason) in
        [(None, "there is no"), (Some("addr = 'a:1'"), "does not set"), (Some("adr = 1"), "adr")]
    {
        if let Some(text) = text {
            write(&host.user_file, text);
        }

        let error = host.error();
        for part in [host.user_file.to_str().unwrap(), reason, "`holdfast setup client`"] {
            assert!(error.contains(part), "{error}");
        }
    }
}

#[test]
fn saving_checks_the_options_and_keeps_those_that_are_not_given() {
    let host = Host::new();
    let pki = Pki::init(&host.dir.path().join("pki"), CLUSTER, now()).unwrap();
    let alice = Subject::Operator("alice".parse().unwrap());
    let alice = pki.issue(&alice, 1, host.dir.path(), now()).unwrap();

    let save =
        |connection| save_to(&Context { connection, printer: Printer::default() }, &host.user_file);
    let cert = Some(alice.certificate);
    let key = Some(alice.private_key);
    let complete =
        ConnectionArgs { cacert: Some(pki.ca_path(CaKind::Node)), cert, key, ..at("a:1") };

    for bad in [
        at("a:1"),
        ConnectionArgs { addr: Some("a".into()), ..complete.clone() },
        ConnectionArgs { cacert: Some("/nonexistent".into()), ..complete.clone() },
        ConnectionArgs { key: None, ..complete.clone() },
        ConnectionArgs { key: complete.cacert.clone(), ..complete.clone() },
    ] {
        assert_eq!(save(bad).unwrap_err().exit(), Exit::Usage);
        assert!(!host.user_file.exists());
    }

    assert!(
        save(complete.clone()).unwrap() && save(at("b:2")).unwrap() && !save(at("b:2")).unwrap()
    );
    let saved = host.complete(&ConnectionArgs::default(), false);
    assert_eq!((saved.addr.unwrap(), saved.cert), ("b:2".into(), complete.cert));
}
