#!/usr/bin/env bash
# Does sled save its page table now and then, so that an open reads little? No: only while it is being opened. Neither a flush nor an orderly close does it, and
# `snapshot_after_ops` is accepted and does nothing. So an open reads all that was written since the last one, however that process ended, and the next open is fast.
#
# Seen with sled 0.34.7 (crates.io), on Linux.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "opens"
edition = "2024"
[dependencies]
sled = "=0.34.7"
[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
fn bytes_read() -> u64 {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

#[allow(deprecated)]
fn main() {
    let before = bytes_read();
    let db = sled::Config::new().path("data").snapshot_after_ops(100).open().unwrap();
    let read = bytes_read() - before;
    if db.was_recovered() {
        let share = read as f64 / std::fs::metadata("data/db").unwrap().len() as f64;
        println!("an open reads {} of the file", if share > 0.9 { "all" } else if share < 0.1 { "less than a tenth" } else { "a part" });
        return;
    }
    for key in 0..20_000_u32 {
        db.insert(key.to_be_bytes(), vec![7; 1000]).unwrap();
        if key % 1000 == 999 { db.flush().unwrap(); }
    }
    drop(db);
    let names = std::fs::read_dir("data").unwrap().map(|entry| entry.unwrap().file_name());
    println!("snapshots after writes, flushes and a close: {}", names.filter(|name| name.to_string_lossy().starts_with("snap.")).count());
}
RUST
for _ in 1 2 3; do cargo run --quiet; done | tee seen
diff seen - <<'SEEN' || { echo "CHANGED: this is not what was seen before"; exit 1; }
snapshots after writes, flushes and a close: 0
an open reads all of the file
an open reads less than a tenth of the file
SEEN
