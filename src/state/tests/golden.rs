//! Golden tests: the stored bytes of fixed histories, as version 1 wrote them. Any difference is a
//! format change. Released clusters hold these bytes, so keep them readable and add a golden file
//! for the new version.
//!
//! With `HOLDFAST_UPDATE_GOLDEN=1`, the tests rewrite the files that differ. Review the difference,
//! and run the tests again without the variable.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

/// The golden file for the base history, which has the most common commands.
const BASE: &str = "store-v1.txt";
/// The golden file for the deny-list: fields and records that a history without denials does not
/// have.
const DENIALS: &str = "store-v1-denials.txt";
/// The golden file for root key shares, sealing and rotation.
const OPERATOR: &str = "store-v1-operator.txt";

/// The golden file for enrolment.
const ENROLMENT: &str = "store-v1-enrolment.txt";
/// The golden file for policy quotas, approvals and mass recovery.
const CONTROLS: &str = "store-v1-controls.txt";

/// The golden file for device groups, grants that are limited to groups, and imports.
const GROUPS: &str = "store-v1-groups.txt";

/// The golden file for withdrawn agent CAs and root key transfers between nodes.
const WITHDRAWAL: &str = "store-v1-withdrawal.txt";

/// The golden file for the renewal of the escrow signer's certificate.
const SIGNER: &str = "store-v1-signer.txt";

/// The golden file for users who authenticate with an access token.
const OIDC: &str = "store-v1-oidc.txt";

/// The golden file for compliance policies and exemptions.
const COMPLIANCE: &str = "store-v1-compliance.txt";

/// The golden file for the erasure of a user.
const ERASURE: &str = "store-v1-erasure.txt";
const RETENTION: &str = "store-v1-retention.txt";

/// The golden file for the settings and their history.
const SETTINGS_FILE: &str = "store-v1-settings.txt";

/// The golden file for a rotation that waits for a new passphrase.
const DEFERRAL: &str = "store-v1-deferral.txt";

/// The golden file for an order to replace a stale TPM enrolment.
const TPM_ORDER: &str = "store-v1-tpm-order.txt";

/// The golden file for keys imported from other systems.
const IMPORTS: &str = "store-v1-imports.txt";

fn command(actor: Actor, id: u64, body: CommandBody) -> Command {
    Command {
        salt: Default::default(),
        address: None,
        actor,
        certificate: None,
        claims: Default::default(),
        request_id: request(id),
        time: at(1_700_000_000_000 + id),
        body,
    }
}

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/state/golden").join(file)
}

