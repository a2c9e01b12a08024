//! Tests of the command line without a cluster: usage, exit codes, and rejected input.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a panic fails the test"
)]

mod config;
mod deploy;
#[path = "../support/exit.rs"]
mod exit;
mod proxy;

use std::process::{Command, Output};

fn holdfast(args: &[&str]) -> Output {
    holdfast_with(args, &[])
}

/// Runs `holdfast` with the given environment variables and no other `HOLDFAST_*` variables.
fn holdfast_with(args: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("HOLDFAST_") {
            command.env_remove(name);
        }
    }
    // The connection file of the user who runs the tests must not be read.
    command.env("XDG_CONFIG_HOME", "/nonexistent");
    command.envs(variables.iter().copied()).args(args).output().unwrap()
}

#[track_caller]
fn run_expecting(args: &[&str], code: i32) -> (String, String) {
    let output = holdfast(args);
    let out = String::from_utf8(output.stdout).unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}\n{out}\n{err}");
    (out, err)
}

/// Runs a command of [`Files::unreachable`] until its deadline, and returns an error output that
/// mentions `step`. The clock of another process cannot be paused, so the command gets a long
/// deadline if the machine is too slow to reach that step within the short one.
fn error_after_reaching(step: &str, args: &[&str]) -> String {
    let (_, err) = run_expecting(args, exit::UNAVAILABLE);
    if err.contains(step) {
        return err;
    }

    let command = args.strip_suffix(&["--timeout", "1"]).unwrap();
    let (_, err) = run_expecting(&[command, &["--timeout", "30"]].concat(), exit::UNAVAILABLE);
    assert!(err.contains(step), "{err}");
    err
}

/// A PKI with an operator certificate, for commands that need these files but reach no server.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki").display().to_string();
        run_expecting(&["cert", "init-pki", "--no-ca-passphrase", "--dir", &pki], exit::OK);
        let out = dir.path().display().to_string();
        run_expecting(&["user", "create", "helen", "--dir", &pki, "--out", &out], exit::OK);
        Self(dir)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Returns the arguments that run a command as helen against an address where no server
    /// listens.
    fn unreachable(&self, args: &[&str]) -> Vec<String> {
        let ca = self.path("pki/node-ca.pem");
        let cert = self.path("operator-helen.pem");
        let key = self.path("operator-helen.key");
        let flags = ["--addr", "127.0.0.1:1", "--cacert", &ca, "--cert", &cert, "--key", &key];
        let all = args.iter().chain(flags.iter()).chain(["--timeout", "1"].iter());
        all.map(|arg| (*arg).to_owned()).collect()
    }
}

#[test]
fn bench_refuses_an_existing_cluster_unless_test_data_is_accepted() {
    for workload in ["escrow", "find", "disclose", "compliance", "read", "gap", "fleet"] {
        let (_, error) = run_expecting(&["bench", workload, "--addr", "127.0.0.1:1"], exit::USAGE);
        assert!(error.contains("--leave-test-data"), "{workload}: {error}");
    }
}

#[test]
fn wrong_usage_exits_with_2_and_reports_what_is_missing() {
    run_expecting(&["key", "find"], exit::USAGE);
    run_expecting(&["no-such-command"], exit::USAGE);
    run_expecting(&["key", "find", "1854c11f", "-o", "yaml"], exit::USAGE);
    let (_, err) = run_expecting(&["key", "find", "1854c11f"], exit::USAGE);
    assert!(err.contains("HOLDFAST_ADDR"), "{err}");
    assert!(err.contains("/nonexistent/holdfast/client.toml"), "{err}");
    assert_eq!(err.lines().count(), 1, "one line: {err}");
    run_expecting(
        &["server", "check-config", "--config", "/nonexistent/holdfast.toml"],
        exit::USAGE,
    );
    run_expecting(&["server", "--config", "/nonexistent/holdfast.toml"], exit::USAGE);
}

#[test]
fn help_and_version_exit_with_0_and_print_to_standard_output() {
    let (out, _) = run_expecting(&["--version"], exit::OK);
    assert!(out.starts_with("holdfast "), "{out}");
    for command in [
        "key", "audit", "approval", "cluster", "device", "user", "cert", "server", "dev", "demo",
        "bench",
    ] {
        let (out, _) = run_expecting(&[command, "--help"], exit::OK);
        assert!(!out.is_empty(), "{command}");
    }
}

