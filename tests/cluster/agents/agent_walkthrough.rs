//! Runs docs/operate/agent-walkthrough.md as a reader would, pasting one command block after
//! another.

use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::exit;
use crate::installation::local::{description, signal, start, wait_for_output};
use crate::support::machine::require_encryption;
use crate::support::require;

const PAGE: &str = include_str!("../../../docs/operate/agent-walkthrough.md");
/// The cluster directory in the walkthrough. It is the only thing that the test substitutes.
const DIR: &str = "/tmp/holdfast";

/// Returns the command blocks in a section of the page.
fn commands(section: &str) -> Vec<String> {
    let heading = format!("\n## {section}\n");
    let (_, after) = PAGE.split_once(&heading).unwrap();
    let section = after.split("\n## ").next().unwrap();
    let blocks = section.split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

/// Guard that kills the processes started by the walkthrough and detaches its loop device, in case
/// the walkthrough failed before doing so.
struct CleanUp<'a> {
    shell: Pid,
    dir: &'a Path,
}

impl Drop for CleanUp<'_> {
    fn drop(&mut self) {
        // The process group is already empty if the walkthrough succeeded.
        kill_process_group(self.shell, Signal::KILL).ok();
        let image = self.dir.join("laptop/disk.img");
        let mut list = Command::new("losetup");
        list.args(["--noheadings", "--output", "NAME", "--associated"]).arg(&image);
        let listed = list.output().map(|listed| listed.stdout).unwrap_or_default();
        for device in String::from_utf8_lossy(&listed).split_whitespace() {
            drop(Command::new("losetup").args(["--detach", device]).status());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_disk_encryption_walkthrough_succeeds() {
    require_encryption();
    require::tool("losetup");
    let blocks = commands("Run the steps by hand");
    let (first_terminal, second_terminal) = blocks.split_first().unwrap();
    assert!(first_terminal.contains(&format!("holdfast dev --dir {DIR}")), "{first_terminal}");
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_str().unwrap();
    let dev = start(&["dev", "--devices=0", "--dir", dir]);
    description(temporary.path(), &dev).await;

    // If a command fails, the agent must exit too: it inherits the shell's standard output, which
    // the test reads to its end.
    let trap = "trap 'kill \"$agent\" 2>/dev/null || :' EXIT\n";
    let pasted = trap.to_owned() + &second_terminal.concat().replace(DIR, dir);
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-e", "-c", &pasted]).process_group(0).kill_on_drop(true);
    shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let shell = shell.spawn().unwrap();
    let id = Pid::from_raw(i32::try_from(shell.id().unwrap()).unwrap()).unwrap();
    let clean_up = CleanUp { shell: id, dir: temporary.path() };
    let (code, out, err) = wait_for_output(shell).await;
    assert_eq!(code, Some(exit::OK), "{pasted}\n{out}\n{err}");
    for expected in [
        "what was read out opens the disk",
        "the old key no longer opens the disk",
        "the new key opens the disk",
    ] {
        assert!(out.lines().any(|line| line == expected), "{expected}\n{out}\n{err}");
    }
    drop(clean_up);
    signal(&dev, Signal::TERM);
    let (code, _, err) = wait_for_output(dev).await;
    assert_eq!(code, Some(exit::OK), "{err}");
}
