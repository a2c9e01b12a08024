//! The commands of `holdfast-agent` on a machine where no service runs: each does the work itself, for several volumes.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_core::fs::private::{create_private_dir, replace_private};
use serde_json::Value;

use crate::rig::{PASSPHRASE, add_key, cryptsetup, damage, dump, ok, opens};
use crate::story::World;

/// An enrolled device with its own state.
struct Machine {
    world: World,
    config: PathBuf,
}

impl Machine {
    /// `None`, and the test is skipped, where no volume can be protected.
    async fn start(volumes: &[&str]) -> Option<Self> {
        let world = World::start().await?;
        let dir = world.rig.path("machine");
        let state = dir.join("state");
        create_private_dir(&dir).unwrap();
        create_private_dir(&state).unwrap();
        let read = |path: &Path| std::fs::read(path).unwrap();
        let identity = [read(&world.agent.private_key), read(&world.agent.certificate)].concat();
        replace_private(&state.join("identity.pem"), &identity).unwrap();
        let endpoints = world.cluster.endpoints();
        let volumes: Vec<_> = volumes.iter().map(|name| world.rig.luks2(name)).collect();
        let text = format!(
            "servers = {:?}\nnode_ca = {:?}\nstate_dir = {state:?}\nsocket = {:?}\ndevice_id = \"{}\"\nvolumes = {volumes:?}\n[keys]\nseal_with = \"host\"\n",
            endpoints.split(',').collect::<Vec<_>>(),
            world.cluster.client_ca(),
            dir.join("agent.sock"),
            world.cluster.device(),
        );
        let config = dir.join("agent.toml");
        replace_private(&config, text.as_bytes()).unwrap();
        Some(Self { world, config })
    }

