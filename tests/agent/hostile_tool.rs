//! Tests with a cryptsetup that is missing, is too old, hangs, floods its output or prints garbage.
//! Each case must give a clear error and leak no secret.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_agent::VolumeError;
use holdfast_agent::providers::luks2::{Luks2, Luks2Options};
use holdfast_agent::volume::{VolumeProvider as _, VolumeState};

use crate::fake::{FakeCryptsetup, METADATA, encrypting};
use crate::fixture::{PASSPHRASE, new_key, new_name, passphrase, secret};

/// Long enough for any call, and shorter than the deadline of a normal provider.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn is_running(pid: &str) -> bool {
    let status = std::fs::read_to_string(Path::new("/proc").join(pid.trim()).join("stat"));
    // A zombie process counts as terminated.
    status.is_ok_and(|status| !status.contains(") Z "))
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn missing_cryptsetup_error_names_its_package() {
    let fake = FakeCryptsetup::new(METADATA, "");
    let program = fake.path("none");
    let provider = Luks2::new(Luks2Options { program: program.clone(), ..fake.options() });
    let error = provider.discover().await.unwrap_err();
    assert!(matches!(error, VolumeError::ToolMissing { .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.contains(program.to_str().unwrap()) && text.contains("cryptsetup-bin"), "{text}");
}

#[tokio::test]
async fn old_cryptsetup_is_refused_until_it_is_upgraded() {
    let fake = FakeCryptsetup::new(METADATA, "");
    fake.put("version", b"cryptsetup 2.4.3\n");
    let provider = fake.provider();
    let error = provider.inspect(&fake.path("volume")).await.unwrap_err();
    let VolumeError::ToolTooOld { version, .. } = &error else { panic!("{error:?}") };
    assert_eq!(version, "2.4.3");
    assert!(!fake.read("calls").contains("luksDump"), "{}", fake.read("calls"));
    fake.put("version", b"cryptsetup 2.6.1 flags: FAKE\n");
    let volume = provider.inspect(&fake.path("volume")).await.unwrap();
    assert_eq!(volume.state, VolumeState::Locked);
    provider.inspect(&fake.path("volume")).await.unwrap();
    assert_eq!(fake.read("calls").matches("--version").count(), 2, "asked once when all is well");
}

#[tokio::test]
async fn unparsable_version_is_an_error() {
    for nonsense in [&b""[..], b"\xff\xfe\x00", b"cryptsetup", b"version 2.6.1", b"cryptsetup x.y"]
    {
        let fake = FakeCryptsetup::new(METADATA, "");
        fake.put("version", nonsense);
        let error = fake.provider().discover().await.unwrap_err();
        assert!(matches!(error, VolumeError::UnexpectedToolOutput { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn hung_cryptsetup_is_killed_with_its_children() {
    let fake = FakeCryptsetup::new(METADATA, "sleep 600 & echo $! > \"$here/child\"; wait");
    let provider = fake.short_timeout_provider();
    let error = provider
        .add_unlock(&fake.path("volume"), &passphrase(), &secret(b"new"))
        .await
        .unwrap_err();
    assert!(matches!(error, VolumeError::ToolTimedOut { .. }), "{error:?}");
    let child = fake.read("child");
    assert!(!child.is_empty());
    wait_until("what it started runs on", || !is_running(&child)).await;
}

#[tokio::test]
async fn slow_cryptsetup_is_waited_for_but_its_output_does_not_extend_the_timeout() {
    let fake = FakeCryptsetup::new(METADATA, "");
    fake.put("behaviour", b"sleep 1; cat \"$here/metadata\"");
    let volume = fake.short_timeout_provider().inspect(&fake.path("volume")).await.unwrap();
    assert_eq!(volume.state, VolumeState::Locked);
    fake.put("behaviour", b"while echo; do sleep 0.2; done");
    let error = fake.short_timeout_provider().inspect(&fake.path("volume")).await.unwrap_err();
    assert!(matches!(error, VolumeError::ToolTimedOut { .. }), "{error:?}");
}

#[tokio::test]
async fn processes_that_outlive_cryptsetup_and_hold_its_pipes_are_not_waited_for() {
    let fake = FakeCryptsetup::new(METADATA, "");
    // The second process leaves the process group, and ends when the directory is removed.
    let behaviour = "sleep 600 & echo $! > \"$here/child\"
        setsid sh -c 'while [ -e \"$0\" ]; do sleep 0.1; done' \"$here\" &
        cat \"$here/metadata\"; exit 0";
    fake.put("behaviour", behaviour.as_bytes());
    let volume = fake.short_timeout_provider().inspect(&fake.path("volume")).await.unwrap();
    assert_eq!(volume.state, VolumeState::Locked);
    let child = fake.read("child");
    wait_until("the left-over process is killed", || !is_running(&child)).await;
}

/// Script for an encryption that is slow to exit on SIGTERM, and records how it ended.
const SLOW_ENCRYPTION: &str = "[ $1 = repair ] && exit 0
    trap 'sleep 1; echo in order >\"$here/ended\"; exit 1' TERM
    echo $$ >\"$here/child\"
    until [ -e \"$here/enough\" ]; do echo '{\"device_bytes\":\"5\",\"device_size\":\"10\"}'; sleep 0.1; done
    echo in full >\"$here/ended\"";

#[tokio::test]
async fn cancelled_encryption_is_terminated_gracefully() {
    let behaviour = SLOW_ENCRYPTION;
    let fake = FakeCryptsetup::new(&encrypting(), behaviour);
    let provider = fake.provider();
    let path = fake.path("volume");
    {
        let secret = passphrase();
        let quiet = |_| {};
        let resume = provider.resume_encryption(&path, &secret, &quiet);
        tokio::pin!(resume);
        let started = wait_until("it was not started", || fake.read("child").ends_with('\n'));
        tokio::select! {
            outcome = &mut resume => panic!("{outcome:?}"),
            () = started => {}
        }
    }
    let child = fake.read("child");
    wait_until("it runs on", || !is_running(&child)).await;
    assert_eq!(fake.read("ended"), "in order\n");
}

#[test]
fn encryption_survives_a_killed_agent_and_the_next_agent_waits_for_it() {
    let fake = FakeCryptsetup::new(&encrypting(), SLOW_ENCRYPTION);
    // The agent runs in its own process, so that it can be killed without warning.
    let mut agent = std::process::Command::new(std::env::current_exe().unwrap());
    agent.args(["--ignored", "--exact", "hostile_tool::an_agent_that_is_killed"]);
    let mut agent = agent.env("FAKE_DIR", fake.path("")).spawn().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        wait_until("it was not started", || fake.read("child").ends_with('\n')).await;
        agent.kill().unwrap();
        assert_eq!(agent.wait().unwrap().signal(), Some(9), "it had ended by itself");
        let path = fake.path("volume");
        let provider = fake.provider();
        let seen = std::sync::Mutex::new(Vec::new());
        let progress = |progress| {
            seen.lock().unwrap().push(progress);
            fake.put("enough", b"");
        };
        // The fake claims success, but the header shows that the encryption is unfinished. After
        // the first process exits, the next agent tries again.
        let next = provider.resume_encryption(&path, &passphrase(), &progress).await;
        assert!(matches!(next, Err(VolumeError::UnexpectedToolOutput { .. })), "{next:?}");
        assert_eq!(fake.read("ended"), "in full\n");
        assert!(!seen.lock().unwrap().is_empty());
    });
    let calls = fake.read("calls");
    let order: Vec<&str> = calls.lines().filter_map(|line| line.split(' ').next()).collect();
    let order: Vec<&&str> =
        order.iter().filter(|verb| ["repair", "reencrypt"].contains(verb)).collect();
    assert_eq!(order, [&"repair", &"reencrypt", &"repair", &"reencrypt"], "one after the other");
}

#[tokio::test]
#[ignore = "for a process of its own; the test above starts it"]
async fn an_agent_that_is_killed() {
    let fake = FakeCryptsetup::existing(std::env::var_os("FAKE_DIR").unwrap().into());
    let path = fake.path("volume");
    fake.provider().resume_encryption(&path, &passphrase(), &|_| {}).await.unwrap();
}

#[tokio::test]
async fn stalled_encryption_is_terminated() {
    let behaviour = "[ $1 = repair ] && exit 0\n\
        trap 'echo interrupted >&2; echo asked > \"$here/asked\"; exit 1' TERM\n\
        echo '{\"device\":\"x\",\"device_bytes\":\"5\",\"device_size\":\"10\",\"speed\":\"1\"}'\n\
        echo nonsense\n\
        while :; do sleep 0.1; done";
    let fake = FakeCryptsetup::new(&encrypting(), behaviour);
    let seen = std::sync::Mutex::new(Vec::new());
    let progress = |progress| seen.lock().unwrap().push(progress);
    let error = fake
        .short_timeout_provider()
        .resume_encryption(&fake.path("volume"), &passphrase(), &progress)
        .await
        .unwrap_err();
    assert!(matches!(error, VolumeError::ToolTimedOut { .. }), "{error:?}");
    assert_eq!(fake.read("asked"), "asked\n");
    let seen = seen.into_inner().unwrap();
    assert_eq!(seen.len(), 1, "a line that is none is left out: {seen:?}");
    assert_eq!((seen[0].done, seen[0].total), (5, 10));
}

#[tokio::test]
async fn stalled_encryption_of_an_earlier_agent_is_reported_as_still_running() {
    let fake = FakeCryptsetup::new(&encrypting(), "exit 0");
    let path = fake.path("volume");
    // This attempt creates the output file. A lock on the file then imitates a silent process.
    fake.provider().resume_encryption(&path, &passphrase(), &|_| {}).await.unwrap_err();
    let files = std::fs::read_dir(fake.options().run_dir).unwrap();
    let mut files = files.map(|entry| entry.unwrap().path());
    let log = files.find(|file| file.extension().is_some_and(|ending| ending == "log")).unwrap();
    let log = std::fs::File::open(log).unwrap();
    log.lock().unwrap();
    let provider = fake.short_timeout_provider();
    let error = provider.resume_encryption(&path, &passphrase(), &|_| {}).await.unwrap_err();
    assert!(matches!(error, VolumeError::EarlierEncryptionStalled { .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("still running") && !text.contains("stopped"), "{text}");
}

#[tokio::test]
async fn false_claim_of_finished_encryption_is_detected() {
    let fake = FakeCryptsetup::new(&encrypting(), "exit 0");
    let path = fake.path("volume");
    let error = fake.provider().resume_encryption(&path, &passphrase(), &|_| {}).await.unwrap_err();
    assert!(matches!(error, VolumeError::UnexpectedToolOutput { .. }), "{error:?}");
}

#[tokio::test]
async fn output_flood_is_cut_off_immediately() {
    for behaviour in ["exec yes", "exec yes >&2", "exec yes | tr -d '\\n'"] {
        let fake = FakeCryptsetup::new(METADATA, "");
        fake.put("behaviour", behaviour.as_bytes());
        let begun = Instant::now();
        let error = fake.provider().recover(&fake.path("volume")).await.unwrap_err();
        assert!(
            matches!(error, VolumeError::UnexpectedToolOutput { .. }),
            "{behaviour}: {error:?}"
        );
        assert!(begun.elapsed() < WAIT_TIMEOUT);
    }
}

#[tokio::test]
async fn garbled_metadata_is_refused_and_not_echoed() {
    let long = format!("{{\"keyslots\":\"{}\"}}", "x".repeat(100_000));
    for garbage in ["", "{", "LUKS header information", "{\"keyslots\": []}", "\u{0}", &long] {
        let fake = FakeCryptsetup::new(garbage, "");
        let error = fake.provider().recover(&fake.path("volume")).await.unwrap_err();
        assert!(matches!(error, VolumeError::UnexpectedToolOutput { .. }), "{error:?}");
        assert!(error.to_string().len() < 1000, "{error}");
        let found = fake.provider().discover().await.unwrap();
        let file = found.iter().find(|volume| volume.path == fake.path("volume")).unwrap();
        assert!(matches!(file.state, VolumeState::Unknown(_)), "{:?}", file.state);
    }
}

#[tokio::test]
async fn exit_codes_map_to_their_documented_errors() {
    for (code, expected) in [
        (1, "ToolFailed"),
        (2, "WrongSecret"),
        (3, "OutOfMemory"),
        (4, "Unreachable"),
        (5, "Busy"),
        (6, "ToolFailed"),
        (255, "ToolFailed"),
    ] {
        let fake = FakeCryptsetup::new(METADATA, &format!("echo some words >&2; exit {code}"));
        let provider = fake.provider();
        let path = fake.path("volume");
        let error = provider.add_unlock(&path, &passphrase(), &secret(b"new")).await.unwrap_err();
        assert!(format!("{error:?}").starts_with(expected), "{code}: {error:?}");
        if expected == "ToolFailed" {
            assert!(error.to_string().contains("some words"), "{error}");
        }
    }
    let fake = FakeCryptsetup::new(METADATA, "kill -9 $$");
    let path = fake.path("volume");
    let killed = fake.provider().add_unlock(&path, &passphrase(), &secret(b"new")).await;
    let killed = killed.unwrap_err();
    assert!(matches!(killed, VolumeError::ToolFailed { code: -1, .. }), "{killed:?}");
}

#[tokio::test]
async fn error_output_is_truncated_and_sanitised() {
    let fake = FakeCryptsetup::new(
        METADATA,
        "printf '\\033[31mred\\r\\n\\007' >&2; yes word | head -n 5000 >&2; exit 1",
    );
    let path = fake.path("volume");
    let error =
        fake.provider().add_unlock(&path, &passphrase(), &secret(b"new")).await.unwrap_err();
    let VolumeError::ToolFailed { stderr, .. } = error else { panic!("{error:?}") };
    assert!(stderr.len() <= 300 && !stderr.contains(char::is_control), "{stderr:?}");
}

#[tokio::test]
async fn secrets_go_to_the_standard_input_and_nowhere_else() {
    let fake =
        FakeCryptsetup::new(METADATA, "cat >> \"$here/input\"; echo >> \"$here/input\"; exit 1");
    let key = new_key();
    let path = fake.path("volume");
    let provider = fake.provider();
    let error = provider.add_recovery_key(&path, &passphrase(), &key, new_name(1)).await;
    let shown = format!("{:?}", error.unwrap_err());
    let passphrase = std::str::from_utf8(PASSPHRASE).unwrap();
    // That call already failed at the planned token. Now accept the token.
    fake.put(
        "behaviour",
        b"if [ \"$1\" = luksDump ]; then cat \"$here/metadata\"; exit 0; fi\n\
        cat >> \"$here/input\"; [ \"$1\" = token ] && exit 0; exit 1\n",
    );
    let error = provider.add_recovery_key(&path, &secret(PASSPHRASE), &key, new_name(1)).await;
    let shown = format!("{shown} {:?}", error.unwrap_err());
    let input = fake.read("input");
    assert!(input.contains(&format!("{passphrase}\n{}", key.expose_secret())), "{input}");
    for elsewhere in [fake.read("calls"), fake.read("environment"), shown] {
        assert!(!elsewhere.contains(passphrase) && !elsewhere.contains(key.expose_secret()));
        assert!(!elsewhere.contains("keyfile-size 29"), "not even how long the passphrase is");
    }
}

#[tokio::test]
async fn unread_secret_does_not_block_the_caller() {
    let fake = FakeCryptsetup::new(METADATA, "exit 2");
    let path = fake.path("volume");
    let large = secret(&vec![b'x'; 1024 * 1024]);
    let error = fake.provider().add_unlock(&path, &large, &secret(b"new")).await.unwrap_err();
    assert!(matches!(error, VolumeError::WrongSecret { .. }), "{error:?}");
}
