//! Servers that hold still while their disk is copied, and go on from such a copy. docs/backup.md.

use std::path::{Path, PathBuf};

use holdfast_devtools::local_cluster::wait_for;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use crate::backup::{escrow, names, opens, text};
use crate::data_dir::copy_dir;
use crate::harness::{Harness, LIMIT, Ran, binary, temporary_dir, write_file};

/// Asks the backup writer of a node for something.
pub(crate) async fn writer(harness: &Harness, node: u64, args: &[&str]) -> Ran {
    let config = harness.cluster.node(node).unwrap().config_path().to_owned();
    let args = [&["backup-writer"], args, &["--config", text(&config), "-o", "json"]].concat();
    harness.run(&harness.administrator, &args).await
}

/// All that belongs into a copy, and when it was last changed.
fn still(data: &Path) -> Vec<(PathBuf, std::time::SystemTime)> {
    let mut found = Vec::new();
    let mut dirs = vec![data.to_owned()];
    while let Some(dir) = dirs.pop() {
        for name in names(&dir) {
            let path = dir.join(name);
            let metadata = path.metadata().unwrap();
            found.push((path.clone(), metadata.modified().unwrap()));
            if metadata.is_dir() {
                dirs.push(path);
            }
        }
    }
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_holds_still_for_a_copy_and_goes_on_from_that_copy_later() {
    let mut harness = Harness::start().await;
    escrow(&harness).await;
    let node = harness.cluster.leader().await.unwrap();
    let (next, last) = (node % 3 + 1, (node + 1) % 3 + 1);
    assert_eq!(writer(&harness, node, &["thaw"]).await.ends_with(0).json()["frozen"], false);
    writer(&harness, node, &["freeze", "--for", "11m"]).await.ends_with(2);
    let frozen = writer(&harness, node, &["freeze", "--for", "5m"]).await.ends_with(0).json();
    assert_eq!(frozen["frozen"], true);

    // The others go on, and can't be frozen as well.
    let data = harness.cluster.node(node).unwrap().data_dir();
    let before = still(&data);
    let second = escrow(&harness).await;
    let refused = writer(&harness, next, &["freeze"]).await.ends_with(1);
    assert!(refused.stderr().contains("the cluster would stop"), "{}", refused.stderr());
    let copy = temporary_dir();
    copy_dir(&data, &copy.path().join("data"));
    assert_eq!(still(&data), before);
    writer(&harness, node, &["thaw"]).await.ends_with(0);
    harness.cluster.wait_same_digest(LIMIT).await.unwrap();
    let third = escrow(&harness).await;
    harness.cluster.wait_same_digest(LIMIT).await.unwrap();

    // It lacks what this server has acknowledged since, and may not help to elect anybody without that.
    harness.cluster.stop_node(node).await.unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    copy_dir(&copy.path().join("data"), &data);
    std::fs::remove_dir_all(data.join("view")).unwrap();
    harness.cluster.stop_node(last).await.unwrap();
    harness.cluster.spawn_node(node).unwrap();
    harness.says(node, "no vote until a leader has brought it up to date").await;
    harness.cluster.start_node(last).await.unwrap();
    harness.says(node, "it votes again").await;
    harness.cluster.wait_same_digest(LIMIT).await.unwrap();
    assert!(!data.join("FROZEN").exists());
    opens(&harness, node, &second).await.unwrap();
    opens(&harness, node, &third).await.unwrap();

    // Where all of them are such copies, nothing newer is left.
    for node in 1..=3 {
        harness.cluster.stop_node(node).await.unwrap();
        write_file(&harness.cluster.node(node).unwrap().data_dir().join("FROZEN"), b"");
    }
    for node in 1..=3 {
        harness.cluster.spawn_node(node).unwrap();
    }
    harness.cluster.wait_healthy(LIMIT).await.unwrap();
    escrow(&harness).await;
}

/// A machine's host, as the guest agent sees it.
struct Hypervisor {
    _agent: tokio::process::Child,
    _dir: tempfile::TempDir,
    lines: tokio::io::Lines<tokio::io::BufReader<tokio::net::unix::OwnedReadHalf>>,
    commands: tokio::net::unix::OwnedWriteHalf,
}

impl Hypervisor {
    /// Starts the real guest agent with the hook that is installed, for a server with this configuration.
    async fn start(config: &Path) -> Self {
        let dir = temporary_dir();
        let hook = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/backup/holdfast-freeze");
        let socket = dir.path().join("agent");
        let programs = binary().parent().unwrap().display().to_string();
        let agent = Command::new("qemu-ga")
            .args(["--method", "unix-listen", "--path", text(&socket)])
            .args(["--statedir", text(dir.path()), "--pidfile", text(&dir.path().join("pid"))])
            .arg(format!("--fsfreeze-hook={}", hook.display()))
            .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
            .env("HOLDFAST_CONFIG", config)
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let stream = wait_for("the guest agent listens", LIMIT, || async {
            tokio::net::UnixStream::connect(&socket).await.map_err(|error| error.to_string())
        });
        let (answers, commands) = stream.await.unwrap().into_split();
        let lines = tokio::io::BufReader::new(answers).lines();
        Self { _agent: agent, _dir: dir, lines, commands }
    }

    async fn ask(&mut self, command: &serde_json::Value) -> String {
        self.commands.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        let answer = tokio::time::timeout(LIMIT, self.lines.next_line()).await.unwrap();
        answer.unwrap().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guest_agent_of_a_virtual_machine_holds_its_server_still_for_a_snapshot() {
    if !(crate::require::root() && crate::require::tool("qemu-ga")) {
        return;
    }
    let harness = Harness::start().await;
    let config = harness.cluster.node(2).unwrap().config_path();
    let mut host = Hypervisor::start(&config).await;
    // A directory that is no file system of its own: none of this machine's is frozen.
    let nothing = temporary_dir();
    let freeze = serde_json::json!({
        "execute": "guest-fsfreeze-freeze-list",
        "arguments": { "mountpoints": [text(nothing.path())] },
    });
    assert_eq!(host.ask(&freeze).await, r#"{"return": 0}"#);
    assert_eq!(writer(&harness, 2, &["status"]).await.ends_with(0).json()["frozen"], true);
    escrow(&harness).await;
    host.ask(&serde_json::json!({ "execute": "guest-fsfreeze-thaw" })).await;
    assert_eq!(writer(&harness, 2, &["status"]).await.ends_with(0).json()["frozen"], false);
    harness.cluster.wait_same_digest(LIMIT).await.unwrap();
}
