//! Runs `auto_unseal_command`, an external program that prints the root key.
//!
//! Each run is a new process, so a client library that hangs, crashes or keeps a broken session
//! cannot affect the server. Errors never contain the program's arguments or its standard output.

use std::io;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::crypto::{RootKey, RootKeyFault};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use zeroize::Zeroizing;

/// Maximum duration of one run.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for starting the program, which may be on a file system that hangs.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the output is still read after the program has exited. A process that the program
/// has left behind may keep the pipes open indefinitely.
const OUTPUT_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of runs that exist at a time, including killed ones that the kernel cannot end.
const MAX_RUNS: usize = 4;
/// Maximum size of the standard output and of the standard error that is read, in bytes.
const MAX_OUTPUT_BYTES: usize = 16 * 1024;
/// Maximum number of characters of the standard error that are quoted in an error.
const MAX_QUOTED_CHARS: usize = 600;
/// Minimum length of a run of base64 or hexadecimal characters that is redacted. The shortest such
/// encoding of a root key has 43 characters.
const MIN_REDACTED_CHARS: usize = 40;

/// A program, with its arguments, that prints the content of a root key file.
#[derive(Clone)]
pub struct UnsealCommand {
    program: String,
    args: Vec<String>,
    timeout: Duration,
    /// Each run occupies a thread until its process has exited.
    runs: Bulkhead,
}

/// The reason why `auto_unseal_command` did not provide a root key.
#[derive(Debug, thiserror::Error)]
#[error("auto_unseal_command ({program}) {fault}")]
pub struct UnsealCommandError {
    program: String,
    fault: Fault,
}

#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("can't be run: {0}")]
    Io(#[from] io::Error),
    #[error("did not finish within {} seconds, and was killed", .0.as_secs())]
    Timeout(Duration),
    #[error("failed with {status}: {stderr}")]
    Failed { status: ExitStatus, stderr: String },
    #[error("printed no root key: its output {0}")]
    Output(RootKeyFault),
}

impl UnsealCommand {
    /// Creates a command from a program and its arguments. Returns `None` if `words` is empty.
    pub fn new(words: &[String]) -> Option<Self> {
        let (program, args) = words.split_first()?;
        let runs = Bulkhead::new("unseal-command", MAX_RUNS);
        Some(Self { program: program.clone(), args: args.to_vec(), timeout: RUN_TIMEOUT, runs })
    }

    /// Runs the command once, and returns the root key that it has printed. The command's process
    /// group is killed when the command exits, the timeout expires or the future is dropped.
    ///
    /// # Errors
    /// Fails if the command cannot be started, fails, takes more than 30 seconds, or prints
    /// anything else than a root key.
    pub async fn run(&self) -> Result<RootKey, UnsealCommandError> {
        tokio::time::timeout(self.timeout, self.run_to_end())
            .await
            .unwrap_or(Err(Fault::Timeout(self.timeout)))
            .map_err(|fault| UnsealCommandError { program: self.program.clone(), fault })
    }

