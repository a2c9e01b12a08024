//! Compares the corpora in `fuzz/corpus` with the inputs that the encoders produce now.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test support: a panic fails the test"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use proptest::prelude::*;

use super::{Seed, Target};

/// The prefix of files that our encoders produced. Fuzzers found the other files.
const SEED_PREFIX: &str = "seed-";

/// Returns the directory that has one subdirectory for each target.
pub fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus")
}

/// Returns the names of the entries of a directory.
pub fn names(directory: &Path) -> BTreeSet<String> {
    std::fs::read_dir(directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// Returns the seeds in the corpus of a target, by file name.
fn stored_seeds(target: &str) -> BTreeMap<String, Vec<u8>> {
    let directory = corpus().join(target);
    names(&directory)
        .into_iter()
        .filter(|name| name.starts_with(SEED_PREFIX))
        .map(|name| (name.clone(), std::fs::read(directory.join(name)).unwrap()))
        .collect()
}

/// Adds the seeds that the corpora lack.
fn write_seeds(seeds: &[Seed]) {
    for (target, name, bytes) in seeds {
        let directory = corpus().join(target);
        std::fs::create_dir_all(&directory).unwrap();

        let stored = stored_seeds(target);
        if stored.values().any(|stored| stored == bytes) {
            continue;
        }

        // Never overwrite a seed of the same name. It comes from an earlier format, and is kept to
        // show that this format is still accepted.
        let numbered_names = (2..).map(|number| format!("{SEED_PREFIX}{name}-{number}"));
        let free_name = std::iter::once(format!("{SEED_PREFIX}{name}"))
            .chain(numbered_names)
            .find(|name| !stored.contains_key(name))
            .unwrap();
        let path = directory.join(free_name);
        std::fs::File::create(path).unwrap().write_all(bytes).unwrap();
    }
}

/// Asserts that each target has seeds, accepts them, and has them in its corpus. Seeds are compared
/// byte for byte, so the encoders must be deterministic. With `HOLDFAST_UPDATE_SEEDS` set, missing
/// seeds are added first.
pub fn check_seeds(targets: &[Target], seeds: &[Seed]) {
    if std::env::var_os("HOLDFAST_UPDATE_SEEDS").is_some() {
        write_seeds(seeds);
    }

    for (target, run) in targets {
        let current: Vec<_> =
            seeds.iter().filter(|(seed_target, ..)| seed_target == target).collect();
        assert!(!current.is_empty(), "{target} has no seed");

        let stored = stored_seeds(target);
        for (_, name, bytes) in current {
            assert!(run(bytes), "{target} rejects the current {name}");
            let is_stored = stored.values().any(|stored| stored == bytes);
            assert!(is_stored, "{target} lacks the current {name}: set HOLDFAST_UPDATE_SEEDS=1");
        }

        for (name, bytes) in stored {
            // A format that was once written to a disk or sent must stay readable.
            assert!(run(&bytes), "{target} rejects {name}");
        }
    }
}

/// Runs each target on slightly damaged seeds.
pub fn check_damaged_seeds(targets: &[Target], seeds: &[Seed]) {
    let config = crate::testing::property_config(100);
    for (target, run) in targets {
        let valid = seeds
            .iter()
            .filter(|(seed_target, ..)| seed_target == target)
            .map(|(_, _, bytes)| bytes.clone())
            .collect();
        proptest!(config.clone(), |(bytes in crate::testing::hostile(valid))| {
            run(&bytes);
        });
    }
}
