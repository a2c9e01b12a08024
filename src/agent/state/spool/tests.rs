#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic fails the test"
)]

use holdfast_core::domain::ClusterId;
use holdfast_core::fs::FileSystem as _;
use holdfast_core::fs::sim::{SimFs, Survivors};
use holdfast_proto::v1;

use super::*;
use crate::testing::{
    CLUSTER, DEVICE, NOW, dir, disk, open, receipt, report, request, sealed, sealed_part, volume,
};

fn with_package(volume_number: u8, bytes: usize) -> SealedEscrow {
    let package = Some(sealed_part(9, bytes));
    let request =
        v1::EscrowRecoveryKeyRequest { sealed_key_package: package, ..request(volume_number, 1) };
    SealedEscrow::from_message(CLUSTER, request).unwrap()
}

/// Runs `work` on a copy of `fs` with a power cut at each operation, and calls `check` on the
/// resulting disk states.
fn at_every_power_cut(
    fs: &SimFs,
    work: impl Fn(&SimFs) -> bool,
    mut check: impl FnMut(Spool, bool),
) {
    let undisturbed = fs.restart();
    let before = undisturbed.operations();
    assert!(work(&undisturbed), "it can't be done at all");

    for step in 0..=undisturbed.operations() - before {
        let disk = fs.restart();
        disk.power_cut_at(disk.operations() + step);
        let done = work(&disk);
        let survivors = [Survivors::None, Survivors::All];
        for survivors in survivors.into_iter().chain((0..20).map(Survivors::Random)) {
            check(open(&disk.crash(survivors)), done);
        }
    }
}

#[test]
fn escrow_survives_a_restart_byte_for_byte() {
    let fs = disk();
    let escrow = sealed(1, 1);
    let number = open(&fs).put_escrow(&escrow, NOW).unwrap();

    let spool = open(&fs.crash(Survivors::None));
    let entries: Vec<_> = spool.waiting().cloned().collect();
    assert_eq!(entries, [SpooledEscrow { number, created_at: NOW, sealed: escrow }]);
    assert_eq!(spool.damaged(), []);
}

#[test]
fn power_cut_neither_loses_a_stored_escrow_nor_tears_one() {
    let fs = disk();
    open(&fs).put_escrow(&sealed(1, 1), NOW).unwrap();
    let second = sealed(1, 2);
    let put = |fs: &SimFs| {
        let spool = Spool::open(fs.clone(), dir(), DEVICE);
        spool.is_ok_and(|mut spool| spool.put_escrow(&second, NOW).is_ok())
    };

    at_every_power_cut(&fs, put, |spool, done| {
        let versions: Vec<_> = spool.waiting().map(|entry| entry.sealed.version().get()).collect();
        assert!(versions == [1, 2] || (versions == [1] && !done), "{versions:?}");
        assert_eq!(spool.damaged(), []);
    });
}

#[test]
fn power_cut_never_loses_both_entry_and_receipt() {
    let fs = disk();
    let escrow = sealed(1, 1);
    let number = open(&fs).put_escrow(&escrow, NOW).unwrap();
    let deliver = |fs: &SimFs| {
        let spool = Spool::open(fs.clone(), dir(), DEVICE);
        spool.is_ok_and(|mut spool| spool.delivered(number, &receipt(&escrow)).is_ok())
    };

    at_every_power_cut(&fs, deliver, |spool, done| {
        let kept = spool.receipt(volume(1), KeyVersion::new(1)).unwrap();
        let waits = spool.waiting().count() == 1;
        assert!(kept.is_some() || (waits && !done));
        if let Some(kept) = kept {
            assert_eq!(kept, receipt(&escrow).to_file().unwrap().into_bytes());
        }
    });
}

#[test]
fn a_power_cut_while_an_entry_is_set_aside_loses_nothing() {
    let fs = disk();
    let escrow = sealed(1, 1);
    let number = open(&fs).put_escrow(&escrow, NOW).unwrap();
    let set_aside = |fs: &SimFs| {
        let spool = Spool::open(fs.clone(), dir(), DEVICE);
        spool.is_ok_and(|mut spool| spool.set_aside(number).is_ok())
    };

    at_every_power_cut(&fs, set_aside, |spool, done| {
        let waiting = spool.waiting().count();
        let refused = spool.refused().count();
        assert_eq!(waiting + refused, 1);
        assert!(!done || refused == 1);
    });
}