fn read_golden(file: &str) -> String {
    std::fs::read_to_string(golden_path(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Asserts that a golden file contains `written`, after rewriting the file if that was requested.
fn assert_golden_text(file: &str, written: &str) {
    let path = golden_path(file);
    let update = std::env::var_os("HOLDFAST_UPDATE_GOLDEN").is_some_and(|value| value == "1");
    if update && !std::fs::read_to_string(&path).is_ok_and(|stored| stored == written) {
        std::fs::File::create(path).unwrap().write_all(written.as_bytes()).unwrap();
    }
    assert!(
        read_golden(file) == written,
        "the stored format differs from {file}; if that is intended, run the test with \
         HOLDFAST_UPDATE_GOLDEN=1. This is written now:\n{written}"
    );
}

/// Applies a history, and asserts that the written bytes match the golden file and can be decoded.
fn assert_matches_golden(rig: &mut Rig, history: &[Command], file: &str) {
    let written = written_by(rig, history.to_vec()) + &records(rig);
    assert_golden_text(file, &written);
    let commands = written.lines().filter_map(|line| line.strip_prefix("command "));
    let commands = commands.map(|line| codec::decode_command(&hex::decode(line).unwrap().into()));
    assert_eq!(commands.collect::<Result<Vec<_>, _>>().unwrap(), history);
    for line in written.lines().filter_map(|line| line.strip_prefix("applied ")) {
        codec::decode_applied(&hex::decode(line).unwrap().into()).unwrap();
    }
}

/// Returns a history with one command of each kind, and some that are rejected.
fn history() -> Vec<Command> {
    let mut with_package = escrow_of(1, 1, 2, 1, 0x22);
    with_package.package = Some(sealed(1, 0x33));
    with_package.protector_kind = ProtectorKind::Luks2RecoveryKey;
    let refusal = RefusalCount {
        actor_name: Default::default(),
        address: None,
        actor: agent(9),
        action: name("EscrowRecoveryKey"),
        reason: name("FOREIGN_DEVICE"),
        count: 12,
        device: None,
    };
    let bodies = [
        (operator(ROOT), bootstrap()),
        (operator(ROOT), grant(HUGO, Role::HelpDesk)),
        (operator(ROOT), grant(ODO, Role::Auditor)),
        (agent(1), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 0x11))),
        (
            agent(1),
            CommandBody::ReportCompliance(report_of(
                1,
                vec![holdfast_core::domain::VolumeCompliance {
                    failure: Some(holdfast_core::domain::VolumeFailure::lossy(0x8031_0018, "TPM")),
                    ..compliance(2, EncryptionState::NotEncrypted)
                }],
            )),
        ),
        (operator(HUGO), CommandBody::FindKeys(FindQuery::Prefix(protector(1).prefix()))),
        (operator(HUGO), CommandBody::FindKeys(FindQuery::Volume(device(1), volume(1)))),
        (operator(HUGO), disclose_of(1, 0, Some("eve"))),
        (agent(1), CommandBody::Escrow(with_package)),
        (agent(1), CommandBody::Escrow(escrow_of(1, 1, 2, 0, 0x44))),
        (operator(HUGO), disclose_of(1, 1, Some("eve"))),
        (operator(ODO), CommandBody::AuditRead { details: note("1 to 9") }),
        (operator(ROOT), revoke(ODO, Role::Auditor)),
        (node(2), CommandBody::Refusals(vec![refusal])),
        (operator(ROOT), CommandBody::ClusterChange { details: note("add node/4") }),
    ];
    bodies.into_iter().zip(1..).map(|((actor, body), id)| command(actor, id, body)).collect()
}

/// Returns a history of denials, some of them rejected, and of commands from denied actors.
fn denial_history() -> Vec<Command> {
    let by_certificate = DenialSubject::Certificate(fingerprint(7)).to_string();
    let bodies = [
        (operator(ROOT), 0, bootstrap()),
        (agent(1), 8, CommandBody::ReportCompliance(report_of(1, Vec::new()))),
        (operator(ROOT), 6, deny("agent/01010101-0101-0101-0101-010101010101")),
        (operator(ROOT), 6, deny("operator/hugo")),
        (operator(ROOT), 6, deny(&by_certificate)),
        (operator(ROOT), 6, deny("operator/root")),
        (operator(ROOT), 6, deny("node/1")),
        (operator(ROOT), 7, allow("operator/hugo")),
        (operator(ROOT), 6, allow("operator/hugo")),
        (agent(1), 8, CommandBody::Escrow(escrow_of(1, 1, 1, 0, 0x11))),
    ];
    let numbered = bodies.into_iter().zip(1..);
    let commands = numbered.map(|((actor, shown, body), id)| Command {
        certificate: certificate(shown),
        ..command(actor, id, body)
    });
    commands.collect()
}

#[test]
fn denials_match_the_golden_file() {
    let mut rig = Rig::empty();
    rig.entry(membership(b"voters", &[1, 2]));
    assert_matches_golden(&mut rig, &denial_history(), DENIALS);
    assert_eq!(query::denials(rig.store(), None, 9).unwrap().len(), 2);
}

/// Returns a history with a split root key, seals and unseals, a new epoch, re-encrypted keys and a
/// new root key. Some commands are rejected.
fn operator_history() -> Vec<Command> {
    let bodies = [
        (operator(ROOT), bootstrap_with_shares()),
        (operator(ROOT), grant(HUGO, Role::HelpDesk)),
        (agent(1), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 0x11))),
        (operator(ROOT), seal("incident")),
        (operator(HUGO), disclose_of(1, 0, Some("eve"))),
        (operator(HUGO), unseal(1)),
        (operator(HUGO), unseal_by_shares(0)),
        (operator(HUGO), unseal_by_shares(1)),
        (operator(ROOT), seal("once more")),
        (operator(ROOT), unseal(2)),
        (operator(ROOT), rotate(2)),
        (operator(ROOT), reseal_of(1, 1, sealed(1, 0x11), 2, 0x22)),
        (operator(ROOT), rekey(1, 7, 2)),
        (operator(ROOT), rotate(3)),
        (operator(ROOT), seal("and again")),
    ];
    bodies.into_iter().zip(1..).map(|((actor, body), id)| command(actor, id, body)).collect()
}

