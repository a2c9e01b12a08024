//! Tests of the running service with a user who has no privileges: the first passphrase, a
//! forgotten passphrase, and an overwritten recovery key.

use std::fs::{File, Permissions};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use holdfast_core::domain::VolumeId;
use holdfast_core::fs::private::replace_private;
use serde_json::Value;

use crate::commands::Machine;
use crate::fixture::{PASSPHRASE, assert_success, cryptsetup, dump, opens, path_str};
use crate::require;

const AGENT: &str = env!("CARGO_BIN_EXE_holdfast-agent");
const USER: u32 = 4711;
/// The user id of a system account (`daemon`).
const SERVICE: u32 = 1;

/// A machine with one volume, whose agent is running.
struct Laptop {
    machine: Machine,
    _service: tokio::process::Child,
}

impl Laptop {
    async fn start() -> Self {
        require::root();
        let machine = Machine::start(&["volume"]).await;
        for dir in ["", "machine"] {
            let dir = machine.world.rig.path(dir);
            std::fs::set_permissions(dir, Permissions::from_mode(0o711)).unwrap();
        }
        let mut service = tokio::process::Command::new(AGENT);
        service.arg("run").arg("--config").arg(&machine.config).args(["--report-jitter-s", "0"]);
        let service = service.kill_on_drop(true).spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !machine.world.rig.path("machine/state/status.json").exists() {
            assert!(Instant::now() < deadline, "the agent has not completed a round");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Self { machine, _service: service }
    }

    /// Runs a command under a user id with one answer per line, asserts its exit code, and returns
    /// all that it printed.
    #[track_caller]
    fn run_as(&self, uid: u32, command: &str, answers: &[&[u8]], code: i32) -> String {
        // The user may have no access to the directory of the program.
        let program = File::open(AGENT).unwrap();
        let mut user = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
        user.args(command.split(' ')).args(["--socket", &self.machine.path("machine/agent.sock")]);
        user.uid(uid).gid(uid).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = user.current_dir("/").spawn().unwrap();
        // The command may exit without reading its input.
        drop(child.stdin.take().unwrap().write_all(&answers.join(&b'\n')));
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap().replace('\n', " ")
    }

    /// Sends a report, asserts the exit code, and returns the volume's status.
    fn report(&self, code: i32) -> Value {
        self.machine.volume(&self.machine.run(&["report"], b"", code), "volume")
    }

    async fn disclosed(&self) -> Vec<u8> {
        let id: VolumeId = self.report(0)["volume_id"].as_str().unwrap().parse().unwrap();
        self.machine.world.disclosed(id).await.expose_secret().as_bytes().to_vec()
    }
}

#[tokio::test]
async fn user_gives_the_first_passphrase_and_later_replaces_a_forgotten_one() {
    let laptop = Laptop::start().await;
    let volume = laptop.machine.world.rig.path("volume");
    laptop.machine.run(&["status", "--check"], b"", 7);
    laptop.run_as(SERVICE, "prompt", &[PASSPHRASE], 3);
    assert!(laptop.run_as(USER, "prompt", &[b""], 7).contains("Postponed"));
    laptop.run_as(USER, "prompt", &[b"wrong"], 5);
    laptop.run_as(USER, "prompt", &[PASSPHRASE], 0);
    let key = laptop.disclosed().await;
    laptop.machine.run(&["status", "--check"], b"", 0);

    let waiting = laptop.report(0);
    assert!(waiting["summary"].to_string().contains("until a new passphrase is set"), "{waiting}");
    assert!(laptop.run_as(USER, "prompt --hint", &[], 0).contains("holdfast-agent prompt"));
    let (new, before) = (&b"a new passphrase"[..], dump(&volume));
    laptop.run_as(USER, "set-passphrase", &[PASSPHRASE, new, new, b"y"], 5);
    laptop.run_as(USER, "set-passphrase", &[&key, new, b"a typing error", b"y"], 2);
    laptop.run_as(USER, "set-passphrase", &[&key, &key, &key, b"y"], 2);
    assert_eq!(dump(&volume), before);
    laptop.run_as(USER, "set-passphrase", &[&key.to_ascii_uppercase(), new, new, b"y"], 0);
    assert_eq!(laptop.report(0)["version"], 2);
    assert_eq!([new, PASSPHRASE, &key].map(|it| opens(&volume, None, it)), [true, false, false]);
    assert_eq!(dump(&volume)["keyslots"]["1"]["kdf"]["type"], "pbkdf2", "as the old one had");
    assert!(laptop.run_as(USER, "prompt", &[], 0).contains("needs nothing"));

    // These are the third to fifth wrong attempts.
    for _ in 0..3 {
        laptop.run_as(USER + 1, "set-passphrase", &[&key], 5);
    }
    assert!(laptop.run_as(USER, "set-passphrase", &[&key], 3).contains("too many wrong attempts"));
    laptop.run_as(0, "set-passphrase", &[&key], 5);
}

#[tokio::test]
async fn overwritten_recovery_key_is_replaced_and_the_passphrase_in_its_slot_stays() {
    let mut laptop = Laptop::start().await;
    let rig = &laptop.machine.world.rig;
    let (volume, new_file) = (rig.path("volume"), rig.path("new"));
    replace_private(&rig.path("machine/state/install.key"), PASSPHRASE).unwrap();
    let key = laptop.disclosed().await;
    assert!(!rig.path("machine/state/install.key").exists());
    replace_private(&new_file, b"a new passphrase").unwrap();
    let change = ["luksChangeKey", "-q", "--key-file", "-", "--pbkdf", "pbkdf2"];
    let more = ["--pbkdf-force-iterations", "1000", path_str(&volume), path_str(&new_file)];
    assert_success(&cryptsetup(&[&change[..], &more].concat(), &key));
    assert_eq!(laptop.report(7)["version"], 2);

    // Nobody is asked during an outage, even if the agent has not noticed it yet.
    for node in [1, 2, 3] {
        laptop.machine.world.cluster.kill_node(node).await.unwrap();
    }
    assert!(laptop.run_as(USER, "prompt", &[], 0).contains("needs nothing"));
    for node in [1, 2, 3] {
        laptop.machine.world.cluster.start_node(node).await.unwrap();
    }
    laptop.report(7);
    laptop.run_as(USER, "prompt", &[PASSPHRASE], 5);
    laptop.run_as(USER, "prompt", &[b"a new passphrase"], 0);
    assert_eq!(laptop.report(0)["status"], "protected");
    assert!(opens(&volume, Some(31), b"a new passphrase") && !opens(&volume, None, &key));
    assert!(!dump(&volume)["tokens"].to_string().contains(r#"["31"]"#));
}
