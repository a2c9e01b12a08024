//! The memory of an import does not depend on the size of its input.

use holdfast_core::testing::sample;

use super::*;

/// A format or a finding.
#[derive(Clone, Copy, Debug)]
struct Case {
    name: &'static str,
    /// The first line of the file.
    header: &'static str,
    /// Returns the text of a record.
    record: fn(u16) -> String,
}

fn id(n: u16) -> uuid::Uuid {
    uuid::Uuid::from_u128(u128::from(n) * 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced + 1)
}

fn key(n: u16) -> String {
    format!("427438-{:06}{}", u32::from(n) * 11, &KEY[13..])
}

/// Imports a file of `records` records. Returns the peak heap sizes while it is read and while it
/// is merged, in bytes.
fn peak_bytes(Case { name, header, record }: Case, records: u16) -> [u64; 2] {
    let file: String = [header.to_owned()].into_iter().chain((0..records).map(record)).collect();
    assert!(file.len() > text::HEAD_BYTES, "{name}: the format is detected in a part of the file");

    let mut results = ImportResult::default();
    let reading = allocation_counter::measure(|| {
        read("f", file.as_bytes(), &ColumnOverrides::new(), &mut results).unwrap();
    });
    let merging = allocation_counter::measure(|| {
        let merged = merge(results).unwrap();
        let count = merged.keys.len() + merged.refused.len() + merged.listed.len();
        assert_eq!(count, usize::from(records), "{name}: {merged:?}");
    });

    [reading.bytes_max, merging.bytes_max]
}

#[test]
fn memory_does_not_grow_with_the_number_of_records() {
    const RECORDS: u16 = 800;
    /// The readers of a list's further runs need some memory. Keeping eight bytes for each of the
    /// additional records would exceed this allowance.
    const MAX_GROWTH_BYTES: u64 = 4 * RECORDS as u64 * 8 - 1;

    let cases = [
        Case {
            name: "a table with messages",
            header: "Computer,KeyId,Key\n",
            record: |n| format!("PC{n}.corp.example,{},{}\nWARNING: slow\n", id(n), key(n)),
        },
        Case {
            name: "conflicting keys of one computer",
            header: "Computer,KeyId,Key\n",
            record: |n| format!("PC1,{ID},{}\n", key(n)),
        },
        Case {
            name: "aliases and listed keys",
            header: "",
            record: |n| {
                let device = format!(r#""deviceId":"d{n}""#);
                let id = format!(r#""id":"{}""#, id(n));
                let key =
                    if n % 2 == 0 { format!(r#"{{{id},"key":"{}"}}"#, key(n)) } else { "".into() };
                format!(
                    "{{{device},\"displayName\":\"PC{n}\"}}\
                     {{{id},{device},\"volumeType\":1}}{key}\n"
                )
            },
        },
        Case {
            name: "a listing without separators",
            header: "",
            record: |n| {
                format!("msFVE-RecoveryGuid: {}\nmsFVE-RecoveryPassword: {}\n", id(n), key(n))
            },
        },
    ];

    for case in sample(cases) {
        let small = peak_bytes(case, RECORDS);
        let large = peak_bytes(case, 5 * RECORDS);

        let is_bounded =
            small.iter().zip(large).all(|(small, large)| large <= small + MAX_GROWTH_BYTES);
        assert!(is_bounded, "{}: {small:?} bytes, and {large:?} for five times as many", case.name);
    }
}

#[test]
fn long_listing_that_cannot_be_split_is_refused_as_a_whole() {
    let entry = |n| format!("msFVE-RecoveryGuid: {}\nmsFVE-RecoveryPassword: {}\n", id(n), key(n));
    let file = (0..50).map(entry).collect::<String>() + &format!("msFVE-RecoveryGuid: {ID}\n");

    let imported = imported(&[&file]);

    assert!(imported.keys.is_empty() && imported.incomplete.is_empty(), "{imported:?}");
    let [refused] = imported.refused.as_slice() else { panic!("{imported:?}") };
    assert!(refused.reason.contains("several") && refused.location.line == 1, "{refused:?}");
}

#[test]
fn found_key_cannot_be_serialised_as_text() {
    let imported = imported(&[&format!("Computer,Key\nPC1,{KEY}\n")]);
    assert!(serde_json::to_string(&imported.keys[0]).is_err());
}