#[test]
fn seals_and_rotation_match_the_golden_file() {
    let mut rig = Rig::empty();
    assert_matches_golden(&mut rig, &operator_history(), OPERATOR);
    assert_eq!(query::seal(rig.store()).unwrap().unwrap().reason, name("and again"));
}

/// Returns a history with an agent CA, tokens, enrolments and renewals. Some commands are rejected.
fn enrolment_history() -> Vec<Command> {
    let day = 86_400_000;
    let begin = 1_700_000_000_000;
    let bodies = [
        (operator(ROOT), 0, 0, bootstrap()),
        (operator(ROOT), 0, 0, agent_ca(1, 0xca)),
        (operator(ROOT), 0, 0, agent_ca(1, 0xcb)),
        (operator(ROOT), 0, 0, issue_for(1, group("berlin", 1))),
        (operator(ROOT), 0, 0, issue_for(1, group("berlin", 1))),
        (operator(ROOT), 0, 0, issue_for(2, group("berlin", 2))),
        (node(1), 0, 0, enrol_of(1, 2, 1, 0x11)),
        (node(1), 0, 0, enrol_of(1, 1, 1, 0x11)),
        (node(1), 0, 0, enrol_of(1, 1, 2, 0x12)),
        (node(2), 0, 0, enrol_of(2, 1, 2, 0x13)),
        (node(2), 0, 0, enrol_of(2, 2, 2, 0x14)),
        (node(2), 0, 0, enrol_of(9, 3, 2, 0x15)),
        (operator(ROOT), 0, 0, CommandBody::RevokeToken(token_id(2))),
        (operator(ROOT), 0, 0, issue_for(3, group("berlin", 2))),
        (node(2), 0, 0, enrol_of(2, 3, 2, 0x16)),
        (agent(1), 7, day, renew_of(1, 3, 0x21, begin)),
        (agent(1), 7, 61 * day, renew_of(1, 3, 0x22, begin)),
        (node(2), 0, 61 * day, enrol_of(3, 3, 2, 0x17)),
    ];
    let numbered = bodies.into_iter().zip(1..);
    let commands = numbered.map(|((actor, shown, later, body), id)| {
        let command = command(actor, id, body);
        let time = at(command.time.as_millis() + later);
        Command { certificate: certificate(shown), time, ..command }
    });
    commands.collect()
}

#[test]
fn enrolment_matches_the_golden_file() {
    let mut rig = Rig::empty();
    assert_matches_golden(&mut rig, &enrolment_history(), ENROLMENT);
    assert_eq!(query::tokens(rig.store(), None, 9).unwrap().len(), 3);
    assert_eq!(rig.machine.meta().enrolled, 2);
}

