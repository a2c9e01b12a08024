//! Tests of the audit log's forwarding progress and of client addresses in audit records.

use holdfast_core::domain::Role;

use crate::testing::*;
use crate::{Accepted, Command, CommandBody, Entry, Forwarded, codec, query};

#[test]
fn forwarding_progress_is_monotonic_bounded_and_not_audited() {
    let mut rig = Rig::ready();
    let last = rig.last_audit().sequence;
    assert!(last > 1);

    let mut note = |file, webhook| {
        let forwarded = Forwarded { file, webhook, ..Forwarded::default() };
        let done = rig.accept(node(1), CommandBody::NoteForwarded(forwarded));
        assert_eq!(rig.last_audit().sequence, last, "a record would have to be forwarded too");
        (done, query::forwarded(rig.store()).unwrap())
    };

    let (done, known) = note(2, 0);
    assert_eq!((done, known.file, known.webhook), (Accepted::Done { changed: true }, 2, 0));

    let (_, known) = note(1, 1);
    assert_eq!((known.file, known.webhook), (2, 1));

    let (_, known) = note(0, last + 7);
    assert_eq!((known.file, known.syslog, known.webhook), (2, 0, last));

    rig.refuse(operator(ROOT), CommandBody::NoteForwarded(known));
}

#[test]
fn undelivered_mail_stays_pending_until_a_note_that_covers_it_omits_it() {
    let mut rig = Rig::ready();
    for name in ["x", "y", "z"] {
        rig.accept(operator(ROOT), grant(name, Role::HelpDesk));
    }

    let mut note = |mail, pending: &[u64]| {
        let mail_pending = pending.iter().copied().collect();
        let forwarded = Forwarded { file: 1, mail, mail_pending, ..Forwarded::default() };
        rig.accept(node(1), CommandBody::NoteForwarded(forwarded));
        let known = query::forwarded(rig.store()).unwrap();
        (known.mail, Vec::from_iter(known.mail_pending))
    };

    assert_eq!(note(3, &[1, 3]), (3, vec![1, 3]));
    assert_eq!(note(0, &[]), (3, vec![1, 3]), "the note of another destination");
    assert_eq!(note(4, &[3, 4]), (4, vec![3, 4]));
    assert_eq!(note(3, &[1, 3]), (4, vec![3, 4]), "the late note of a former leader");
}

#[test]
fn audit_records_have_the_client_address() {
    let mut rig = Rig::ready();
    let address = Some("2001:db8::7".parse().unwrap());
    let command = Command {
        salt: Default::default(),
        address,
        actor: operator(ROOT),
        certificate: None,
        claims: Default::default(),
        request_id: request(900),
        time: at(rig.now),
        body: grant("zoe", Role::HelpDesk),
    };

    rig.entry(Entry::Command(codec::encode_command(&command))).outcome.unwrap();
    assert_eq!(rig.last_audit().address, address);
}
