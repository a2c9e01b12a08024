//! Lists the changes that a restore undoes, from audit records that were stored outside the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufReader;
use std::path::PathBuf;

use holdfast_cli::receipt::{failed, open};
use holdfast_client::console::{CliError, TextOutput, dash, time};
use holdfast_client::evidence::{RecordReader, SavedLine};
use holdfast_core::domain::{
    AuditAction, AuditOutcome, AuditRecord, CallerKind, CipherSuite, ClusterId, Timestamp,
    TokenBinding,
};
use holdfast_state::{StateMeta, Store, StoreError, query};
use serde::Serialize;

/// The sequence number and hash of an audit record. Several histories use the same numbers.
type RecordId = (u64, [u8; 32]);

/// The changes that audit files have and a backup lacks, and how complete that list is.
#[derive(Debug, Default, Serialize)]
pub(crate) struct LostChanges {
    /// The changes to repeat, oldest first.
    to_repeat: Vec<LostChange>,
    /// Number of records in the files that the backup lacks, whether or not they are changes.
    records: usize,
    /// Time of the newest record in the files. Later changes are unknown.
    known_until_ms: u64,
    /// Sequence numbers of the records whose predecessor is neither in the backup nor in the files.
    gaps_before: Vec<u64>,
    /// Whether the files hold different records with the same sequence number.
    several_histories: bool,
    /// For each file with lines that are not valid records: its name, their number and the first.
    damaged: Vec<String>,
}

/// One change that has to be repeated.
#[derive(Debug, Serialize)]
struct LostChange {
    sequence: u64,
    time_ms: u64,
    actor: String,
    action: &'static str,
    device_id: String,
    detail: String,
    /// The command that repeats the change, or that makes up for its loss.
    command: String,
}

/// The records of the audit files that a state lacks.
#[derive(Default)]
struct LostRecords {
    /// The hash of each record's predecessor.
    links: BTreeMap<RecordId, [u8; 32]>,
    /// The records that a person has to act on.
    changes: BTreeMap<RecordId, AuditRecord>,
}

impl LostChanges {
    /// Compares audit exports and feed files with a state. Returns `None` if there are no files.
    pub(crate) fn find(
        state: &impl Store,
        cluster: ClusterId,
        files: &[PathBuf],
    ) -> Result<Option<Self>, CliError> {
        if files.is_empty() {
            return Ok(None);
        }
        let unread = |error: StoreError| CliError::failed(error.to_string());
        let meta = StateMeta::load(state).map_err(unread)?;
        // An older record that the state lacks was archived, or was lost by an earlier restore that
        // has been confirmed.
        let since = meta.unconfirmed_restore().map_or(meta.time, |restore| restore.state_time);
        let (mut found, mut lost) = (Self::default(), LostRecords::default());
        for path in files {
            let mut reader = RecordReader::new(BufReader::new(open(path)?), cluster);
            let unusable = |error| failed(path, "the audit file can't be used", &error);
            let (mut damaged, mut first_damaged) = (0_u64, None);
            while let Some(line) = reader.next_line().map_err(unusable)? {
                match line {
                    SavedLine::Record(record) => {
                        found.known_until_ms = found.known_until_ms.max(record.time.as_millis());
                        lost.add(state, since, *record).map_err(unread)?;
                    }
                    SavedLine::Damaged(number) => {
                        (damaged, first_damaged) = (damaged + 1, first_damaged.or(Some(number)));
                    }
                }
            }
            found.damaged.extend(
                first_damaged.map(|first| {
                    format!("{}: {damaged} lines, first line {first}", path.display())
                }),
            );
        }
        found.summarise(state, &lost).map_err(unread)?;
        Ok(Some(found))
    }