#[test]
fn completions_are_generated_for_every_shell() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (out, _) = run_expecting(&["setup", "completions", shell], exit::OK);
        for command in ["disclose", "receipt", "checkpoint", "export"] {
            assert!(out.contains(command), "{shell}: {command}");
        }
    }
    let (out, _) = run_expecting(&["setup", "completions", "bash"], exit::OK);
    for value in ["advanced-help-desk", "audit-read"] {
        assert!(out.contains(value), "{value} completes");
    }
}

#[test]
fn unreachable_cluster_exits_with_3() {
    let files = Files::new();
    for args in [&["key", "find", "1854c11f"][..], &["cluster", "status"], &["audit", "verify"]] {
        let args = files.unreachable(args);
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let (out, err) = run_expecting(&args, exit::UNAVAILABLE);
        assert!(out.is_empty(), "{out}");
        assert!(err.contains("127.0.0.1:1") && err.contains("HOLDFAST_ADDR"), "{err}");
    }
}

#[test]
fn a_request_that_was_never_sent_is_not_reported_as_possibly_applied() {
    let files = Files::new();
    // This listener accepts the connection and never completes the TLS handshake.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    for args in [&["cluster", "status"][..], &["user", "grant", "bob", "help-desk"]] {
        let args = files.unreachable(args).into_iter();
        let args: Vec<_> =
            args.map(|arg| if arg == "127.0.0.1:1" { address.clone() } else { arg }).collect();
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let err = error_after_reaching("the TLS handshake", &args);
        assert!(err.contains(&address), "{err}");
        assert!(!err.contains("carried out anyway"), "{err}");
    }
}

#[test]
fn evidence_is_verified_offline_and_file_errors_are_reported() {
    let files = Files::new();
    let ca = files.path("pki/node-ca.pem");
    let file = files.path("file");
    let (_, err) = run_expecting(&["key", "verify-receipt", &file], exit::USAGE);
    assert!(err.contains("--ca") && err.contains("HOLDFAST_CACERT"), "{err}");
    for command in [&["key", "verify-receipt", &file, "--ca", &ca][..], &["audit", "verify", &file]]
    {
        let (_, err) = run_expecting(command, exit::USAGE);
        assert!(err.contains("file: No such file"), "{err}");
    }
    let dir = files.path("pki");
    for command in [&["key", "verify-receipt", &dir, "--ca", &ca][..], &["audit", "verify", &dir]] {
        let (_, err) = run_expecting(command, exit::USAGE);
        assert!(err.contains("is a directory"), "{err}");
    }
    let mut created = std::fs::File::create(&file).unwrap();
    std::io::Write::write_all(&mut created, b"{\"format\": \"nonsense\"").unwrap();
    for command in [&["key", "verify-receipt", &file, "--ca", &ca][..], &["audit", "verify", &file]]
    {
        let (out, err) = run_expecting(command, exit::FAILED);
        assert!(out.is_empty() && err.contains("doesn't verify: "), "{out}{err}");
        assert_eq!(err.lines().count(), 1, "one line: {err}");
    }
    let (_, err) = run_expecting(
        &["audit", "verify", &file, "--checkpoint", &file, "--ca", &ca],
        exit::FAILED,
    );
    assert!(err.contains("the checkpoint doesn't verify"), "{err}");
    // `--checkpoint` requires an export file, and `--ca` must contain a certificate.
    run_expecting(&["audit", "verify", "--checkpoint", &file], exit::USAGE);
    let (_, err) = run_expecting(&["key", "verify-receipt", &file, "--ca", &file], exit::USAGE);
    assert!(err.contains("holds no certificate"), "{err}");
    let digest = ["key", "verify-receipt", &file, "--ca", &ca, "--sealed-digest", "12"];
    assert!(run_expecting(&digest, exit::USAGE).1.contains("64 hexadecimal digits"));
}

#[test]
fn last_error_of_each_server_is_reported_once() {
    let files = Files::new();
    let args = files.unreachable(&["key", "find", "1854c11f"]).join(" ");
    let args = args.replace("127.0.0.1:1 ", "127.0.0.1:1,localhost:2 ");
    let args: Vec<_> = args.split(' ').collect();
    let err = error_after_reaching("localhost:2", &args);
    assert!(err.contains("no server completed the request within"), "{err}");
    for server in ["127.0.0.1:1", "localhost:2"] {
        assert_eq!(err.matches(server).count(), 1, "{err}");
    }
}