/// Returns a history with device groups, grants for them, and imports. Some commands are rejected.
fn group_history() -> Vec<Command> {
    let bodies = [
        (operator(ROOT), bootstrap()),
        (operator(ROOT), agent_ca(1, 0xca)),
        (operator(ROOT), issue_for(1, group("berlin", 2))),
        (operator(ROOT), issue_for(2, group("munich", 2))),
        (node(1), enrol_of(1, 1, 1, 0x11)),
        (node(1), enrol_of(2, 1, 1, 0x12)),
        (operator(ROOT), register(2, "vip")),
        (operator(ROOT), add_to_group(2, "berlin")),
        (operator(ROOT), remove_from_group(2, "vip")),
        (operator(ROOT), remove_from_group(1, "munich")),
        (operator(ROOT), grant_for(HUGO, Role::HelpDesk, &["berlin", "vip"])),
        (operator(ROOT), grant_for(MIA, Role::DataMigration, &["berlin"])),
        (operator(HUGO), add_to_group(3, "berlin")),
        (operator(MIA), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 0x11))),
        (operator(MIA), CommandBody::Escrow(escrow_of(3, 1, 2, 0, 0x22))),
        (agent(3), CommandBody::Escrow(escrow_of(3, 1, 2, 0, 0x22))),
        (operator(HUGO), CommandBody::FindKeys(FindQuery::Device(device(1)))),
        (
            agent(1),
            CommandBody::ReportCompliance(ReportCompliance {
                host_name: name("renamed"),
                run: Some(7),
                ..report_of(1, Vec::new())
            }),
        ),
        (operator(HUGO), CommandBody::FindKeys(FindQuery::Term(term("SN-1")))),
        (operator(HUGO), disclose_of(1, 0, Some("eve"))),
        (operator(HUGO), disclose_of(2, 0, Some("eve"))),
        (agent(1), CommandBody::Escrow(escrow_of(1, 1, 3, 1, 0x33))),
        (operator(MIA), CommandBody::Escrow(escrow_of(1, 1, 4, 2, 0x44))),
        (operator(ROOT), grant(HUGO, Role::HelpDesk)),
        (
            agent(3),
            super::devices::users::report(3, &["eve"], &[("CORP\\ivan", 1), ("PC-3\\ivan", 2)]),
        ),
        (agent(1), super::devices::users::report(1, &["eve"], &[])),
        (operator(ROOT), super::devices::users::assign("CORP\\maria")),
        (operator(ROOT), super::devices::users::remove("eve")),
    ];
    bodies.into_iter().zip(1..).map(|((actor, body), id)| command(actor, id, body)).collect()
}

#[test]
fn groups_match_the_golden_file() {
    let mut rig = Rig::empty();
    assert_matches_golden(&mut rig, &group_history(), GROUPS);
    let groups = |d| query::groups_of(rig.store(), device(d)).unwrap().len();
    assert_eq!([1, 2, 3].map(groups), [1, 1, 0]);
    let mia = query::granted(rig.store(), &operator(MIA), &LoginClaims::default()).unwrap();
    assert_eq!(mia.scope(Right::ImportKeys), Some(reach(&["berlin"])));
}

#[test]
fn grants_stored_without_groups_cover_all_devices() {
    let value = |line: &str| Bytes::from(hex::decode(line.rsplit(' ').next().unwrap()).unwrap());
    let golden = read_golden(BASE);
    let grants = golden.lines().filter(|line| line.starts_with("record 6 "));
    let mut seen = 0;
    for line in grants {
        let key = hex::decode(line.split(' ').nth(2).unwrap()).unwrap();
        let grant: Grant = codec::decode(&key, &value(line)).unwrap();
        assert_eq!(grant.reach, DeviceScope::ALL);
        seen += 1;
    }
    assert_eq!(seen, 2);
}