    async fn start(&self) -> io::Result<ProcessGroup> {
        let mut command = Command::new(&self.program);
        command.args(&self.args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let program = self.program.clone();
        let runtime = Handle::current();
        self.runs.run(START_TIMEOUT, move || spawn_group(command, &program, &runtime)).await
    }

    /// Waits until a child has exited, without reaping it, so that its group can still be killed.
    async fn wait_for_exit(&self, child: Option<Pid>) -> io::Result<()> {
        let Some(child) = child else { return Ok(()) };
        self.runs
            .run(Duration::MAX, move || {
                let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
                retry_on_intr(|| waitid(WaitId::Pid(child), options))?;
                Ok(())
            })
            .await
    }

    async fn run_to_end(&self) -> Result<RootKey, Fault> {
        let mut group = self.start().await?;
        let mut stdout = Output::new();
        let mut stderr = Output::new();

        {
            let stdout_read = stdout.read(group.0.stdout.take());
            let stderr_read = stderr.read(group.0.stderr.take());
            let mut reading = pin!(async {
                tokio::try_join!(stdout_read, stderr_read)?;
                Ok::<(), io::Error>(())
            });
            let mut exit = pin!(self.wait_for_exit(group.leader()));
            tokio::select! {
                // Wait for the exit even if reading has failed. A read error takes precedence over
                // an error from waiting.
                read_result = &mut reading => read_result.and(exit.await)?,
                exit_result = &mut exit => {
                    exit_result?;
                    tokio::time::timeout(OUTPUT_GRACE_PERIOD, reading).await.unwrap_or(Ok(()))?;
                }
            }
        }

        group.kill();
        let status = group.0.wait().await?;
        let stdout = stdout.complete();
        let stderr = stderr.complete();

        if !status.success() {
            // Quote the error output only if it is complete. A truncated output might end in the
            // middle of a secret, and the remaining part could be too short to be redacted.
            let stderr = match stderr {
                Some(stderr) => redact_and_quote(stderr),
                None => format!("its error output exceeds {MAX_OUTPUT_BYTES} bytes"),
            };
            return Err(Fault::Failed { status, stderr });
        }

        let text = stdout.and_then(|stdout| str::from_utf8(stdout).ok()).unwrap_or_default();
        RootKey::parse(text).map_err(Fault::Output)
    }
}

/// Starts `command`, whose program is `program`, as the leader of a new process group.
fn spawn_group(mut command: Command, program: &str, runtime: &Handle) -> io::Result<ProcessGroup> {
    // Open the program first, so that a file system that hangs blocks this thread instead of the
    // child. A child that hangs in `exec` would keep the server's ports and locks, even after the
    // server has exited. An error is ignored here, because `exec` reports it.
    drop(std::fs::File::open(program));
    let _runtime = runtime.enter();
    command.process_group(0).spawn().map(ProcessGroup)
}

/// A child that leads a process group. The group is killed on drop, unless the child has been
/// reaped, after which its id may belong to another process.
struct ProcessGroup(Child);

impl ProcessGroup {
    fn leader(&self) -> Option<Pid> {
        self.0.id().and_then(|id| Pid::from_raw(id.cast_signed()))
    }

