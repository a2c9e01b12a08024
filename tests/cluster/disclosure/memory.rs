//! Tests that a server that has disclosed nothing has no key in its memory, and that its memory is
//! neither dumped to disk nor readable by other processes.

use std::os::unix::fs::FileExt as _;

use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{ProtectorKind, RecoveryKey};
use holdfast_devtools::local_cluster::LocalCluster;

use crate::disclosure::key_leaks::{Search, forms};
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key};
use crate::support::require;

const PAGE: usize = 4096;
const CHUNK_SIZE: usize = 256 * PAGE;
const ZEROS: [u8; PAGE] = [0; PAGE];

/// Searches the memory of a process, except for read-only file mappings. Zero pages, which make up
/// most of what an allocator reserves, are skipped.
fn in_memory(search: &Search, pid: u32) -> Vec<String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let memory = std::fs::File::open(format!("/proc/{pid}/mem")).unwrap();
    let mut found = Vec::new();
    let mut pages = 0;
    for line in maps.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let of_a_file = fields.get(5).is_some_and(|name| name.starts_with('/'));
        let own = fields[1].starts_with("rw") || fields[1].starts_with('r') && !of_a_file;
        if !own {
            continue;
        }
        let address = |text| usize::from_str_radix(text, 16).unwrap();
        let (from, to) = fields[0].split_once('-').unwrap();
        let from = address(from);
        let to = address(to);
        // A key may span two pages, in which case neither page is all zeros.
        let mut run = Vec::new();
        for at in (from..to).step_by(CHUNK_SIZE) {
            let piece = read(&memory, at, CHUNK_SIZE.min(to - at));
            for page in piece.chunks(PAGE) {
                if page == &ZEROS[..page.len()] {
                    found.extend(search.in_bytes(&format!("{pid} {line}"), &run));
                    run.clear();
                } else {
                    pages += 1;
                    run.extend_from_slice(page);
                }
            }
        }
        found.extend(search.in_bytes(&format!("{pid} {line}"), &run));
    }
    // The test's own process is smaller, and finding the key there shows that it was searched.
    let is_server = pid != std::process::id();
    assert!(!is_server || pages > 1000, "only {pages} pages of the memory of {pid} were searched");
    found
}

/// Reads a range of memory. Pages that are unreadable, because they were returned to the system in
/// the meantime, are filled with zeros.
fn read(memory: &std::fs::File, at: usize, length: usize) -> Vec<u8> {
    let mut piece = vec![0; length];
    let offset = |at| u64::try_from(at).unwrap();
    if memory.read_exact_at(&mut piece, offset(at)).is_err() {
        piece.fill(0);
        for (n, page) in piece.chunks_mut(PAGE).enumerate() {
            if memory.read_exact_at(page, offset(at + n * PAGE)).is_err() {
                page.fill(0);
            }
        }
    }
    piece
}

fn pids(cluster: &LocalCluster) -> Vec<u32> {
    cluster.nodes().iter().map(|node| node.pid().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_disclosed_nothing_has_no_key_in_its_memory() {
    require::root();
    let harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let luks2 = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
    let keys = [new_key(), new_key(), luks2];
    let mut ids = Vec::new();
    let mut protectors = Vec::new();
    for key in &keys {
        let escrow = new_escrow(harness.device);
        agent.escrow(&escrow, key, Some(b"package")).await.unwrap();
        ids.push(("an id of a key".to_owned(), escrow.protector.as_bytes().to_vec()));
        protectors.push(escrow.protector);
    }
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    let ids = Search::new(ids);
    let keys = Search::new(keys.iter().flat_map(forms).collect());
    let pids = pids(&harness.cluster);
    for pid in &pids {
        assert!(!in_memory(&ids, *pid).is_empty(), "what a server has in memory is found");
        assert_eq!(in_memory(&keys, *pid), [""; 0]);
    }
    assert!(!in_memory(&keys, std::process::id()).is_empty(), "a key that is there is found");

    // One server discloses all of the keys and holds them briefly. The other servers never hold
    // them, although one of them is the leader or has forwarded the request.
    let helen = harness.client_of_node(1, &harness.help_desk);
    for protector in protectors {
        helen.disclose(&disclosure(protector)).await.unwrap();
    }
    for pid in &pids[1..] {
        assert_eq!(in_memory(&keys, *pid), [""; 0]);
    }
    // Buffers freed by the TLS and HTTP libraries are not zeroised. Whether a key remains there is
    // a matter of chance, and no guarantee is made.
    let left = in_memory(&keys, pids[0]);
    println!("in the memory of the server that disclosed them: {left:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_disable_core_dumps_and_memory_access_by_their_user() {
    let harness = Harness::start().await;
    for pid in pids(&harness.cluster) {
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
        // The hard limit is zero too, so the limit cannot be raised again.
        assert!(core.split_whitespace().skip(4).take(2).eq(["0", "0"]), "{core}");
        // The kernel makes root the owner of the /proc files of a non-dumpable process.
        let mem = std::fs::metadata(format!("/proc/{pid}/mem")).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::uid(&mem), 0);
        if !rustix::process::geteuid().is_root() {
            std::fs::File::open(format!("/proc/{pid}/mem")).unwrap_err();
        }
    }
}
