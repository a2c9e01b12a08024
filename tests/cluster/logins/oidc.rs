//! Command-line tests of authentication by OIDC access token, with a real provider on loopback and
//! three servers, one of which is killed.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use holdfast_core::domain::ProtectorId;
use holdfast_core::fs::private::replace_private;
use holdfast_devtools::local_cluster::wait_for;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, binary, new_escrow, new_key, write_file};
use crate::support::require;

const AUDIENCE: &str = "https://holdfast.example";
/// How long the servers keep using cached provider keys that they cannot refresh, in seconds.
const KEYS_MAX_AGE_S: u64 = 15;

/// A running oidc-provider-mock with TLS.
pub(crate) struct Provider {
    issuer: String,
    ca_file: PathBuf,
    python: PathBuf,
    process: Child,
    dir: tempfile::TempDir,
}

/// Generates a CA and a certificate for `name`, as a third party would. Returns the paths of the
/// CA, the certificate and its key.
pub(crate) fn certificates(dir: &Path, name: &str) -> (PathBuf, PathBuf, PathBuf) {
    let key = || KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    // The CA's name must differ from the certificate's, or programs treat the certificate as
    // self-signed.
    params.distinguished_name.push(DnType::CommonName, "CA of the provider");
    let ca_key = key();
    let ca = params.self_signed(&ca_key).unwrap();
    let issuer = Issuer::new(params, ca_key);
    let leaf_key = key();
    let leaf = CertificateParams::new(vec![name.to_owned()]).unwrap();
    let leaf = leaf.signed_by(&leaf_key, &issuer).unwrap();
    let paths = ["provider-ca.pem", "provider.pem", "provider.key"].map(|name| dir.join(name));
    let [ca_file, certificate, private] = paths;
    write_file(&ca_file, ca.pem().as_bytes());
    write_file(&certificate, leaf.pem().as_bytes());
    write_file(&private, leaf_key.serialize_pem().as_bytes());
    (ca_file, certificate, private)
}

impl Provider {
    pub(crate) async fn start(python: PathBuf, people: &[&str]) -> Self {
        let dir = crate::support::harness::temporary_dir();
        let (ca_file, certificate, key) = certificates(dir.path(), "localhost");
        let script = script("oidc_provider.py");
        let mut command = Command::new(&python);
        command.arg(script).args([&certificate, &key]).arg(AUDIENCE).args(people);
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let port =
            tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        Self { issuer: format!("https://localhost:{port}"), ca_file, python, process, dir }
    }

    /// Returns the settings for this provider.
    pub(crate) fn settings(&self) -> toml::Table {
        let text = format!(
            r#"
            [oidc]
            issuer = "{}"
            audience = "{AUDIENCE}"
            ca_file = {:?}
            algorithms = ["RS256"]
            keys_refresh_s = 1
            keys_max_age_s = {KEYS_MAX_AGE_S}
            "#,
            self.issuer, self.ca_file
        );
        text.parse().unwrap()
    }

    /// Returns the path of a subject's token file.
    fn token_file(&self, subject: &str) -> PathBuf {
        self.dir.path().join(format!("token-of-{subject}"))
    }

    fn token(&self, subject: &str) -> String {
        std::fs::read_to_string(self.token_file(subject)).unwrap()
    }
}

/// Grants roles to the groups of the provider.
pub(crate) async fn grant_groups(harness: &Harness) {
    for (group, role) in [
        ("group/desk", "help-desk"),
        ("group/reports", "report-reader"),
        ("group/audit", "auditor"),
        ("group/admins", "administrator"),
    ] {
        harness
            .run(&harness.administrator, &["user", "grant", group, role])
            .await
            .assert_code(exit::OK);
    }
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/logins").join(name)
}

/// The output and exit code of a finished command.
struct CommandOutput {
    code: Option<i32>,
    out: String,
    err: String,
}

impl CommandOutput {
    #[track_caller]
    fn json(&self) -> Value {
        assert_eq!(self.code, Some(exit::OK), "{}\n{}", self.out, self.err);
        serde_json::from_str(&self.out).unwrap()
    }

    /// Returns the exit code and the servers' reason for a refusal.
    #[track_caller]
    fn refusal(&self) -> (Option<i32>, String) {
        let line = self.err.lines().last().unwrap_or_default();
        let error: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{}", self.err));
        (self.code, error["error"]["reason"].as_str().unwrap().to_owned())
    }
}