    fn summarise(&mut self, state: &impl Store, lost: &LostRecords) -> Result<(), StoreError> {
        let mut sequences = BTreeSet::new();
        for (&(sequence, _), &previous_hash) in &lost.links {
            self.several_histories |= !sequences.insert(sequence);
            let previous = (sequence.saturating_sub(1), previous_hash);
            if !lost.links.contains_key(&previous) && !contains(state, previous)? {
                self.gaps_before.push(sequence);
            }
        }
        self.records = lost.links.len();
        // Records of several histories are repeated in the order of their time, not their number.
        let mut changes: Vec<_> = lost.changes.values().collect();
        changes.sort_by_key(|record| (record.time, record.sequence));
        let issued = changes.iter().filter(|record| record.action == AuditAction::TokenIssue);
        let issued = issued.filter_map(|record| token_group(record.detail.as_str())).collect();
        for record in changes {
            let Some(command) = remedy(record) else { continue };
            let command = match enrolment_group(state, &issued, record)?.zip(record.device) {
                Some((group, device)) => format!("{command} {group} {device}"),
                None => command.to_owned(),
            };
            self.to_repeat.push(LostChange::new(record, command));
        }
        Ok(())
    }

    /// Appends the list of changes, and every reason why it may be incomplete, to the text output.
    pub(crate) fn add_to(&self, output: TextOutput) -> TextOutput {
        let until = match self.known_until_ms {
            0 => "have no record".to_owned(),
            ms => format!("end at {}", time(ms)),
        };
        let mut output = output.line(format!(
            "The audit files {until}; later changes are unknown. The backup lacks {} of their records. Changes to repeat: {}",
            self.records,
            self.to_repeat.len()
        ));
        if !self.to_repeat.is_empty() {
            let rows = self.to_repeat.iter().map(|change| {
                [
                    change.sequence.to_string(),
                    time(change.time_ms),
                    dash(&change.actor),
                    change.action.to_owned(),
                    dash(&change.device_id),
                    dash(&change.detail),
                    dash(&change.command),
                ]
            });
            let header = ["record", "time", "by", "action", "device", "detail", "holdfast command"];
            output = output.table(header, rows).line(
                "Audit files are not signed. Confirm each change that loosens a control with the person who is named.",
            );
        }
        let gaps = self.gaps_before.iter().map(|sequence| {
            format!(
                "WARNING: the list is incomplete: records before {sequence} are missing. Give the feed files of all servers."
            )
        });
        let damaged = self.damaged.iter().map(|file| format!("WARNING: not valid records: {file}"));
        let histories = "WARNING: the files hold several histories of the cluster. All are listed.";
        output
            .lines(gaps.chain(damaged).chain(self.several_histories.then(|| histories.to_owned())))
    }
}

impl LostRecords {
    fn add(
        &mut self,
        state: &impl Store,
        since: Timestamp,
        record: AuditRecord,
    ) -> Result<(), StoreError> {
        let id = (record.sequence, record.hash());
        if record.time >= since && !contains(state, id)? {
            self.links.insert(id, record.previous_hash);
            if remedy(&record).is_some() {
                self.changes.entry(id).or_insert(record);
            }
        }
        Ok(())
    }
}

impl LostChange {
    fn new(record: &AuditRecord, command: String) -> Self {
        let details = [
            Some(record.detail.to_string()).filter(|detail| !detail.is_empty()),
            record.user.as_ref().map(|user| format!("user {user}")),
            record.volume.map(|volume| format!("volume {volume}")),
            record.protector.map(|key| format!("key {key}")),
        ];
        Self {
            sequence: record.sequence,
            time_ms: record.time.as_millis(),
            actor: record.actor.as_ref().map(ToString::to_string).unwrap_or_default(),
            action: record.action.as_str(),
            device_id: record.device.map(|device| device.to_string()).unwrap_or_default(),
            detail: details.into_iter().flatten().collect::<Vec<_>>().join("; "),
            command,
        }
    }
}

/// Returns true if the state's audit log has this record.
fn contains(state: &impl Store, (sequence, hash): RecordId) -> Result<bool, StoreError> {
    let stored = query::audit_records(state, sequence, sequence, 1)?.pop();
    Ok(stored.is_some_and(|record| record.hash() == hash))
}

/// Returns the token id and the group from the detail of a `token-issue` record, or `None` if the
/// token is for one device.
fn token_group(detail: &str) -> Option<(&str, &str)> {
    let (token, binding) = detail.split_once(" for ")?;
    Some((token, binding.split_once(" of group ")?.1))
}