/// Returns a history with a device under dual control, requests, decisions, and disclosures by
/// approval, by quota and in a mass recovery. Some commands are rejected.
fn controls_history() -> Vec<Command> {
    let hour = 3_600_000;
    let small = |parts: &mut PolicyParts| {
        (parts.requester_hour, parts.requester_day, parts.cluster_hour) = (1, 2, 2);
        parts.dual_control = ["berlin".parse().unwrap()].into();
    };
    let quota = || disclose_of(1, 0, Some("eve"));
    let bodies = [
        (operator(ROOT), 0, bootstrap()),
        (operator(ROOT), 0, grant(HUGO, Role::HelpDesk)),
        (operator(ROOT), 0, grant(ADA, Role::AdvancedHelpDesk)),
        (operator(ROOT), 0, grant(RUTH, Role::Administrator)),
        (operator(ROOT), 0, agent_ca(1, 0xca)),
        (operator(ROOT), 0, issue_for(1, group("berlin", 1))),
        (node(1), 0, enrol_of(1, 2, 1, 0x11)),
        (agent(1), 0, CommandBody::Escrow(escrow_of(1, 1, 1, 0, 0x11))),
        (agent(2), 0, CommandBody::Escrow(escrow_of(2, 1, 4, 0, 0x22))),
        (operator(ROOT), 0, set_policy(1, small)),
        (operator(ROOT), 0, CommandBody::SetMode(Mode::TwoPerson)),
        (operator(RUTH), 0, CommandBody::ApproveChange(1)),
        (operator(ROOT), 0, set_policy(0, small)),
        (operator(RUTH), 0, CommandBody::ApproveChange(2)),
        (operator(HUGO), 0, disclose_of(4, 0, Some("eve"))),
        (operator(HUGO), 0, quota()),
        (operator(HUGO), 0, quota()),
        (operator(HUGO), hour, request_approval(4)),
        (operator(HUGO), hour, decide_approval(1, true)),
        (operator(ADA), hour, decide_approval(1, true)),
        (operator(HUGO), hour, disclose_by(4, 1)),
        (operator(HUGO), hour, disclose_by(4, 1)),
        (operator(HUGO), hour, request_approval(1)),
        (operator(ROOT), hour, decide_approval(2, false)),
        (operator(HUGO), hour, request_approval(1)),
        (operator(ROOT), hour, decide_approval(3, true)),
        (operator(HUGO), 3 * hour, disclose_by(1, 3)),
        (operator(HUGO), 3 * hour, request_approval(1)),
        (operator(ROOT), 3 * hour, start_mass_recovery(60)),
        (operator(ROOT), 3 * hour, CommandBody::ApproveChange(3)),
        (operator(RUTH), 3 * hour, CommandBody::ApproveChange(3)),
        (operator(HUGO), 3 * hour, quota()),
        (operator(ROOT), 3 * hour, start_mass_recovery(60)),
        (operator(RUTH), 3 * hour, CommandBody::EndMassRecovery(1)),
        (operator(RUTH), 3 * hour, CommandBody::EndMassRecovery(1)),
        (operator(ADA), 3 * hour, quota()),
        (operator(ROOT), 3 * hour, grant(ODO, Role::HelpDesk)),
        (operator(ROOT), 3 * hour, grant(MIA, Role::HelpDesk)),
        (operator(ROOT), 3 * hour, remove_from_group(2, "berlin")),
        (operator(ROOT), 4 * hour, set_policy(1, |_| {})),
        (operator(RUTH), 4 * hour, CommandBody::ApproveChange(4)),
        (operator(RUTH), 4 * hour, CommandBody::CancelChange(5)),
        (node(1), 27 * hour, CommandBody::ApplyDueChanges),
        (operator(ROOT), 27 * hour, change_state(1, Transition::Retire)),
        (operator(ROOT), 27 * hour, change_state(1, Transition::PlaceHold)),
        (operator(ROOT), 27 * hour, change_state(1, Transition::MarkLost)),
        (operator(ROOT), 27 * hour, change_state(1, Transition::MarkFound)),
        (operator(ROOT), 27 * hour, change_state(1, Transition::LiftHold)),
        (node(1), 27 * hour, CommandBody::RetireSilentDevices(vec![device(2)])),
        (operator(ODO), 27 * hour, CommandBody::AuditEvidence(device(1))),
    ];
    let numbered = bodies.into_iter().zip(1..);
    let commands = numbered.map(|((actor, later, body), id)| {
        let command = command(actor, id, body);
        Command { time: at(command.time.as_millis() + later), ..command }
    });
    commands.collect()
}

#[test]
fn quotas_and_approvals_match_the_golden_file() {
    let mut rig = Rig::empty();
    assert_matches_golden(&mut rig, &controls_history(), CONTROLS);
    let states = query::approvals(rig.store(), None, 9).unwrap();
    let states: Vec<_> = states.into_iter().map(|approval| approval.state).collect();
    use ApprovalState::{Approved, Denied, Pending, Used};
    assert!(matches!(states[..], [Used { .. }, Denied, Approved, Pending]), "{states:?}");
    assert!(query::mass_recovery(rig.store()).unwrap().unwrap().ended.is_some());
    assert_eq!(query::disclosure_policy(rig.store()).unwrap().unwrap().revision, 1);
}

#[test]
fn oidc_commands_match_the_golden_file() {
    let mut rig = Rig::empty();
    assert_matches_golden(&mut rig, &super::access::oidc::history(), OIDC);
    assert_eq!(query::denials(rig.store(), None, 9).unwrap().len(), 1);
}