#[test]
fn only_the_oldest_key_of_each_volume_is_offered() {
    let fs = disk();
    let mut spool = open(&fs);
    let first = sealed(1, 1);
    let first_number = spool.put_escrow(&first, NOW).unwrap();
    let second_number = spool.put_escrow(&sealed(1, 2), NOW).unwrap();
    let other_number = spool.put_escrow(&sealed(2, 1), NOW).unwrap();

    let offered =
        |spool: &Spool| -> Vec<u64> { spool.next_escrows().map(|entry| entry.number).collect() };
    assert_eq!(offered(&spool), [first_number, other_number]);

    spool.delivered(first_number, &receipt(&first)).unwrap();
    assert_eq!(offered(&spool), [second_number, other_number]);
    assert_eq!(spool.receipts_of(volume(1)).unwrap(), [KeyVersion::new(1)]);
}

#[test]
fn only_the_last_rejected_key_of_a_volume_is_kept() {
    let fs = disk();
    let mut spool = Spool::open(fs.clone(), dir(), DEVICE).unwrap();

    let others = (2..=11).map(|volume| (volume, 1));
    // More entries than the spool can hold.
    for (volume, version) in others.chain((1..=250).map(|version| (1, version))) {
        let number = spool.put_escrow(&sealed(volume, version), NOW).unwrap();
        spool.set_aside(number).unwrap();
    }

    drop(spool);
    let spool = Spool::open(fs, dir(), DEVICE).unwrap();
    let refused: Vec<_> = spool.refused().map(|entry| entry.sealed.version().get()).collect();
    assert_eq!((refused.len(), refused.last(), spool.waiting().count()), (11, Some(&250), 0));
}

#[test]
fn a_version_that_is_not_the_next_is_refused() {
    let mut spool = open(&disk());
    spool.put_escrow(&sealed(1, 2), NOW).unwrap();

    for version in [1, 2] {
        let refused = spool.put_escrow(&sealed(1, version), NOW).unwrap_err();
        assert!(matches!(refused, SpoolError::VersionAlreadyPending { .. }), "{refused}");
    }

    let other = SealedEscrow::from_message(ClusterId::from_bytes([7; 16]), request(1, 3)).unwrap();
    let refused = spool.put_escrow(&other, NOW).unwrap_err();
    assert!(matches!(refused, SpoolError::ForeignCluster(_)), "{refused}");
    assert_eq!(spool.waiting().count(), 1);
}

#[test]
fn full_spool_rejects_new_keys_and_drops_none() {
    let mut spool = open(&disk());
    for number in 0..MAX_ESCROWS {
        let version = u8::try_from(number % 64 + 1).unwrap();
        spool.put_escrow(&sealed(u8::try_from(number / 64).unwrap() + 1, version), NOW).unwrap();
    }

    let refused = spool.put_escrow(&sealed(200, 1), NOW).unwrap_err();
    assert!(refused.to_string().contains("256 keys are pending"), "{refused}");
    assert_eq!(spool.waiting().count(), MAX_ESCROWS);
}

#[test]
fn spool_is_limited_to_four_mebibytes_of_keys() {
    let mut spool = open(&disk());
    let mut taken: u8 = 0;

    let refused = loop {
        match spool.put_escrow(&with_package(taken + 1, 64 * 1024), NOW) {
            Ok(_) => taken += 1,
            Err(error) => break error,
        }
    };

    assert!(matches!(refused, SpoolError::Full { .. }), "{refused}");
    // 64 packages of 64 KiB are 4 MiB; with the framing overhead, the last one exceeds the limit.
    assert_eq!(taken, 63);
    spool.put_escrow(&sealed(200, 1), NOW).unwrap();
}

