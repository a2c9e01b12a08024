//! Replays the corpora of `fuzz/`, and checks that no decoder is left without a fuzz target.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use holdfast_core::fuzzing::corpus::{corpus, names};
use holdfast_proto::DESCRIPTORS;
use prost::Message as _;
use prost_types::FileDescriptorProto;
use prost_types::field_descriptor_proto::Type;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, setrlimit};

use super::*;

/// Memory limit for replaying all targets, including the test's own memory.
const MAX_MEMORY_BYTES: u64 = 256 << 20;
/// Time limit for one input, allowing for a machine that is busy with other tests and an
/// unoptimised build.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for replaying all inputs.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(300);

fn target_names() -> BTreeSet<String> {
    targets().map(|(name, _)| (*name).to_owned()).collect()
}

#[test]
fn every_target_has_a_corpus() {
    assert_eq!(names(&corpus()), target_names());
}

/// Set in the child process that the test starts.
const IS_CHILD: &str = "HOLDFAST_TEST_CHILD";

/// Runs in a child process, because the memory limit applies to the whole process.
fn replay_with_memory_limit() {
    let limit = Rlimit { current: Some(MAX_MEMORY_BYTES), maximum: Some(MAX_MEMORY_BYTES) };
    setrlimit(Resource::Data, limit).unwrap();

    for (target, run) in targets() {
        for name in names(&corpus().join(target)) {
            // The last line printed identifies the input that crashed the process.
            eprintln!("{target}/{name}");
            let bytes = std::fs::read(corpus().join(target).join(&name)).unwrap();

            let started = Instant::now();
            run(&bytes);
            let took = started.elapsed();
            assert!(took < INPUT_TIMEOUT, "it took {took:?}");
        }
    }
}

#[test]
fn the_corpora_are_replayed_without_a_panic_in_little_memory_and_time() {
    if std::env::var_os(IS_CHILD).is_some() {
        return replay_with_memory_limit();
    }

    let name = "fuzzing::tests::the_corpora_are_replayed_without_a_panic_in_little_memory_and_time";
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", name, "--nocapture", "--test-threads=1"]).env(IS_CHILD, "1");
    let child = child.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&child);

    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let (output, late) = match ended.recv_timeout(REPLAY_TIMEOUT) {
        Ok(output) => (output, false),
        Err(_) => {
            kill_process(pid, Signal::KILL).unwrap();
            (ended.recv().unwrap(), true)
        }
    };
    let output = output.unwrap();

    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let stderr = text(&output.stderr);
    let passed = text(&output.stdout).contains("1 passed");
    assert!(!late && output.status.success() && passed, "{}: {stderr}", output.status);

    let inputs: usize = targets().map(|(name, _)| names(&corpus().join(name)).len()).sum();
    assert_eq!(stderr.lines().filter(|line| line.contains('/')).count(), inputs, "{stderr}");
}

#[test]
fn fuzz_has_a_program_for_each_target_and_no_other() {
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz");
    let manifest = std::fs::read_to_string(fuzz.join("Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();

    let mut programs = BTreeSet::new();
    for program in manifest["bin"].as_array().unwrap() {
        let name = program["name"].as_str().unwrap();
        let path = program["path"].as_str().unwrap();
        let text = std::fs::read_to_string(fuzz.join(path)).unwrap();
        assert!(text.contains(&format!("fuzzing::run({name:?}, ")), "{path} runs another one");
        programs.insert(name.to_owned());
    }

    assert_eq!(programs, target_names());
}

/// Client requests need no such check, because they are fuzzed through the same code that serves
/// them.
#[test]
fn every_peer_request_is_fuzzed_unless_it_has_only_numeric_fields() {
    let descriptors = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap();
    let fuzzed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../replication/raft/fuzzing.rs");
    let fuzzed = std::fs::read_to_string(fuzzed).unwrap();

    let peers = descriptors.file.iter().find(|file| file.package() == "holdfast.peer.v1").unwrap();
    let methods: Vec<_> = peers.service.iter().flat_map(|service| &service.method).collect();
    assert!(methods.len() > 10);

    for method in methods {
        let request = method.input_type().strip_prefix(PEERS).unwrap();
        let is_covered = has_only_numbers(peers, method.input_type()) || fuzzed.contains(request);
        assert!(is_covered, "{request} of {} is not fuzzed", method.name());
    }
}

const PEERS: &str = ".holdfast.peer.v1.";

fn has_only_numbers(file: &FileDescriptorProto, message: &str) -> bool {
    let mut messages = file.message_type.iter();
    let descriptor =
        messages.find(|candidate| message.strip_prefix(PEERS) == Some(candidate.name())).unwrap();
    descriptor.field.iter().all(|field| match field.r#type() {
        Type::Message => has_only_numbers(file, field.type_name()),
        Type::String | Type::Bytes => false,
        _ => true,
    })
}