    /// What a command prints, once it has ended with this code.
    fn run(&self, args: &[&str], input: &[u8], code: i32) -> Value {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-agent"));
        command.arg("--config").arg(&self.config).args(["-o", "json"]).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // It may end without wanting it.
        drop(child.stdin.take().unwrap().write_all(input));
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    fn path(&self, name: &str) -> String {
        self.world.rig.path(name).to_str().unwrap().to_owned()
    }

    /// Of what a command has printed, that of one volume.
    fn volume(&self, told: &Value, name: &str) -> Value {
        let path = self.path(name);
        let volumes = told["volumes"].as_array().unwrap();
        volumes.iter().find(|volume| volume["path"] == path.as_str()).unwrap().clone()
    }
}

#[tokio::test]
async fn a_volume_that_can_not_be_protected_holds_up_none_before_or_after_it() {
    let Some(machine) = Machine::start(&["first", "full", "last"]).await else { return };
    for slot in 1..32 {
        add_key(&machine.world.rig.path("full"), slot, b"full", 1000, "sha256");
    }
    let before = dump(&machine.world.rig.path("full"));
    // By a key file (with a line end that the slot has not), and by standard input as one.
    let key_file = machine.path("key-file");
    replace_private(Path::new(&key_file), &[PASSPHRASE, b"\r\n"].concat()).unwrap();
    machine.run(&["protect", &machine.path("first"), "--key-file", &key_file], b"", 0);
    let told = machine.run(&["protect", &machine.path("full"), "--key-file", "-"], PASSPHRASE, 7);
    let says = machine.volume(&told, "full")["says"].to_string();
    assert!(says.contains("no key slot of") && says.contains("is free"), "{says}");
    machine.run(&["protect", &machine.path("last"), "--key-file", &key_file], b"", 0);
    let wrong = machine.path("wrong");
    replace_private(Path::new(&wrong), b"wrong").unwrap();
    machine.run(&["protect", &machine.path("full"), "--key-file", &wrong], b"", 7);
    machine.run(&["protect", &machine.path("full"), "--key-file", "/nowhere"], b"", 2);
    assert_eq!(dump(&machine.world.rig.path("full")), before);

    // Each is proven, and the one whose slot was damaged gets another key.
    let told = machine.run(&["status"], b"", 0);
    let (first, last) = (machine.volume(&told, "first"), machine.volume(&told, "last"));
    let path = machine.world.rig.path("first");
    let slots = dump(&path)["keyslots"].clone();
    let at = slots["31"]["area"]["offset"].as_str().unwrap().parse().unwrap();
    damage(&path, at, b"a bad sector");
    let told = machine.run(&["prove"], b"", 7);
    assert_eq!(machine.volume(&told, "full")["standing"], "blocked", "{told}");
    let (first_now, last_now) = (machine.volume(&told, "first"), machine.volume(&told, "last"));
    assert_eq!((&first_now["standing"], &first_now["version"]), (&"protected".into(), &2.into()));
    assert_ne!(first_now["key_id"], first["key_id"]);
    assert_eq!(last_now["key_id"], last["key_id"]);
    let proven_at = |volume: &Value| volume["proven_at_ms"].as_u64().unwrap();
    assert!(proven_at(&last_now) > proven_at(&last), "{last_now}");
}

#[tokio::test]
async fn a_disclosed_key_whose_slot_was_changed_is_named_until_it_is_given_and_gone() {
    let Some(machine) = Machine::start(&["volume"]).await else { return };
    let (path, volume) = (machine.world.rig.path("volume"), machine.path("volume"));
    let told = machine.run(&["protect", &volume, "--key-file", "-"], PASSPHRASE, 0);
    let before = machine.volume(&told, "volume");
    let id = before["volume_id"].as_str().unwrap().parse().unwrap();
    let disclosed = machine.world.disclosed(id).await;
    let disclosed = disclosed.expose_secret().as_bytes();
    let convert = ["luksConvertKey", "-q", "--key-file", "-", "--pbkdf", "pbkdf2"];
    let derive = ["--pbkdf-force-iterations", "1000", &volume];
    ok(&cryptsetup(&[&convert[..], &derive].concat(), disclosed));

    // The agent has a key of its own, and replaces this one.
    machine.run(&["report"], b"", 7);
    let told = machine.run(&["status"], b"", 0);
    let now = machine.volume(&told, "volume");
    assert_eq!(now["standing"], "waiting-for-person", "`status --check` ends with 7: {now}");
    let (says, key) = (now["says"].as_str().unwrap(), &before["key_id"].as_str().unwrap()[..8]);
    assert!(says.contains("is protected: version 2"), "{says}");
    assert!(says.contains(&format!("earlier key {key} (version 1) may still open it")), "{says}");
    assert!(opens(&path, None, disclosed));
    machine.run(&["protect", &volume, "--key-file", "-"], disclosed, 0);
    assert!(!opens(&path, None, disclosed));
    assert!(opens(&path, None, PASSPHRASE));
}

#[tokio::test]
async fn what_waits_for_a_majority_is_shown_until_it_is_delivered() {
    let Some(mut machine) = Machine::start(&["volume"]).await else { return };
    let volume = machine.path("volume");
    machine.run(&["spool"], b"", 4);
    machine.run(&["protect", &volume, "--key-file", "-"], PASSPHRASE, 0);
    let shown = machine.run(&["spool"], b"", 0);
    assert_eq!((&shown["keys"], &shown["report"]), (&serde_json::json!([]), &false.into()));
    for node in [1, 2] {
        machine.world.cluster.kill_node(node).await.unwrap();
    }
    machine.run(&["rotate", &volume], b"", 7);
    let shown = machine.run(&["spool"], b"", 0);
    let key = &shown["keys"][0];
    assert_eq!((&key["version"], &key["refused"]), (&2.into(), &false.into()), "{shown}");
    assert_eq!(shown["report"], true, "{shown}");
    for node in [1, 2] {
        machine.world.cluster.start_node(node).await.unwrap();
    }
    machine.run(&["report"], b"", 0);
    let shown = machine.run(&["spool"], b"", 0);
    assert_eq!((&shown["keys"], &shown["report"]), (&serde_json::json!([]), &false.into()));
}
