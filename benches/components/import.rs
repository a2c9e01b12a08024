//! Measures how long the CSV, LDIF and JSON readers take for a million keys.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark"
)]

use std::io::Write as _;

use holdfast_core::domain::{ProtectorKind, RecoveryKey};
use holdfast_import::{ColumnOverrides, ImportResult, merge, read};

fn main() {
    let mut rng = rand::rng();
    let keys: Vec<RecoveryKey> = (0..1_000_000)
        .map(|_| RecoveryKey::generate(ProtectorKind::BitLockerRecoveryPassword, &mut rng))
        .collect();
    let write = |head: &str, line: &dyn Fn(u128, &str) -> String| {
        let mut file = head.as_bytes().to_vec();
        for (number, key) in (1_u128 << 100..).zip(&keys) {
            file.write_all(line(number, key.expose_secret()).as_bytes()).unwrap();
        }
        file
    };
    let id = |number| uuid::Uuid::from_u128(number);
    for file in [
        write("Computer,KeyId,Key\n", &|n, key| format!("PC{n},{},{key}\n", id(n))),
        write("version: 1\n\n", &|n, key| {
            format!(
                "dn: CN=2026-01-01T00:00:00{{{}}},CN=PC{n},DC=corp,DC=example\nobjectClass: msFVE-RecoveryInformation\nmsFVE-RecoveryPassword: {}\n {}\n\n",
                id(n),
                &key[..54],
                &key[54..]
            )
        }),
        write("", &|n, key| {
            format!("{{\"id\":\"{}\",\"deviceId\":\"{}\",\"key\":\"{key}\"}}\n", id(n), id(n))
        }),
    ] {
        let (start, mut imported) = (std::time::Instant::now(), ImportResult::default());
        read("f", &*file, &ColumnOverrides::new(), &mut imported).unwrap();
        let read = start.elapsed();
        let imported = merge(imported).unwrap();
        println!("{} bytes: read in {read:?}, merged after {:?}", file.len(), start.elapsed());
        assert_eq!((imported.keys.len(), imported.refused.len()), (1_000_000, 0));
    }
}