#[test]
fn files_that_are_missing_or_readable_for_others_are_named() {
    use std::os::unix::fs::PermissionsExt as _;
    let files = Files::new();
    let args = files.unreachable(&["user", "list"]);
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let key = files.path("operator-helen.key");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let (_, err) = run_expecting(&args, exit::USAGE);
    assert!(err.contains("operator-helen.key") && err.contains("chmod"), "{err}");
    std::fs::remove_file(&key).unwrap();
    let (_, err) = run_expecting(&args, exit::USAGE);
    assert!(err.contains("No such file"), "{err}");
    assert_eq!(err.matches("operator-helen.key").count(), 1, "{err}");
    assert!(!err.contains("operator-helen.pem"), "the certificate is not at fault: {err}");
    std::fs::remove_file(files.path("pki/node-ca.pem")).unwrap();
    let (_, err) = run_expecting(&args, exit::USAGE);
    assert_eq!(err.matches("node-ca.pem").count(), 1, "{err}");
}

#[test]
fn with_json_output_the_last_line_of_standard_error_is_the_error_as_json() {
    let files = Files::new();
    let args = files.unreachable(&["key", "find", "1854c11f", "-o", "json"]);
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let (out, err) = run_expecting(&args, exit::UNAVAILABLE);
    assert!(out.is_empty(), "{out}");
    let error: serde_json::Value = serde_json::from_str(err.lines().last().unwrap()).unwrap();
    assert_eq!(error["error"]["exit_code"], exit::UNAVAILABLE, "{err}");
    assert_eq!(error["error"]["kind"], "unavailable", "{err}");
    assert!(error["error"]["message"].as_str().unwrap().contains("127.0.0.1:1"), "{err}");
}

#[test]
fn pki_commands_answer_in_json_too() {
    let files = Files::new();
    let json = |args: &[&str]| -> serde_json::Value {
        serde_json::from_str(&run_expecting(args, exit::OK).0).unwrap()
    };
    let pki = files.path("more");
    let out = files.path("out");
    let root = files.path("root.key");
    let created = json(&["cert", "init-pki", "--no-ca-passphrase", "--dir", &pki, "-o", "json"]);
    let cluster = created["cluster_id"].as_str().unwrap().to_owned();
    let node = ["cert", "issue", "--dir", &pki, "--out", &out, "node", "--id", "1", "--host", "a"];
    let issued = json(&[&node[..], &["-o", "json"]].concat());
    let certificate = issued["certificate"].as_str().unwrap();
    let shown = json(&["cert", "show", certificate, "-o", "json"]);
    assert_eq!(shown["certificates"][0]["uris"][0], format!("spiffe://{cluster}/node/1"));
    assert_eq!(shown["certificates"][0]["expired"], false);
    let created = json(&["root-key", "generate", "--out", &root, "-o", "json"]);
    assert_eq!(created["root_key"], root.as_str());
}

#[test]
fn escrow_without_a_key_fails_and_does_not_prompt() {
    let files = Files::new();
    let id = "0b9f9d8e-5d0b-4a0e-9d57-6c1f0c6f3a10";
    let escrow = ["key", "escrow", "--device", id, "--volume", id, "--protector", id];
    let args = files.unreachable(&escrow);
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    // Standard input is empty here, as it is for a job without a terminal.
    let (_, err) = run_expecting(&args, exit::USAGE);
    assert!(err.contains("standard input holds no recovery key"), "{err}");
}

#[test]
fn dev_cluster_is_not_created_in_a_non_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::File::create(dir.path().join("thesis.txt")).unwrap();
    let path = dir.path().display().to_string();
    let (_, err) = run_expecting(&["dev", "--dir", &path], exit::CONFLICT);
    assert!(err.contains(&path) && err.contains("not empty"), "{err}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is made");
}

/// glibc's dynamic linker reports the constructors and the exit handlers that it calls.
#[cfg(target_env = "gnu")]
#[test]
fn programs_exit_without_running_the_exit_handlers_of_libraries() {
    for program in [env!("CARGO_BIN_EXE_holdfast"), env!("CARGO_BIN_EXE_holdfast-agent")] {
        let output =
            Command::new(program).arg("--version").env("LD_DEBUG", "libs").output().unwrap();
        assert!(output.status.success() && output.stdout.starts_with(b"holdfast"), "{output:?}");
        let calls = String::from_utf8(output.stderr).unwrap();
        assert!(calls.contains("calling init") && !calls.contains("calling fini"), "{calls}");
    }
}
