//! Tests of the root key in a PKCS #11 token: SoftHSM, and tpm2-pkcs11 on a software TPM. No test
//! has run against a hardware module.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use holdfast_core::fs::private::replace_private;

use crate::root_key::seal::{escrowed, wait_for_unsealed};
use crate::soft_tpm::SoftTpm;
use crate::support::harness::{Harness, binary, disclosure, temporary_dir, write_file};
use crate::support::require;

const SOFTHSM: &str = "/usr/lib/softhsm/libsofthsm2.so";
const PIN: &str = "12345678";

/// A token, with its PIN file and wrapped root key in `dir`.
struct Token {
    dir: PathBuf,
    module: String,
    variables: Vec<(&'static str, String)>,
}

fn require_module(path: &str) {
    require::tool("pkcs11-tool");
    require::file(path);
}

#[track_caller]
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_fails(output: &Output, cause: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    assert!(stderr.contains(cause), "{stderr}");
}

impl Token {
    /// Creates a SoftHSM token with one key pair.
    fn soft(dir: &Path) -> Self {
        std::fs::create_dir(dir.join("tokens")).unwrap();
        let config = dir.join("softhsm2.conf");
        write_file(
            &config,
            format!("directories.tokendir = {}/tokens\n", dir.display()).as_bytes(),
        );
        let variables = vec![("SOFTHSM2_CONF", config.display().to_string())];
        let token = Self { dir: dir.to_owned(), module: SOFTHSM.to_owned(), variables };
        token.add_soft_token();
        token.add_key();
        token.set_pin(PIN);
        token
    }

    fn add_soft_token(&self) {
        let mut command = self.command("softhsm2-util");
        command.args([
            "--init-token",
            "--free",
            "--label",
            "holdfast",
            "--pin",
            PIN,
            "--so-pin",
            PIN,
        ]);
        succeeded(command.output().unwrap());
    }

    fn add_key(&self) {
        let key = "--keypairgen --key-type rsa:2048 --usage-decrypt --label root";
        self.pkcs11_tool(&format!("--token-label holdfast --login --pin {PIN} {key}"));
    }

    fn pkcs11_tool(&self, args: &str) {
        let mut command = self.command("pkcs11-tool");
        succeeded(command.args(["--module", &self.module]).args(args.split(' ')).output().unwrap());
    }

    fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        command.envs(self.variables.clone());
        command
    }

    fn set_pin(&self, pin: &str) {
        replace_private(&self.dir.join("pin"), format!("{pin}\n").as_bytes()).unwrap();
    }

    fn args(&self, action: &str) -> Vec<String> {
        let module = &self.module;
        let dir = self.dir.display();
        let line = format!(
            "root-key {action} --module {module} --token-label holdfast --key-label root --pin-file {dir}/pin --wrapped {dir}/wrapped"
        );
        line.split(' ').map(str::to_owned).collect()
    }

    fn wrap(&self, root_key: &Path) -> Output {
        let root_key = File::open(root_key).unwrap();
        self.command(binary()).args(self.args("wrap")).stdin(root_key).output().unwrap()
    }

    fn unwrap(&self) -> Output {
        self.command(binary()).args(self.args("unwrap")).output().unwrap()
    }

    fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.dir.join(from), self.dir.join(to)).unwrap();
    }
}