/// Builds a `holdfast` command for a user without a certificate.
fn holdfast(harness: &Harness, provider: &Provider, subject: &str, args: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command
        .args(["-o", "json"])
        .args(args)
        .env("HOLDFAST_ADDR", harness.cluster.endpoints())
        .env("HOLDFAST_CACERT", harness.cluster.client_ca())
        .env("HOLDFAST_TIMEOUT", "20")
        .env("HOLDFAST_ACCESS_TOKEN_FILE", provider.token_file(subject))
        .env_remove("HOLDFAST_CERT")
        .env_remove("HOLDFAST_KEY")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

async fn run(
    harness: &Harness,
    provider: &Provider,
    subject: &str,
    args: &[&str],
) -> CommandOutput {
    let running = holdfast(harness, provider, subject, args).output();
    let output = tokio::time::timeout(WAIT_TIMEOUT, running).await.unwrap().unwrap();
    CommandOutput {
        code: output.status.code(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Obtains an access token from the provider, as a program would, and stores it for `subject`.
async fn obtain_token(provider: &Provider, subject: &str) {
    let mut program = Command::new(&provider.python);
    program.arg(script("oidc_browser.py")).arg(&provider.ca_file).args([&provider.issuer, subject]);
    let output = tokio::time::timeout(WAIT_TIMEOUT, program.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    replace_private(&provider.token_file(subject), &output.stdout).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_of_a_jwt_works_without_a_certificate_despite_a_leader_kill() {
    let python = require::python_with("oidc_provider_mock");
    // Alice has the maximum number of groups that Entra ID puts into a token.
    let people = ["alice=desk,and:199", "bob=others", "ada=audit", "root=admins"];
    let mut provider = Provider::start(python, &people).await;
    let mut harness = Harness::start_with(provider.settings()).await;
    grant_groups(&harness).await;
    let escrow = new_escrow(harness.device);
    let key = new_key();
    harness.client(&harness.agent).escrow(&escrow, &key, None).await.unwrap();

    // A caller with neither a certificate nor a token is rejected. Then alice gets a token.
    let anonymous = run(&harness, &provider, "alice", &["key", "reasons"]).await;
    assert_eq!(anonymous.code, Some(exit::USAGE), "{}", anonymous.err);
    obtain_token(&provider, "alice").await;
    let token = provider.token("alice");
    assert!(token.len() > 10_000, "{}", token.len());

    // Alice finds and discloses a key, and can still do so after the leader is killed.
    disclose(&harness, &provider, escrow.protector, key.expose_secret()).await;
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    disclose(&harness, &provider, escrow.protector, key.expose_secret()).await;

    // The audit record names her and the provider.
    let alice = format!("oidc/{}#alice", provider.issuer);
    obtain_token(&provider, "ada").await;
    let audit = ["audit", "list", "--action", "disclose"];
    let list = run(&harness, &provider, "ada", &audit).await;
    assert!(list.out.contains(&alice), "{}\n{}", list.out, list.err);

    // Each user has exactly the roles that their groups map to.
    let audit = run(&harness, &provider, "alice", &audit).await.refusal();
    assert_eq!(audit, (Some(exit::DENIED), "ROLE_MISSING".to_owned()));
    obtain_token(&provider, "bob").await;
    let bob = run(&harness, &provider, "bob", &["key", "reasons"]).await.refusal();
    assert_eq!(bob, (Some(exit::DENIED), "OIDC_NO_ROLE".to_owned()));

    // An administrator who is authenticated by token denies alice.
    obtain_token(&provider, "root").await;
    let deny = ["cert", "deny", &alice, "--reason", "left"];
    let denied = run(&harness, &provider, "root", &deny).await;
    assert_eq!(denied.code, Some(exit::OK), "{}", denied.err);
    wait_for("alice is denied", WAIT_TIMEOUT, || async {
        let refusal = run(&harness, &provider, "alice", &["key", "reasons"]).await;
        if refusal.code == Some(exit::DENIED) { Ok(()) } else { Err(refusal.err) }
    })
    .await
    .unwrap();

    assert_provider_outage(&harness, &mut provider).await;
    assert_logout(&harness, &provider).await;
    // No part of a token appears in any log.
    for node in [1, 2, 3] {
        let log = harness.log(node);
        for subject in ["alice", "ada", "bob", "root"] {
            let signature = std::fs::read_to_string(provider.token_file(subject)).ok();
            let signature = signature.and_then(|token| Some(token.rsplit_once('.')?.1.to_owned()));
            assert!(signature.is_none_or(|part| !log.contains(&part)), "{subject}: node {node}");
        }
        assert!(!log.contains(token.rsplit_once('.').unwrap().1));
    }
}

/// Finds a key by its id and discloses it, with alice's token.
async fn disclose(harness: &Harness, provider: &Provider, id: ProtectorId, key: &str) {
    let id = id.to_string();
    let found = run(harness, provider, "alice", &["key", "find", &id]).await;
    assert!(found.json().to_string().contains(&id), "{}", found.out);
    let args = ["key", "disclose", &id, "--reason", "LOST_PIN", "--user", "CORP\\alice"];
    let opened = run(harness, provider, "alice", &args).await;
    assert!(opened.json().to_string().contains(key), "{}", opened.err);
}

/// Kills the provider, and asserts that cached provider keys keep working for a limited time and
/// certificates keep working indefinitely.
async fn assert_provider_outage(harness: &Harness, provider: &mut Provider) {
    let status = ["cluster", "status"];
    provider.process.kill().await.unwrap();
    let still = run(harness, provider, "root", &["user", "list"]).await;
    assert_eq!(still.code, Some(exit::OK), "{}", still.err);
    wait_for("the keys are too old", WAIT_TIMEOUT, || async {
        let refused = run(harness, provider, "root", &["--timeout", "3", "user", "list"]).await;
        let is_expected = refused.err.contains("the provider's keys could not be read");
        if is_expected { Ok(()) } else { Err(refused.err) }
    })
    .await
    .unwrap();
    wait_for("who was refused for it is in the audit chain", WAIT_TIMEOUT, || async {
        let list = ["audit", "list", "--action", "refuse", "-o", "json"];
        let listed = harness.run(&harness.auditor, &list).await.assert_code(exit::OK).stdout();
        if listed.contains("OIDC_KEYS_UNAVAILABLE") { Ok(()) } else { Err(listed) }
    })
    .await
    .unwrap();
    // One server is down, so the status may be partial, but the command does get a response.
    let by_certificate = harness.run(&harness.administrator, &status).await;
    assert!(
        [exit::OK, exit::PARTIAL].contains(&by_certificate.code()),
        "{}",
        by_certificate.stderr()
    );
    harness.run(&harness.auditor, &["audit", "head"]).await.assert_code(exit::OK);
}

async fn assert_logout(harness: &Harness, provider: &Provider) {
    for removed in [true, false] {
        let out = run(harness, provider, "root", &["logout"]).await.json();
        assert_eq!(out["removed"], removed);
        assert!(!provider.token_file("root").exists());
    }
}