#[test]
fn entries_of_another_device_are_rejected_and_never_sent() {
    let fs = disk();
    open(&fs).put_escrow(&sealed(1, 1), NOW).unwrap();

    let other = DeviceId::from_bytes([0xee; 16]);
    let mut cloned = Spool::open(fs.restart(), dir(), other).unwrap();
    assert_eq!(cloned.waiting().count(), 0);
    let named: Vec<_> = cloned.damaged().iter().map(|file| file.damage.clone()).collect();
    assert_eq!(named, [Damage::ForeignDevice(DEVICE)]);

    let refused = cloned.put_escrow(&sealed(1, 1), NOW).unwrap_err();
    assert!(matches!(refused, SpoolError::ForeignDevice(DEVICE)), "{refused}");
    let refused = cloned.put_report(report("fd-0007"), NOW).unwrap_err();
    assert!(matches!(refused, SpoolError::ForeignDevice(DEVICE)), "{refused}");
}

#[test]
fn entry_with_any_flipped_bit_is_reported_and_never_sent() {
    let fs = disk();
    let number = open(&fs).put_escrow(&sealed(1, 1), NOW).unwrap();
    let path = dir().join(format!("escrows/{number:016x}.sealed"));

    for offset in 0..fs.file_len(&path).unwrap() {
        let corrupt = fs.restart();
        corrupt.flip_bit(&path, offset, u8::try_from(offset % 8).unwrap()).unwrap();

        let mut spool = open(&corrupt);
        assert_eq!(spool.waiting().count(), 0, "byte {offset}");
        assert_eq!(spool.damaged().len(), 1, "byte {offset}");

        // The damaged file is never overwritten either.
        assert!(spool.put_escrow(&sealed(1, 1), NOW).unwrap() > number);
        assert!(corrupt.exists(&path).unwrap());
    }
}

#[test]
fn newer_format_and_unrelated_files_are_reported_as_damaged() {
    let fs = disk();
    drop(open(&fs));
    let put = |name: &str, bytes: &[u8]| {
        fs.write_atomically(&dir().join("escrows").join(name), bytes).unwrap();
    };

    let mut later = SpooledEscrow::encode(&sealed(1, 1), NOW);
    later[4] = 2;
    put("0000000000000001.sealed", &later);
    put("0000000000000002.sealed", b"short");
    put("0000000000000003.sealed", b"something else altogether");
    put("notes.txt", b"");
    let reported = SpooledReport { number: 1, created_at: NOW, request: report("h") };
    put("0000000000000004.sealed", &reported.encode());

    let spool = open(&fs);
    let damage: Vec<_> = spool.damaged().iter().map(|file| file.damage.to_string()).collect();

    assert!(damage[0].contains("format 2"), "{damage:?}");
    assert!(damage[1].contains("not a spool entry"), "{damage:?}");
    assert!(damage[2].contains("not a spool entry"), "{damage:?}");
    assert!(damage[3].contains("kind 2"), "{damage:?}");
    assert!(damage[4].contains("not a spool entry"), "{damage:?}");
    assert_eq!(spool.waiting().count(), 0);
}

#[test]
fn only_the_newest_report_is_kept() {
    let fs = disk();
    let mut spool = open(&fs);
    let first = spool.put_report(report("old"), NOW).unwrap();
    let second = spool.put_report(report("new"), NOW).unwrap();

    // The response to the first report arrives late.
    spool.report_delivered(first);
    drop(spool);

    let fs = fs.crash(Survivors::None);
    let mut spool = open(&fs);
    assert_eq!(spool.report().unwrap().request.host_name, "new");

    spool.report_delivered(second);
    drop(spool);
    assert_eq!(open(&fs.crash(Survivors::None)).report(), None);
}

#[test]
fn spool_rejects_writes_on_a_full_disk_and_recovers() {
    let fs = disk();
    let mut spool = open(&fs);
    spool.put_report(report("before"), NOW).unwrap();

    fs.set_capacity(Some(fs.used_bytes() + 10));
    for _ in 0..3 {
        let refused = spool.put_escrow(&sealed(1, 1), NOW).unwrap_err();
        assert!(
            matches!(&refused, SpoolError::Io(error) if error.kind() == io::ErrorKind::StorageFull)
        );
        spool.put_report(report("after"), NOW).unwrap();
    }
    assert_eq!(spool.report().unwrap().request.host_name, "after", "it is sent from memory");

    fs.set_capacity(None);
    spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    assert_eq!(spool.broken(), None);

    drop(spool);
    assert_eq!(open(&fs).report().unwrap().request.host_name, "before");
}