/// Returns the group of the token that an enrolment record names. `issued` has the groups of the
/// tokens that the state lacks.
fn enrolment_group(
    state: &impl Store,
    issued: &BTreeMap<&str, &str>,
    record: &AuditRecord,
) -> Result<Option<String>, StoreError> {
    let is_enrolment = matches!(record.action, AuditAction::Enrol | AuditAction::EnrolAgain);
    let named = record.detail.as_str().split_once(" with token ").filter(|_| is_enrolment);
    let Some(id) = named.and_then(|(_, rest)| rest.split(';').next()) else { return Ok(None) };
    let stored = id.parse().ok().map(|id| query::token(state, id)).transpose()?.flatten();
    Ok(match stored.map(|token| token.binding) {
        Some(TokenBinding::Group { name, .. }) => Some(name.to_string()),
        Some(TokenBinding::Device(_)) => None,
        None => issued.get(id).map(|group| (*group).to_owned()),
    })
}

/// Returns the command that repeats a record's change, or `None` if there is nothing to repeat. An
/// action that is not named here is listed without a command, so that a new one is never left out.
fn remedy(record: &AuditRecord) -> Option<&'static str> {
    use AuditAction::*;
    if record.outcome != AuditOutcome::Ok {
        return None;
    }
    Some(match record.action {
        Enrol | EnrolAgain | GroupAdd => "device group add",
        // Servers and agents do their own work again.
        _ if matches!(record.caller_kind, CallerKind::Node | CallerKind::Agent) => return None,
        // These change no control, are void after a restore, or have a record of their effect.
        Find | AuditRead | DeviceEvidence | Login | Logout | ClusterChange | NodeAdmit | Unseal
        | TokenRevoke | ApprovalRequest | ApprovalGrant | MassRecoveryPropose | ChangePropose
        | ChangeApprove | ChangeCancel | ChangeDue | DeletionCancel | OperatorRenew => return None,
        Grant => "user grant",
        Revoke => "user revoke",
        Deny => "cert deny",
        Allow => "cert allow",
        Seal => "root-key seal",
        // Without the option, the suite of the backup's newest epoch would stay in use.
        Rotate if record.detail.as_str().contains(CipherSuite::XWing.as_str()) => {
            "escrow-key rotate --suite x-wing"
        }
        Rotate => "escrow-key rotate",
        Reseal => "escrow-key reseal",
        Rekey => "root-key rekey",
        SignerRenew => "escrow-key renew-signer",
        AgentCa => "cert agent-ca create",
        TokenIssue => "token create",
        GroupRemove => "device group remove",
        UserAssign => "device user add",
        UserRemove => "device user remove",
        // The restored cluster does not know that the key was disclosed.
        Disclose | RotationOrder => "device rotate",
        ApprovalDeny => "approval key deny",
        DisclosurePolicy => "key controls set",
        MassRecoveryConfirm => "key mass-recovery propose",
        MassRecoveryEnd => "key mass-recovery end",
        CompliancePolicy => "policy set",
        ExemptionRequest => "approval exemption request",
        ExemptionGrant => "approval exemption approve",
        ExemptionDeny => "approval exemption deny",
        Escrow => "key escrow",
        Import => "key import",
        DeviceMerge => "device merge",
        DeviceUnmerge => "device unmerge",
        InheritanceEnd => "device end-inheritance",
        DeviceRetire => "device retire",
        DeviceLost => "device mark-lost",
        DeviceFound => "device mark-found",
        HoldPlace => "device hold",
        HoldLift => "device lift-hold",
        UserErase => "user erase",
        SettingChange => "settings set",
        DeletionSchedule => "device delete",
        _ => "",
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use holdfast_client::evidence::event;
    use holdfast_core::domain::Role;
    use holdfast_state::CommandBody;
    use holdfast_state::testing::*;

    use super::*;

    /// Returns the state of a backup. Every call returns the same state.
    fn backup() -> Rig {
        let mut rig = Rig::ready();
        rig.accept(operator(ROOT), agent_ca(1, 1));
        rig.accept(operator(ROOT), issue_for(1, group("vip", 5)));
        rig
    }

    /// Returns the feed of a cluster that has continued after the backup.
    fn feed(change: impl FnOnce(&mut Rig)) -> Vec<String> {
        let mut rig = backup();
        change(&mut rig);
        let cluster = rig.machine.meta().cluster.unwrap();
        let records = query::audit_records(rig.store(), 1, u64::MAX, 1000).unwrap();
        records.iter().map(|record| event(record, cluster).unwrap()).collect()
    }

    fn find(state: &Rig, feeds: &[&[String]]) -> LostChanges {
        let files: Vec<_> = feeds.iter().map(|_| tempfile::NamedTempFile::new().unwrap()).collect();
        for (mut file, lines) in files.iter().zip(feeds) {
            std::io::Write::write_all(&mut file, lines.join("\n").as_bytes()).unwrap();
        }
        let paths: Vec<_> = files.iter().map(|file| file.path().to_owned()).collect();
        let cluster = state.machine.meta().cluster.unwrap();
        LostChanges::find(state.store(), cluster, &paths).unwrap().unwrap()
    }

    fn commands(found: &LostChanges) -> Vec<&str> {
        found.to_repeat.iter().map(|change| change.command.as_str()).collect()
    }

    fn busy_day(rig: &mut Rig) {
        rig.accept(operator(ROOT), issue_for(2, group("berlin", 5)));
        rig.accept(node(1), enrol_of(1, 1, 1, 1));
        rig.accept(node(1), enrol_of(2, 2, 2, 2));
        rig.escrow(escrow_of(1, 1, 1, 0, 1));
        rig.refuse(operator(HUGO), grant(HUGO, Role::Administrator));
        rig.accept(operator(ROOT), CommandBody::RevokeToken(token_id(1)));
        rig.disclose(1, 0);
        rig.accept(operator(ROOT), grant("rita", Role::Auditor));
    }

    #[test]
    fn changes_are_listed_once_from_the_overlapping_feeds_of_several_servers() {
        let lines = feed(busy_day);
        let found = find(&backup(), &[&lines[lines.len() - 5..], &lines[..lines.len() - 3]]);
        let enrolments = [(1, "vip"), (2, "berlin")]
            .map(|(d, group)| format!("device group add {group} {}", device(d)));
        let expected =
            ["token create", &enrolments[0], &enrolments[1], "device rotate", "user grant"];
        assert_eq!(commands(&found), expected);
        assert_eq!(found.records, 8);
        assert!(!found.add_to(TextOutput::new()).as_str().contains("WARNING"), "{found:?}");
    }

    #[test]
    fn gaps_altered_lines_and_other_histories_are_reported() {
        let mut lines = feed(busy_day);
        let last = lines.len();
        lines[last - 2] = lines[last - 2].replace("INC-7", "INC-8");
        let found = find(&backup(), &[&lines]);
        assert_eq!(found.gaps_before, [last as u64]);
        assert!(found.damaged[0].ends_with(&format!("1 lines, first line {}", last - 1)));
        assert!(!commands(&found).contains(&"device rotate") && !found.several_histories);

        let other = feed(|rig| drop(rig.accept(operator(ROOT), seal("elsewhere"))));
        let found = find(&backup(), &[&feed(busy_day), &other]);
        assert!(found.several_histories && commands(&found).contains(&"root-key seal"));
    }

    #[test]
    fn changes_that_an_earlier_restore_undid_are_listed_until_it_is_confirmed() {
        let lines = feed(busy_day);
        let mut restored = backup();
        let state_time = restored.machine.meta().time;
        restored.now += 1000;
        let restore = CommandBody::Restore { detail: name("backup"), state_time, devices: 0 };
        restored.accept(operator(ROOT), restore);
        assert_eq!(find(&restored, &[&lines]).to_repeat.len(), 5);
        restored.accept(operator(ROOT), CommandBody::ConfirmRestore);
        assert_eq!(find(&restored, &[&lines]).to_repeat.len(), 0);
    }

    #[test]
    fn lost_change_to_x_wing_is_repeated_with_its_suite() {
        let (action, detail) = (AuditAction::Rotate, name("epoch 2, x-wing"));
        let record = AuditRecord { action, detail, ..backup().last_audit() };
        assert_eq!(remedy(&record), Some("escrow-key rotate --suite x-wing"));
    }

    #[test]
    fn every_suggested_command_exists() {
        let (program, record) = (crate::Cli::command(), backup().last_audit());
        for action in AuditAction::ALL {
            let words = remedy(&AuditRecord { action, ..record.clone() }).unwrap_or_default();
            let found =
                words.split_whitespace().try_fold(&program, |at, word| at.find_subcommand(word));
            assert!(found.is_some(), "{action}: {words}");
        }
    }
}
