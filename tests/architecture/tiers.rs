//! Checks that the default test tier skips nothing, and that every other test belongs to a tier.

use std::path::Path;

use super::rust_files;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn default_tier_has_no_ignored_test() {
    let mut files = Vec::new();
    for directory in ["src", "chaos/src", "tests/cli", "tests/simulation", "tests/smoke"] {
        rust_files(&Path::new(ROOT).join(directory), &mut files);
    }
    for path in files {
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(!text.contains("#[ignore"), "{}: move the test to a tier", path.display());
    }
}

#[test]
fn every_test_target_outside_the_default_tier_is_run_by_the_script() {
    let read = |path: &str| std::fs::read_to_string(Path::new(ROOT).join(path)).unwrap();
    let script = read("tests/run");
    for manifest in ["Cargo.toml", "chaos/Cargo.toml"] {
        let manifest: toml::Table = read(manifest).parse().unwrap();
        for target in manifest["test"].as_array().unwrap() {
            let option = format!("--test {}", target["name"].as_str().unwrap());
            assert!(script.contains(&option), "tests/run lacks {option}");
        }
    }
}
