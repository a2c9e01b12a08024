//! The corpora of `fuzz/` are replayed, and nothing that takes bytes is left out.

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

/// Memory that all targets together may take while they replay, the test's own included.
const MOST_MEMORY: u64 = 256 << 20;
/// Time that one input may take, on a machine that is busy with other tests and in a build without optimisation.
const MOST_TIME: Duration = Duration::from_secs(10);
/// Time for all of them.
const ALL_TIME: Duration = Duration::from_secs(300);

fn target_names() -> BTreeSet<String> {
    targets().map(|(name, _)| (*name).to_owned()).collect()
}

#[test]
fn every_target_has_a_corpus() {
    assert_eq!(names(&corpus()), target_names());
}

#[test]
#[ignore = "for a process of its own, whose memory is limited; the next test starts it"]
fn in_a_process_of_its_own() {
    let most = Rlimit { current: Some(MOST_MEMORY), maximum: Some(MOST_MEMORY) };
    setrlimit(Resource::Data, most).unwrap();
    for (target, run) in targets() {
        for name in names(&corpus().join(target)) {
            // The last line that is printed names the input that ended the process.
            eprintln!("{target}/{name}");
            let bytes = std::fs::read(corpus().join(target).join(&name)).unwrap();
            let started = Instant::now();
            run(&bytes);
            let took = started.elapsed();
            assert!(took < MOST_TIME, "it took {took:?}");
        }
    }
}

#[test]
fn the_corpora_are_replayed_without_a_panic_in_little_memory_and_time() {
    let name = "fuzzing::tests::in_a_process_of_its_own";
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--ignored", "--exact", name, "--nocapture", "--test-threads=1"]);
    let child = child.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&child);
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let (output, late) = match ended.recv_timeout(ALL_TIME) {
        Ok(output) => (output, false),
        Err(_) => {
            kill_process(pid, Signal::KILL).unwrap();
            (ended.recv().unwrap(), true)
        }
    };
    let output = output.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (said, passed) = (text(&output.stderr), text(&output.stdout).contains("1 passed"));
    assert!(!late && output.status.success() && passed, "{}: {said}", output.status);
    let inputs: usize = targets().map(|(name, _)| names(&corpus().join(name)).len()).sum();
    assert_eq!(said.lines().filter(|line| line.contains('/')).count(), inputs, "{said}");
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

/// What the servers take from clients is fuzzed by the very lines that serve it.
#[test]
fn every_request_of_another_node_is_fuzzed_unless_it_has_nothing_but_numbers() {
    let descriptors = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap();
    let fuzzed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../replication/raft/fuzzing.rs");
    let fuzzed = std::fs::read_to_string(fuzzed).unwrap();
    let peers = descriptors.file.iter().find(|file| file.package() == "holdfast.peer.v1").unwrap();
    let methods: Vec<_> = peers.service.iter().flat_map(|service| &service.method).collect();
    assert!(methods.len() > 10);
    for method in methods {
        let request = method.input_type().strip_prefix(PEERS).unwrap();
        let read = has_only_numbers(peers, method.input_type()) || fuzzed.contains(request);
        assert!(read, "{request} of {} is not fuzzed", method.name());
    }
}

const PEERS: &str = ".holdfast.peer.v1.";

fn has_only_numbers(file: &FileDescriptorProto, message: &str) -> bool {
    let mut messages = file.message_type.iter();
    let found = messages.find(|one| message.strip_prefix(PEERS) == Some(one.name())).unwrap();
    found.field.iter().all(|field| match field.r#type() {
        Type::Message => has_only_numbers(file, field.type_name()),
        Type::String | Type::Bytes => false,
        _ => true,
    })
}
