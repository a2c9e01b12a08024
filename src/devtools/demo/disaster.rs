//! The disaster recovery demo: restores a cluster from one surviving disk and from a backup, and
//! measures the time until keys are available again.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use holdfast_client::console::CliError;
use holdfast_core::domain::OperatorName;
use tokio::process::Command;

use super::story::Narrator;
use super::{DemoState, escrow, set_up};

/// Node ids of the servers that replace the lost ones.
const REPLACEMENT_NODES: [u64; 2] = [4, 5];

pub(super) async fn run_disaster(story: &mut Narrator, dir: PathBuf) -> Result<(), CliError> {
    story.line(
        "The cluster survives one failed server. This shows what happens when two are lost \
         permanently, and then all three.",
    )?;

    let mut stage = set_up(story, dir.clone()).await?;
    escrow(story, &mut stage).await?;
    let backup = dir.join("night.backup");
    let one_disk = dir.join("one-disk.backup");

    story.begin("An administrator takes a backup, and checks it without any server")?;
    run_holdfast(story, &stage, &["backup", "create", "--to", path_str(&backup)]).await?;
    let root_key = stage.cluster.dir().join("root.key");
    let verify = ["backup", "verify", path_str(&backup), "--key-file", path_str(&root_key)];
    run_holdfast(story, &stage, &verify).await?;
    story.pass()?;

    story.begin("Two servers are lost with their disks. The third has no quorum")?;
    let loss_time = Instant::now();
    for node in [1, 2] {
        destroy_node(&mut stage, node).await?;
    }
    stage.cluster.kill_node(3).await?;

    let disk = stage.cluster.node(3)?.data_dir();
    let recover = [
        "backup",
        "from-data-dir",
        path_str(&disk),
        "--to",
        path_str(&one_disk),
        "--key-file",
        path_str(&root_key),
    ];
    run_holdfast(story, &stage, &recover).await?;
    story.pass()?;

    story.begin("A new server is restored from the surviving disk")?;
    restore(story, &mut stage, REPLACEMENT_NODES[0], path_str(&one_disk)).await?;
    story.note(format!(
        "all keys are back {:.1} s after the loss",
        loss_time.elapsed().as_secs_f64()
    ))?;
    story.pass()?;

    story.begin("Now all servers are lost. Only the nightly backup is left")?;
    destroy_node(&mut stage, 3).await?;
    destroy_node(&mut stage, REPLACEMENT_NODES[0]).await?;
    restore(story, &mut stage, REPLACEMENT_NODES[1], path_str(&backup)).await?;
    stage.cluster.stop_node(REPLACEMENT_NODES[1]).await?;
    story.pass()
}

async fn destroy_node(stage: &mut DemoState, node: u64) -> Result<(), CliError> {
    stage.cluster.kill_node(node).await?;
    let data = stage.cluster.node(node)?.data_dir();
    std::fs::remove_dir_all(&data)
        .map_err(|error| CliError::failed(format!("deleting {}: {error}", data.display())))
}

/// Restores a backup on a new server, starts the server, and discloses all keys.
async fn restore(
    story: &Narrator,
    stage: &mut DemoState,
    node: u64,
    backup: &str,
) -> Result<(), CliError> {
    let config = stage.cluster.add_node(node)?.config_path().to_owned();
    let restore = ["backup", "restore", "--keep-node-id", "--config", path_str(&config), backup];
    run_holdfast(story, stage, &restore).await?;
    stage.cluster.start_node(node).await?;

    let address = stage.cluster.node(node)?.ports().client_address();
    let confirm =
        ["cluster", "confirm-restore", "--config", path_str(&config), "--yes", "--addr", &address];
    run_holdfast(story, stage, &confirm).await?;
    run_holdfast(story, stage, &["root-key", "unseal", "--auto", "--addr", &address]).await?;

    let help_desk = stage.cluster.operator(&"helen".parse::<OperatorName>()?)?;
    let help_desk = stage.cluster.client_of_node(node, &help_desk)?;
    for key in &stage.keys {
        let prefix = key.escrow.protector.prefix();
        let disclosure = help_desk.disclose(&key.request()?).await?;
        if !key.matches(&disclosure) {
            return Err(CliError::failed(format!("key {prefix}... differs from the escrowed key")));
        }
        story.note(format!("{prefix} -> {} (same as escrowed)", key.display_text()))?;
    }

    Ok(())
}

/// Runs a `holdfast` command as the demo's administrator, and prints the command line and its
/// output.
async fn run_holdfast(story: &Narrator, stage: &DemoState, args: &[&str]) -> Result<(), CliError> {
    story.note(format!("$ holdfast {}", args.join(" ")))?;

    let administrator = stage.cluster.operator(&"admin".parse::<OperatorName>()?)?;
    let mut command = Command::new(stage.cluster.program());
    command
        .args(args)
        .env("HOLDFAST_ADDR", stage.cluster.endpoints())
        .env("HOLDFAST_CACERT", stage.cluster.client_ca())
        .env("HOLDFAST_CERT", administrator.certificate)
        .env("HOLDFAST_KEY", administrator.private_key)
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let output = command.output().await.map_err(|error| CliError::failed(error.to_string()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(CliError::failed(format!("holdfast {}: {}", args.join(" "), stderr.trim())));
    }

    for line in String::from_utf8_lossy(&output.stdout).lines() {
        story.note(format!("  {line}"))?;
    }
    Ok(())
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap_or_default()
}