#[test]
fn ca_withdrawal_and_root_key_transfer_match_the_golden_file() {
    let mut rig = Rig::empty();
    rig.entry(membership(b"voters", &[1, 2]));
    assert_matches_golden(&mut rig, &super::enrolment::withdrawal::history(), WITHDRAWAL);
    assert_eq!(query::denials(rig.store(), None, 9).unwrap().len(), 1);
}

fn signer_history() -> Vec<Command> {
    let bodies = super::keyring::signer::history().into_iter().zip(1..);
    bodies.map(|((actor, body), id)| command(actor, id, body)).collect()
}

#[test]
fn signer_renewal_matches_the_golden_file() {
    let mut rig = Rig::empty();
    assert_matches_golden(&mut rig, &signer_history(), SIGNER);
}

#[test]
fn policies_and_exemptions_match_the_golden_file() {
    let mut rig = Rig::empty();
    let bodies = super::compliance::history().into_iter().zip(1..);
    let history = bodies.map(|((actor, body), id)| command(actor, id, body));
    assert_matches_golden(&mut rig, &history.collect::<Vec<_>>(), COMPLIANCE);
    assert_eq!(query::exemptions(rig.store(), None, 9).unwrap().len(), 4);
}

#[test]
fn an_erasure_matches_the_golden_file() {
    let mut rig = Rig::empty();
    let bodies = super::retention::erasure::history().into_iter().zip(1..);
    let history = bodies.map(|((actor, body), id)| {
        let command = command(actor, id, body);
        let time =
            at(command.time.as_millis() + super::retention::erasure::delay_ms(&command.body));
        Command { salt: Salt([id as u8; 16]), time, ..command }
    });
    assert_matches_golden(&mut rig, &history.collect::<Vec<_>>(), ERASURE);
    assert_eq!(query::erasures(rig.store()).unwrap()[0].stage, ErasureStage::Finished);
}

#[test]
fn settings_and_deletions_match_the_golden_file() {
    let mut rig = Rig::empty();
    let history =
        super::retention::history().into_iter().zip(1..).map(|((day, actor, body), id)| {
            let command = command(actor, id, body);
            Command { time: at(command.time.as_millis() + day * DAY_MS), ..command }
        });
    assert_matches_golden(&mut rig, &history.collect::<Vec<_>>(), RETENTION);
    assert_eq!((rig.machine.meta().keys_deleted, rig.machine.meta().deletions), (1, 1));
}

#[test]
fn settings_match_the_golden_file() {
    let mut rig = Rig::empty();
    let bodies = super::cluster::settings::history().into_iter().zip(1..);
    let history = bodies.map(|((actor, body), id)| command(actor, id, body));
    assert_matches_golden(&mut rig, &history.collect::<Vec<_>>(), SETTINGS_FILE);
    let settings = query::settings(rig.store(), &SettingGroup::ALL).unwrap();
    assert_eq!(["oidc.issuer", "mail.server"].map(|key| settings.get(key)), [Some("a"); 2]);
    assert_eq!(query::pending_changes(rig.store(), 0, 9).unwrap().len(), 1);
}

#[test]
fn tpm_order_matches_the_golden_file() {
    let bodies = super::compliance::tpm_order::history().into_iter().zip(1..);
    let history = bodies.map(|((actor, body), id)| command(actor, id, body));
    assert_matches_golden(&mut Rig::empty(), &history.collect::<Vec<_>>(), TPM_ORDER);
}

#[test]
fn deferred_rotation_matches_the_golden_file() {
    let mut rig = Rig::empty();
    let bodies = super::escrow::rotation::history().into_iter().zip(1..);
    let history = bodies.map(|((actor, body), id)| command(actor, id, body));
    assert_matches_golden(&mut rig, &history.collect::<Vec<_>>(), DEFERRAL);
    let hours = query::disclosed_key_hours(rig.store(), device(1)).unwrap();
    let found = query::device(rig.store(), device(1)).unwrap().unwrap();
    let until = found.volume(volume(1)).unwrap().rotation_deferred_until(hours);
    assert_eq!(until, Some(at(1_700_000_000_006 + 8 * 3_600_000)));
}

