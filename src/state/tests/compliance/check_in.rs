//! Tests of check-ins, which repeat a device's last report.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

/// Returns a batch with a check-in for each pair of a device and a digest.
pub(in crate::tests) fn check_ins(
    list: &[(u8, u64)],
    certificate: Option<PresentedCertificate>,
) -> CommandBody {
    let check_in = |(number, digest): &(u8, u64)| CheckIn {
        device: device(*number),
        digest: *digest,
        certificate,
        address: None,
    };
    CommandBody::CheckIns(list.iter().map(check_in).collect())
}

fn report(device_number: u8) -> CommandBody {
    let volumes = [
        (device_number, EncryptionState::Encrypted),
        (device_number + 100, EncryptionState::NotEncrypted),
    ];
    let volumes = volumes.map(|(volume_number, state)| compliance(volume_number, state)).into();
    CommandBody::ReportCompliance(ReportCompliance {
        run: Some(9),
        ..report_of(device_number, volumes)
    })
}

fn digest_of(response: &Accepted) -> u64 {
    let Accepted::Reported { digest: Some(digest), .. } = response else { panic!("{response:?}") };
    *digest
}

/// Returns a state machine in which device 1 has a key and has reported, and the report's digest.
fn reported() -> (Rig, u64) {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig.escrow(escrow_of(1, 9, 9, 0, 9));

    let digest = digest_of(&rig.accept(agent(1), report(1)));
    rig.now += 1000;
    (rig, digest)
}

fn send(rig: &mut Rig, body: CommandBody) -> Vec<Accepted> {
    let Accepted::CheckedIn(results) = rig.accept(node(2), body) else { panic!() };
    results
}

/// Returns the records of all tables except those that depend on the kind of the command.
fn records(rig: &Rig) -> Vec<(Table, Record)> {
    let mut records = rig.store().records();
    records.retain(|(table, _)| !matches!(table, Table::Meta | Table::Requests | Table::Audit));
    records
}

#[test]
fn a_check_in_has_the_effect_and_the_response_of_the_repeated_report() {
    let events: [fn(&mut Rig); 4] = [
        |_| {},
        |rig| drop(rig.disclose(1, 0)),
        |rig| drop(rig.accept(operator(ROOT), change_state(1, Transition::Retire))),
        |rig| drop(rig.accept(operator(ROOT), crate::tests::devices::users::remove("eve"))),
    ];

    for (number, event) in events.into_iter().enumerate() {
        let (mut full, _) = reported();
        let (mut short, _) = reported();
        let mut digest = 0;
        for rig in [&mut full, &mut short] {
            event(rig);
            digest = digest_of(&rig.accept(agent(1), report(1)));
        }

        for _ in 0..3 {
            full.now += DAY_MS;
            short.now += DAY_MS;
            let expected = full.accept(agent(1), report(1));
            let results = send(&mut short, check_ins(&[(1, digest)], None));

            digest = digest_of(&expected);
            assert_eq!(results, [expected], "event {number}");
            assert_eq!(records(&short), records(&full), "event {number}");
        }
    }
}

#[test]
fn a_check_in_writes_only_its_device_and_cannot_be_repeated() {
    let (mut rig, digest) = reported();

    let changes = rig.changes(|rig| {
        let results = send(rig, check_ins(&[(2, digest), (1, digest), (1, digest)], None));
        let is_stored: Vec<_> = results.iter().map(|result| *result != Accepted::Nothing).collect();
        assert_eq!(is_stored, [false, true, false]);
    });

    assert_eq!(changes, [(Table::Meta, 1), (Table::Devices, 1)]);
}

#[test]
fn a_change_of_the_device_or_a_denial_requires_a_full_report() {
    let events: [fn(&mut Rig); 5] = [
        |rig| drop(rig.disclose(1, 0)),
        |rig| drop(rig.escrow(escrow_of(1, 1, 2, 1, 2))),
        |rig| drop(rig.accept(agent(1), CommandBody::ReportCompliance(report_of(1, vec![])))),
        |rig| drop(rig.accept(operator(ROOT), change_state(1, Transition::MarkLost))),
        |rig| drop(rig.accept(operator(ROOT), deny(&agent(1).to_string()))),
    ];

    for (number, event) in events.into_iter().enumerate() {
        let (mut rig, digest) = reported();
        event(&mut rig);
        rig.now += 1000;

        let changes = rig.changes(|rig| {
            let results = send(rig, check_ins(&[(1, digest)], None));
            assert_eq!(results, [Accepted::Nothing], "event {number}");
        });

        assert_eq!(changes, [(Table::Meta, 1)], "event {number}");
    }
}

#[test]
fn a_repeated_report_returns_no_digest() {
    let (mut rig, _) = reported();
    let [first, second] = [0, 1].map(|_| rig.send(agent(1), 777, report(1)).outcome.unwrap());

    digest_of(&first);
    assert!(matches!(second, Accepted::Reported { digest: None, .. }), "{second:?}");
}

#[test]
fn only_a_node_proposes_check_ins_and_at_most_128_in_one_entry() {
    let (mut rig, digest) = reported();
    let rejection = rig.refuse(agent(2), check_ins(&[(1, digest)], None));
    assert!(matches!(rejection, Rejection::NotGranted { .. }), "{rejection:?}");

    assert_eq!(send(&mut rig, check_ins(&[(3, 1); 128], None)).len(), 128);
    rig.assert_undecodable(node(1), check_ins(&[(3, 1); 129], None));
}