#[test]
fn failed_fsync_blocks_writes_until_the_spool_is_reopened() {
    for sync in 1..=2 {
        let fs = disk();
        let mut spool = open(&fs);
        fs.fail_sync(sync);

        assert!(spool.put_escrow(&sealed(1, 1), NOW).is_err());
        assert!(spool.broken().is_some());

        let refused = spool.put_escrow(&sealed(1, 1), NOW).unwrap_err();
        assert!(matches!(refused, SpoolError::Broken(_)), "{refused}");

        drop(spool);
        open(&fs.restart()).put_escrow(&sealed(1, 2), NOW).unwrap();
    }
}

#[test]
fn delivered_entry_is_not_pending_even_if_file_removal_fails() {
    let fs = disk();
    let mut spool = open(&fs);
    let escrow = sealed(1, 1);
    let number = spool.put_escrow(&escrow, NOW).unwrap();

    // The file has already been removed externally, so the spool's own removal fails.
    fs.remove_file(&dir().join(format!("escrows/{number:016x}.sealed"))).unwrap();
    spool.delivered(number, &receipt(&escrow)).unwrap();
    assert_eq!(spool.waiting().count(), 0);
}

#[test]
fn receipt_for_another_key_removes_no_entry() {
    let mut spool = open(&disk());
    let escrow = sealed(1, 1);
    let number = spool.put_escrow(&escrow, NOW).unwrap();
    let other_bytes = SealedEscrow::from_message(
        CLUSTER,
        v1::EscrowRecoveryKeyRequest {
            sealed_key: Some(sealed_part(77, 87)),
            ..escrow.message().clone()
        },
    );

    for other in [sealed(1, 2), sealed(2, 1), other_bytes.unwrap()] {
        let refused = spool.delivered(number, &receipt(&other)).unwrap_err();
        assert!(matches!(refused, SpoolError::ForeignReceipt(_)), "{refused}");
    }

    let refused = spool.delivered(number + 1, &receipt(&escrow)).unwrap_err();
    assert!(matches!(refused, SpoolError::NoSuchEntry(_)), "{refused}");
    assert_eq!(spool.waiting().count(), 1);
}

#[test]
fn rejected_key_is_removed_once_a_later_key_has_a_receipt() {
    let fs = disk();
    let mut spool = open(&fs);
    let stale = spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    let other = spool.put_escrow(&sealed(2, 1), NOW).unwrap();
    spool.set_aside(stale).unwrap();
    spool.set_aside(other).unwrap();

    let next = sealed(1, 2);
    let number = spool.put_escrow(&next, NOW).unwrap();
    spool.delivered(number, &receipt(&next)).unwrap();
    drop(spool);

    let spool = open(&fs.crash(Survivors::None));
    let left: Vec<_> = spool.refused().map(|entry| entry.number).collect();
    assert_eq!(left, [other]);
    assert_eq!(spool.waiting().count(), 0);
}

#[test]
fn two_agents_cannot_share_a_spool() {
    let fs = disk();
    let first = open(&fs);
    let second = Spool::open(fs.clone(), dir(), DEVICE).unwrap_err();
    assert!(matches!(second, SpoolError::InUse { .. }), "{second}");

    drop(first);
    drop(open(&fs));
}

#[test]
fn changing_the_device_id_discards_pending_entries() {
    let fs = disk();
    let mut spool = open(&fs);
    let refused = spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    spool.set_aside(refused).unwrap();
    spool.put_escrow(&sealed(2, 1), NOW).unwrap();
    spool.put_report(report("fd-0007"), NOW).unwrap();

    let next = DeviceId::from_bytes([0xd2; 16]);
    spool.set_device_id(next);

    let is_empty = |spool: &Spool| {
        spool.waiting().count() + spool.refused().count() == 0 && spool.report().is_none()
    };
    assert!(is_empty(&spool) && spool.device() == next);

    let foreign = spool.put_escrow(&sealed(2, 1), NOW);
    assert!(matches!(foreign, Err(SpoolError::ForeignDevice(DEVICE))), "{foreign:?}");

    drop(spool);
    let spool = Spool::open(fs.crash(Survivors::None), dir(), next).unwrap();
    assert!(is_empty(&spool) && spool.damaged().is_empty());
}