    fn kill(&self) {
        let Some(leader) = self.leader() else { return };
        if let Err(error) = kill_process_group(leader, Signal::KILL) {
            tracing::debug!(%error, "the processes of auto_unseal_command were not killed");
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The beginning of a program's standard output or standard error.
struct Output(Zeroizing<Vec<u8>>);

impl Output {
    fn new() -> Self {
        // The buffer never grows, because a reallocation would leave a copy of the key in memory.
        Self(Zeroizing::new(Vec::with_capacity(2 * MAX_OUTPUT_BYTES)))
    }

    /// Reads a pipe to its end. If the future is dropped, the bytes that were read are kept.
    async fn read(&mut self, pipe: Option<impl AsyncRead + Unpin>) -> io::Result<()> {
        let mut pipe = pipe.ok_or_else(|| io::Error::other("the pipe is missing"))?;

        // Keep one byte more than the limit, so that `complete` can detect a longer output.
        let mut start = (&mut pipe).take(MAX_OUTPUT_BYTES as u64 + 1);
        while start.read_buf(&mut *self.0).await? > 0 {}
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
        Ok(())
    }

    /// Returns the output, or `None` if it exceeds [`MAX_OUTPUT_BYTES`].
    fn complete(&self) -> Option<&[u8]> {
        (self.0.len() <= MAX_OUTPUT_BYTES).then_some(self.0.as_slice())
    }
}

/// Returns the end of a program's error output on one line, without anything that looks like a key
/// or a ciphertext. A shell script that is traced with `set -x` prints both.
fn redact_and_quote(stderr: &[u8]) -> String {
    let is_encoded = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
    let mut redacted = Vec::new();
    for run in stderr.chunk_by(|left, right| is_encoded(left) && is_encoded(right)) {
        redacted.extend(if run.len() < MIN_REDACTED_CHARS { run } else { b"[redacted]" });
    }

    let text = String::from_utf8_lossy(&redacted);
    let line = text
        .split(|c: char| c.is_whitespace() || c.is_control())
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    if line.is_empty() {
        return "it printed no reason".to_owned();
    }

    line.chars().skip(line.chars().count().saturating_sub(MAX_QUOTED_CHARS)).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_core::crypto::ROOT_KEY_PREFIX;
    use holdfast_core::testing::time::{WAIT_TIMEOUT, with_manual_clock};

    use super::*;

    const DIGITS: &str = "4242424242424242424242424242424242424242424242424242424242424242";

    fn shell(script: &str) -> UnsealCommand {
        UnsealCommand::new(&["/bin/sh", "-c", script].map(str::to_owned)).unwrap()
    }

    #[tokio::test]
    async fn key_is_read_with_or_without_a_line_end_and_despite_warnings() {
        for print in ["echo", "printf", "head -c 99999 /dev/zero >&2; echo"] {
            let root = shell(&format!("{print} {ROOT_KEY_PREFIX}{DIGITS}")).run().await.unwrap();
            assert_eq!(root.expose_file_text().trim_end(), format!("{ROOT_KEY_PREFIX}{DIGITS}"));
        }
    }

    #[tokio::test]
    async fn errors_name_the_cause_and_never_contain_the_key() {
        let key = format!("{ROOT_KEY_PREFIX}{DIGITS}");
        for (script, cause) in [
            (format!("echo {key}; exit 3"), "exit status: 3: it printed no reason"),
            (format!("set -x; echo {key}; false"), "echo holdfast-root-key-v1:[redacted] + false"),
            (format!("echo {key} | base64 >&2; false"), "1: [redacted] [redacted]"),
            (format!("echo {key} {key}"), "printed no root key"),
            (format!("echo {key}; yes '' | head -n 16384"), "printed no root key"),
            (format!("yes {key} | head -c 16385 >&2; false"), "exceeds 16384 bytes"),
            ("seq 1000 >&2; printf 'a\\033b' >&2; false".to_owned(), "999 1000 a b"),
        ] {
            let error = shell(&script).run().await.unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("4242"), "{script}: {error}");
            assert!(error.len() < MAX_QUOTED_CHARS + 100, "{error}");
        }

        let missing = UnsealCommand::new(&["/nowhere".to_owned()]).unwrap().run().await;
        assert!(missing.unwrap_err().to_string().contains("(/nowhere) can't be run"));
    }

    #[tokio::test]
    async fn timeout_kills_the_command_and_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let mut command = shell(&format!("sleep 600 & echo $! > {}; wait", file.display()));
        command.timeout = Duration::from_secs(2);
        let expire = async {
            while !std::fs::read(&file).is_ok_and(|pid| pid.ends_with(b"\n")) {
                tokio::task::yield_now().await;
            }
            tokio::time::advance(Duration::from_secs(3)).await;
        };

        let (result, ()) = with_manual_clock(futures::future::join(command.run(), expire)).await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("did not finish within 2 seconds"), "{error}");
        wait_until_killed(&file).await;
    }

    #[tokio::test]
    async fn a_left_over_process_that_holds_the_pipes_delays_no_result_and_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let leave = format!("sleep 600 & echo $! > {}", file.display());
        shell(&format!("{leave}; echo {ROOT_KEY_PREFIX}{DIGITS}")).run().await.unwrap();
        wait_until_killed(&file).await;

        let error = shell(&format!("{leave}; echo no token >&2; false")).run().await.unwrap_err();
        assert!(error.to_string().ends_with("no token"), "{error}");
        wait_until_killed(&file).await;
    }

    #[tokio::test]
    async fn a_command_that_trickles_or_closes_its_pipes_times_out() {
        for script in ["while :; do printf x; sleep 0.1; done", "exec sleep 600 >&- 2>&-"] {
            let command = UnsealCommand { timeout: Duration::from_secs(1), ..shell(script) };
            let error = command.run().await.unwrap_err().to_string();
            assert!(error.contains("did not finish"), "{error}");
        }
    }

    /// Waits until the process whose id is in `file` has ended.
    async fn wait_until_killed(file: &std::path::Path) {
        let stat = format!("/proc/{}/stat", std::fs::read_to_string(file).unwrap().trim());
        let killed = async {
            while std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, killed).await.unwrap();
    }
}
