//! Fuzzing of the data read from the engine and from the files next to it.

use bytes::Bytes;
use holdfast_core::fuzzing::parts;

use super::checksums::SectionChecksums;
use super::key_index::KeyIndex;
use super::values::batch;
use super::{frozen, partitions, record};

/// Decodes an engine key with its value, a value log batch, a key list segment or the section
/// checksums, depending on the first byte. The value and the batch are tried both as is and with
/// their checksums recomputed.
pub(crate) fn reads(bytes: &[u8]) -> bool {
    let Some((kind, rest)) = bytes.split_first() else { return false };
    match kind {
        0 => decode_pair(rest),
        1 => decode_batch(rest),
        2 => decode_key_list(rest),
        _ => SectionChecksums::decode(Bytes::copy_from_slice(rest)).is_some(),
    }
}

fn decode_pair(bytes: &[u8]) -> bool {
    let parts = parts(bytes);
    let [key, payload, ..] = parts.as_slice() else { return false };
    let key = Bytes::copy_from_slice(key);
    let is_valid_as_is = frozen::unpack(key.clone(), &Bytes::copy_from_slice(payload)).is_ok();

    let stored = record::add_checksum(&key, payload);
    let Ok(records) = frozen::unpack(key, &stored) else { return is_valid_as_is };
    let keys: Vec<_> = records.map(|(_, (key, _))| key).collect();
    assert!(keys.is_sorted_by(|a, b| a < b), "records of a block are not in order");
    true
}

fn decode_batch(bytes: &[u8]) -> bool {
    let is_valid_as_is = batch::take(&mut Bytes::copy_from_slice(bytes)).is_some();

    // Replace the last 4 bytes with the correct CRC32C. The range is always within `bytes`.
    let body = bytes.get(..bytes.len().saturating_sub(4)).unwrap_or_default();
    let with_checksum = [body, &crc32c::crc32c(body).to_le_bytes()].concat();
    batch::take(&mut with_checksum.into()).is_some() || is_valid_as_is
}

fn decode_key_list(bytes: &[u8]) -> bool {
    let Some(keys) = partitions::layout::decode_segment(Bytes::copy_from_slice(bytes)) else {
        return false;
    };
    let index = KeyIndex::of(keys.iter().flatten().map(AsRef::as_ref).zip(0..));
    index.is_some_and(|index| index.candidate(b"id").is_some())
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use super::engine::EngineWrite;
    use super::pack;
    use holdfast_core::fuzzing::join;
    use holdfast_state::Table;

    let block = [(64, Bytes::from_static(b"first")), (66, Bytes::from_static(b"third"))].into();
    let pairs = [
        ("record", record::engine_key(Table::Keys, &[3; 20]), Bytes::from_static(b"a key")),
        ("block", pack::block_key(Table::Audit, 64), pack::encode(&block).unwrap()),
    ];
    let mut seeds: Vec<holdfast_core::fuzzing::Seed> = Vec::new();
    for (name, key, payload) in pairs {
        let bytes = [&[0], join([&key, &payload]).as_slice()].concat();
        seeds.push(("state_store", name.to_owned(), bytes));
    }

    let writes: Vec<EngineWrite> = vec![("a".into(), Some("1".into())), ("b".into(), None)];
    let mut whole = vec![1];
    batch::write(&mut whole, &writes).unwrap();
    seeds.push(("state_store", "batch".to_owned(), whole));

    seeds.push(("state_store", "directory".to_owned(), b"\x02\x02id\xff\x03key".to_vec()));
    seeds.push(("state_store", "sums".to_owned(), vec![3; 18]));
    seeds
}