fn new_root_key(dir: &Path) -> (PathBuf, String) {
    let path = dir.join("root.key");
    holdfast_cli::pki::write_root_key(&path).unwrap();
    let text = std::fs::read_to_string(&path).unwrap();
    (path, text)
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_without_their_tokens_accept_escrows_and_unseal_when_the_tokens_return() {
    require_module(SOFTHSM);
    let mut harness = Harness::not_started_with("export SOFTHSM2_CONF=\"$own/softhsm2.conf\"");
    let root_key = harness.cluster.dir().join("root.key");
    let mut secrets = vec![std::fs::read_to_string(&root_key).unwrap()];
    let mut tokens = Vec::new();
    for node in harness.cluster.nodes() {
        let path = node.config_path();
        let token = Token::soft(path.parent().unwrap());
        succeeded(token.wrap(&root_key));
        secrets.push(std::fs::read_to_string(token.dir.join("wrapped")).unwrap());
        let mut config: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
        config.remove("auto_unseal_key_file").unwrap();
        let command = [vec![binary().display().to_string()], token.args("unwrap")].concat();
        config.insert("auto_unseal_command".to_owned(), command.into());
        write_file(&path, config.to_string().as_bytes());
        tokens.push(token);
    }
    std::fs::remove_file(&root_key).unwrap();
    harness.begin().await;
    harness.cluster.stop().await.unwrap();

    for token in &tokens {
        token.rename("tokens", "away");
        std::fs::create_dir(token.dir.join("tokens")).unwrap();
    }
    harness.cluster.start_nodes().await.unwrap();
    let protector = escrowed(&harness).await;
    for node in 1..=3 {
        harness.wait_for_log(node, "no token with the label").await;
    }
    wait_for_unsealed(&harness, 0).await;
    tokens.iter().for_each(|token| token.rename("away", "tokens"));
    wait_for_unsealed(&harness, 3).await;
    for node in 1..=3 {
        let helen = harness.client_of_node(node, &harness.help_desk);
        helen.disclose(&disclosure(protector)).await.unwrap();
    }

    // A backup is a snapshot, so it holds nothing that the data directories do not.
    harness.cluster.stop().await.unwrap();
    let mut search = Command::new("grep");
    for secret in &secrets {
        search.args(["-e", &secret.rsplit(':').next().unwrap()[..32]]);
    }
    search.arg("-rlF");
    for node in harness.cluster.nodes() {
        search.arg(node.data_dir()).arg(node.log_path());
    }
    let found = search.arg(tokens[0].dir.join("wrapped")).output().unwrap();
    assert_eq!(succeeded(found), format!("{}/wrapped\n", tokens[0].dir.display()));
}

#[test]
fn ambiguous_tokens_and_keys_and_unusable_files_are_refused() {
    require_module(SOFTHSM);
    let dir = temporary_dir();
    let token = Token::soft(dir.path());
    let (root_key, text) = new_root_key(dir.path());
    assert_fails(&token.wrap(&token.dir.join("pin")), "must hold holdfast-root-key-v1:");
    succeeded(token.wrap(&root_key));
    let other = temporary_dir();
    assert_fails(&token.wrap(&new_root_key(other.path()).0), "exists: rename it");
    assert_eq!(succeeded(token.unwrap()), text);

    let wrapped = std::fs::read_to_string(token.dir.join("wrapped")).unwrap();
    let (head, ciphertext) = wrapped.rsplit_once(':').unwrap();
    for (content, cause) in [
        (format!("{head}:AAAAAAAA{}", &ciphertext[8..]), "was not decrypted by this key"),
        (text, "is not a file from"),
        ("\n".repeat(4097), "more than 4096 bytes"),
    ] {
        write_file(&token.dir.join("wrapped"), content.as_bytes());
        assert_fails(&token.unwrap(), cause);
    }
    write_file(&token.dir.join("wrapped"), wrapped.as_bytes());
    std::fs::set_permissions(token.dir.join("pin"), std::fs::Permissions::from_mode(0o604))
        .unwrap();
    assert_fails(&token.unwrap(), "other users may access the PIN");
    token.set_pin("");
    assert_fails(&token.unwrap(), "contains no PIN");

    token.set_pin(PIN);
    token.add_key();
    for output in [token.unwrap(), token.wrap(&root_key)] {
        assert_fails(&output, "more than one private RSA key");
    }
    assert_eq!(std::fs::read_to_string(token.dir.join("wrapped")).unwrap(), wrapped);
    // Neither of two tokens receives the PIN, so this one is not refused.
    token.set_pin("wrong-pin");
    token.add_soft_token();
    assert_fails(&token.unwrap(), "more than one token");
    assert!(!token.dir.join("wrapped.pin-refused").exists());
}

#[test]
fn wrong_pin_costs_a_tpm_one_attempt_however_often_the_command_runs() {
    let module = format!("/usr/lib/{}-linux-gnu/pkcs11/libtpm2_pkcs11.so", std::env::consts::ARCH);
    require_module(&module);
    let tpm = SoftTpm::start();
    let dir = temporary_dir();
    let variables = vec![
        ("TPM2_PKCS11_TCTI", tpm.device()),
        ("TPM2_PKCS11_STORE", dir.path().display().to_string()),
        ("TPM2_PKCS11_BACKEND", "esysdb".to_owned()),
    ];
    let token = Token { dir: dir.path().to_owned(), module, variables };
    // Unlike the kernel, swtpm does not release the objects of a process that has ended.
    let flush = || ["-t", "-l"].map(|kind| tpm.tool("tpm2_flushcontext", &[kind]));
    token.pkcs11_tool(&format!("--init-token --label holdfast --so-pin {PIN}"));
    flush();
    token.pkcs11_tool(&format!(
        "--token-label holdfast --init-pin --login --so-pin {PIN} --pin {PIN}"
    ));
    flush();
    token.add_key();
    flush();
    token.set_pin(PIN);
    let (root_key, text) = new_root_key(dir.path());
    assert!(succeeded(token.wrap(&root_key)).contains("sha256"));
    flush();

    token.set_pin("wrong-pin");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| assert_fails(&token.unwrap(), "wrapped.pin-refused"));
        }
    });
    flush();
    let counters = tpm.tool("tpm2_getcap", &["properties-variable"]);
    assert!(counters.contains("TPM2_PT_LOCKOUT_COUNTER: 0x1\n"), "{counters}");
    token.set_pin(PIN);
    std::fs::remove_file(token.dir.join("wrapped.pin-refused")).unwrap();
    assert_eq!(succeeded(token.unwrap()), text);
}