#[test]
fn imports_match_the_golden_file() {
    let mut rig = Rig::empty();
    // The second escrow marks the volume of the first as moved.
    let moved = [8, 9].map(|d| (agent(d), CommandBody::Escrow(escrow_of(d, 8, d, 0, d))));
    let bodies = super::escrow::import::history().into_iter().chain(moved).zip(1..);
    let history = bodies.map(|((actor, body), id)| command(actor, id, body));
    assert_matches_golden(&mut rig, &history.collect::<Vec<_>>(), IMPORTS);
    // The merge was undone, so the escrowed key and the two imported keys are separate again.
    for (id, count) in [(device(1), 1), (DeviceId::of_name("pc-1"), 2)] {
        let keys = query::key_history(rig.store(), id, None, None, 9, &DeviceScope::ALL).unwrap();
        assert_eq!(keys.len(), count);
    }
}

/// Returns the history's commands, responses and records, one per line.
fn written() -> String {
    let mut rig = Rig::empty();
    let mut out = written_by(&mut rig, history());
    rig.entry(Entry::Command(Bytes::from_static(b"\xff")));
    rig.entry(membership(b"more voters", &[1, 2, 3, 300]));
    rig.entry(membership(b"voters", &[1, 3, 4]));
    out.push_str(&records(&rig));
    out
}

fn written_by(rig: &mut Rig, history: Vec<Command>) -> String {
    let mut out = String::new();
    for command in history {
        let bytes = codec::encode_command(&command);
        let applied = rig.entry(Entry::Command(bytes.clone()));
        writeln!(out, "command {}", hex::encode(&bytes)).unwrap();
        writeln!(out, "applied {}", hex::encode(codec::encode_applied(&applied))).unwrap();
    }
    out
}

/// Returns the records and the state digest, one per line.
fn records(rig: &Rig) -> String {
    let mut out = String::new();
    for (table, (key, value)) in rig.store().records() {
        let (key, value) = (hex::encode(key), hex::encode(value));
        writeln!(out, "record {} {key} {value}", table.tag()).unwrap();
    }
    writeln!(out, "digest {}", hex::encode(rig.machine.meta().state_digest())).unwrap();
    out
}

#[test]
fn base_history_matches_the_golden_file() {
    assert_golden_text(BASE, &written());
}

#[test]
fn base_golden_file_can_be_decoded() {
    let unhex = |text: &str| Bytes::from(hex::decode(text).unwrap());
    let store = MemoryStore::default();
    let mut commands = Vec::new();
    let mut writes = WriteSet::default();
    for line in read_golden(BASE).lines() {
        let parts: Vec<_> = line.split(' ').collect();
        match parts[..] {
            ["command", hex] => commands.push(codec::decode_command(&unhex(hex)).unwrap()),
            ["applied", hex] => drop(codec::decode_applied(&unhex(hex)).unwrap()),
            ["record", tag, key, value] => {
                let table = Table::from_tag(tag.parse().unwrap()).unwrap();
                writes.0.insert((table, unhex(key)), Some(unhex(value)));
            }
            ["digest", _] => {}
            _ => panic!("{line}"),
        }
    }
    store.commit(writes).unwrap();
    assert_eq!(commands, history());
    let machine = Machine::open(std::sync::Arc::new(store)).unwrap();
    let meta = machine.meta();
    assert_eq!(Digest::recount(machine.store().records()), (meta.sum, meta.records));
    let store = machine.store().as_ref();
    let records = query::audit_records(store, 0, u64::MAX, 100).unwrap();
    assert_eq!(verify_chain(AuditPosition::default(), &records), Ok(meta.audit));
    assert_eq!(query::devices(store, None, 9).unwrap().len(), 1);
    assert_eq!(
        query::key_history(store, device(1), Some(volume(1)), None, 9, &DeviceScope::ALL)
            .unwrap()
            .len(),
        2
    );
    assert_eq!(query::package(store, protector(2), version(2)).unwrap(), Some(sealed(1, 0x33)));
    assert_eq!(query::grants(store, None, usize::MAX).unwrap().len(), 2);
    assert!(query::keyring(store).unwrap().is_some());
}
