//! Encoding of table values.

use bytes::Bytes;
use holdfast_core::domain::{
    ApprovalId, AuditRecord, ClusterId, DenialSubject, DeviceId, FieldError, Grantee, Mode, Role,
    Sealed, ShareSet, Text, Timestamp, TokenBinding, TokenId, limits,
};
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::bounds::MAX_CLOCK_STEPS;
use crate::clock::{ClockReading, ClockStep, ClusterClock};
use crate::records::{
    AgentRun, Approval, ApprovalState, AttemptCounter, BackupFailure, BackupRecord, Decision,
    Denial, Device, DeviceClaims, DeviceGroups, Enrolment, ExemptionRecord, FindingRecord, Grant,
    Inheritance, KeyRecord, KeyRef, LoginAttempts, Mark, MassRecovery, PendingChange, PolicyRecord,
    PolicyVersion, RememberedResponse, RequestRecord, Seal, Session, Tallies, Tally, Token, Volume,
    keys,
};
use crate::records::{
    KnownLogin, ListedDates, Loss, NameHistory, NameReuse, Person, RunKey, ServiceToken,
};
use crate::{
    AgentCa, DayTotal, DiscardedLog, EpochRecord, Forwarded, LostPeriod, Migration, RestoreStatus,
    Signer, StateMeta, StoredFile,
};

keyless! {
    StateMeta = StateMeta;
    (ClusterId, [u8; 32]) = Root;
    Signer = Signer;
    EpochRecord = EpochRecord;
    AgentCa = AgentCa;
    ShareSet = ShareSet;
    Seal = SealRecord;
    Sealed = Sealed "package";
    RequestRecord = Request;
    DeviceGroups = DeviceGroups;
    PolicyRecord = PolicyRecord;
    MassRecovery = MassRecovery;
    BackupRecord = BackupRecord;
    StoredFile = StoredFile;
    ExemptionRecord = ExemptionRecord;
    DayTotal = DayTotal;
    Forwarded = Forwarded;
    Tallies = Tallies;
    LoginAttempts = LoginAttempts;
    DeviceClaims = DeviceClaims;
    Volume = Volume;
    Inheritance = Inheritance;
    NameHistory = NameHistory;
    Person = Person;
    ServiceToken = ServiceToken;
    KnownLogin = KnownLogin;
}

keyed! {
    Device[id: DeviceId::from_slice] = Device {
        occasional_users,
        serial_number, former_host_names, runs, agent_version,
        host_name, operating_system, manufacturer, model, users, volumes, is_shared, has_tpm,
        has_disclosed_import, foreign_key,
        is_portable, firmware_uuid, rotation_order_index, retired, lost, hold, losses, dns_domain;
        id_conflict_at: id_conflict_at_ms, renamed_with: renamed_with_id,
        first_seen: first_seen_ms, last_contact: last_contact_ms,
        merged_into: merged_into_id, merged_from: merged_from_ids, merged_at: merged_at_ms,
    };
    KeyRecord[at: parse_key_ref] = Key {
        protector_kind, volume_kind, sealed, has_package, sealed_digest, position, audit,
        request_id, previous, imported_by, sealed_for, source_volume, certificate,
        corrected_to, former_devices, former_host_names, former_volumes, other_id,
        is_replaced, is_undated, has_reused_name, is_from_envelope, listed_dates,
        host_name, users;
        device: device_id, volume: volume_id, escrowed_at: escrowed_at_ms,
        first_disclosed_at: first_disclosed_at_ms, disclosed_at: disclosed_at_ms,
    };
    AuditRecord[sequence: sequence_from] = AuditRecord {
        actor, caller_kind, action, outcome, request_id, version, user, host_name, ticket, details,
        actor_name, count, address, caller, subject, previous_hash;
        reason: (reason_code, reason_text), erased: (erased_callers, erased_subjects),
        time: time_ms, device: device_id, volume: volume_id, protector: protector_id,
        (log_term, log_index): position,
    };
    Grant[grantee, role: parse_grant_key] = Grant {
        granted_by, name, is_unresolved; reach: groups, granted_at: granted_at_ms,
    } check |grant| Grant::check(&grant.grantee, grant.role, &grant.reach);
    Denial[subject: parse_denial_key] = Denial {
        denied_by, reason, joining_node; denied_at: denied_at_ms,
    };
    Token[id: TokenId::from_slice] = Token {
        digest, used, issued_by, certificate, revoked;
        binding: (group, count), issued_at: issued_at_ms, expires_at: expires_at_ms,
    };
    Enrolment[device: DeviceId::from_slice] = Enrolment {
        certificate, request_id, earlier;
        token: token_id, enrolled_at: enrolled_at_ms,
    };
    Session[number: sequence_from] = Session {
        digest, person, claims, accounts, has_role, certificate, is_unused_link, has_changed_login;
        begun_at: begun_at_ms, renewed_at: renewed_at_ms,
    };
    PolicyVersion[version: sequence_from] = CompliancePolicy { text, set_by; set_at: set_at_ms };
    PendingChange[id: parse_change_id] = PendingChange {
        command, proposed_index, approver;
        proposed_at: proposed_at_ms, waiting_since: waiting_since_ms,
    } check |change| ensure(change.command.body.can_wait(), "command", "can't be a pending change");
    Approval[id: parse_approval_id] = Approval {
        key, other_keys, requester, reason, user, ticket;
        device: device_id, volume: volume_id, requested_at: requested_at_ms,
        expires_at: expires_at_ms, lost_at: lost_at_ms, state: (state, used_at_ms),
        decision: (decided_by, decided_at_ms, decision, decided_by_certificate),
    };
}

message! {
    StateMeta = StateMeta {
        clock, deletions, keys_deleted, waiting_days, archived, rollbacks, needs_epoch,
        position, membership, audit, sum, records, members, removed, denials, denial_changes, seals,
        sealed, verified_copy, tokens, enrolled, unplaced, id_conflicts, approvals, approvals_kept,
        mass_recoveries, mail_tests, lost_periods, backups_paused,
        migration, restored, compliance_policy, exemptions, exemption_writes, changes_proposed;
        inventory_exported_at: inventory_exported_at_ms,
        inventory_completed_at: inventory_completed_at_ms,
        waiting_day_began: waiting_day_began_ms, rehearsed_at: rehearsed_at_ms,
        time: time_ms, requests: (requests_start, requests_end), cluster: cluster_id,
        mass_recovery_until: mass_recovery_until_ms,
        mode: two_person_mode, required_version: version,
    } check check_counter_bounds;
    Migration = Migration { version, pass, next_key, records };
    ClusterClock = ClusterClock {
        elapsed_ms, steady_since, max_lag_ms, steps;
        wall: wall_ms, counted: counted_ms, last_audited: last_audited_ms,
        trusted_until: trusted_until_ms,
    } check |clock| ensure(clock.steps.len() <= MAX_CLOCK_STEPS, "steps", "has too many entries");
    ClockReading = ClockReading { elapsed_ms; wall: wall_ms };
    ClockStep = ClockStep { elapsed_ms, size_ms };
    RestoreStatus = Restored {
        index, first_record, devices, called, newer, confirmed;
        state_time: state_time_ms, backup_time: backup_time_ms,
    };
    DiscardedLog = DiscardedLog { after, before_term };
    LostPeriod = LostPeriod { ; from: from_ms, until: until_ms };
    FindingRecord = FindingRecord { code, id, since, is_dismissed };
    Volume = Volume {
        findings, is_remembered, volume_key_hash, is_key_contested, is_bound,
        run_keys, has_clones, tpm_ordered, deferral_needs_rule,
        kind, key, rotation_due, rotation_deferrable, gone, key_imported, key_missing;
        rotation_deferred_at: rotation_deferred_at_ms,
        id: volume_id, compliance: (compliance, reported_at_ms), exposed: exposed_ids,
        moved_to: moved_to_id,
    };
    RequestRecord = Request { actor, request_id, body_digest, answer; time: time_ms };
    Seal = SealRecord { sealed_by, reason; sealed_at: sealed_at_ms };
    Person = Person { credentials, provider }
        check |person| Person::check(&person.credentials);
    KnownLogin = KnownLogin { display_name, account_name, groups, accounts; seen_at: seen_at_ms };
    ServiceToken = ServiceToken {
        account, digest, issued_by, certificate;
        issued_at: issued_at_ms, expires_at: expires_at_ms,
    };
    Mark = Mark { by, reason; at: at_ms };
    Loss = Loss {
        lost, found, calls, address, locks;
        first_call_at: first_call_at_ms, last_call_at: last_call_at_ms,
    };
    NameHistory = NameHistory { reuses };
    ListedDates = ListedDates { name; first: first_ms, last: last_ms };
    NameReuse = NameReuse { domain; since: since_ms, earlier: earlier_ids };
    Inheritance = Inheritance { ; holders: holder_ids };
    AgentRun = AgentRun { id, alternations; reported_at: reported_at_ms };
    RunKey = RunKey { run, key; reported_at: reported_at_ms };
    DeviceGroups = DeviceGroups {
        groups, restricting, without_imports;
        unconfirmed_merges: unconfirmed_merge_ids,
    } check |groups| {
        let fits = groups.groups.len() <= limits::MAX_DEVICE_GROUPS;
        ensure(fits, "groups", "are more than a device may be in")
    };
    DeviceClaims = DeviceClaims {
        host_name, users, last_unlock_change, reported_claim_count;
        kept_claims: former_claims,
        recovery_keys: recovery_key_ids,
        listed_keys: listed_key_ids,
    };
    PolicyRecord = PolicyRecord { revision, policy, set_by; set_at: set_at_ms } check |record| {
        ensure(record.revision < u64::MAX, "revision", "is more than any state comes to")
    };
    MassRecovery = MassRecovery {
        number, duration_ms, reason, started_by, approved_by;
        started_at: started_at_ms, ended: (ended_by, ended_at_ms),
    };
    BackupRecord = BackupRecord { running, stored, failure; node: node_id, begun_at: begun_at_ms };
    BackupFailure = BackupFailure { ; node: node_id, at: at_ms, error: problem };
    AttemptCounter = AttemptCounter { count; until: until_ms };
    LoginAttempts = LoginAttempts {
        internal, self_service, domain;
        unlocked_until: unlocked_until_ms,
    };
    Tallies = Tallies { minutes, hours };
    ExemptionRecord = ExemptionRecord {
        subject, state, by, reason, device_only, request, sequence, is_ended;
        until: until_ms, at: at_ms, device: device_id,
    };
}

by_hand! {
    Mode = bool {
        to |mode| mode.is_two_person(),
        from |is_two_person, _| Ok(Self::from_flag(is_two_person)),
    }
    Vec<KeyRef> = pb::KeyRefs {
        to |list| pb::KeyRefs { keys: list.to_stored() },
        from |list, field| Self::from_stored(list.keys, field),
    }
}

choice! { RememberedResponse = request::Answer {
    Key(key) = Key,
    Keys(list) = Keys,
    GrantedChanged(changed) = GrantedChanged,
    Resealed(count) = Resealed,
    Approval(approval) = Approval,
    Held(held) = Held,
} else Body }

/// Rejects counters that corruption has made so high that incrementing them could overflow.
fn check_counter_bounds(meta: &StateMeta) -> Result<(), FieldError> {
    let counts = [
        ("audit.sequence", meta.audit.sequence),
        ("requests_end", meta.requests.end),
        ("records", meta.records),
        ("denials", meta.denials),
        ("denial_changes", meta.denial_changes),
        ("approvals", meta.approvals),
        ("approvals_kept", meta.approvals_kept),
        ("mass_recoveries", meta.mass_recoveries),
        ("changes_proposed", meta.changes_proposed),
        ("compliance_policy", meta.compliance_policy),
        ("exemptions", meta.exemptions),
        ("keys_deleted", meta.keys_deleted),
        ("waiting_days", meta.waiting_days),
    ];

    for (field, count) in counts {
        ensure(count <= u64::MAX / 2, field, "is more than any state comes to")?;
    }
    Ok(())
}

by_hand! {
    (ClusterId, [u8; 32]) = pb::Root {
        to |root| {
            let (cluster, check) = root;
            pb::Root { cluster_id: cluster.to_stored(), check: check.to_stored() }
        },
        from |root, _| {
            let cluster = ClusterId::from_slice(&root.cluster_id)?;
            Ok((cluster, Codec::from_stored(root.check, "check")?))
        },
    }
    Tally = Vec<pb::Tally> {
        to |tally| {
            tally.0.iter().map(|&(span, count)| pb::Tally { span, count }).collect()
        },
        from |stored, _| {
            let spans = stored.into_iter().map(|tally| (tally.span, tally.count)).collect();
            checked(Self(spans), |tally| {
                let is_ascending = tally.0.is_sorted_by(|(a, _), (b, _)| a < b);
                ensure(is_ascending, "span", "must be greater than the one before")
            })
        },
    }
    // Stored as the group and the number of permitted enrolments.
    TokenBinding = (String, u32) {
        to |binding| (binding.group.to_stored(), binding.count),
        from |(group, count), _| Ok(Self::group(group.parse()?, count)?),
    }
    // Stored as the state and the time of use.
    ApprovalState = (i32, u64) {
        to |state| {
            use pb::ApprovalState as Stored;
            let (state, used_at) = match state {
                Self::Pending => (Stored::Pending, 0),
                Self::Approved => (Stored::Approved, 0),
                Self::Denied => (Stored::Denied, 0),
                Self::Used { at } => (Stored::Used, at.as_millis()),
            };
            (state.into(), used_at)
        },
        from |(value, used_at), _| {
            use pb::ApprovalState as Stored;
            match Stored::try_from(value) {
                Ok(Stored::Pending) => Ok(Self::Pending),
                Ok(Stored::Approved) => Ok(Self::Approved),
                Ok(Stored::Denied) => Ok(Self::Denied),
                Ok(Stored::Used) => Ok(Self::Used { at: Timestamp::from_millis(used_at) }),
                Ok(Stored::Unspecified) | Err(_) => {
                    Err(CodecError::UnknownEnum { field: "state", value })
                }
            }
        },
    }
    // Stored as the decider, the time, the reason and the decider's certificate.
    Option<Decision> = (Option<pb::Actor>, u64, String, Bytes) {
        to |decision| match decision {
            None => Default::default(),
            Some(Decision { by, certificate, at, reason }) => {
                (by.to_stored(), at.to_stored(), reason.to_stored(), certificate.to_stored())
            }
        },
        from |(by, at, reason, certificate), _| Ok(match by {
            None => None,
            by => Some(Decision {
                by: Codec::from_stored(by, "decided_by")?,
                certificate: Codec::from_stored(certificate, "decided_by_certificate")?,
                at: Codec::from_stored(at, "decided_at_ms")?,
                reason: Text::name("decision", reason)?,
            }),
        }),
    }
}

fn parse_key_ref(key: &[u8]) -> Result<KeyRef, CodecError> {
    keys::key_ref(key).ok_or(CodecError::Missing("protector_id and version"))
}

fn parse_denial_key(key: &[u8]) -> Result<DenialSubject, CodecError> {
    keys::denial_subject(key).ok_or(CodecError::Missing("subject"))
}

fn parse_approval_id(key: &[u8]) -> Result<ApprovalId, CodecError> {
    Ok(ApprovalId::new(sequence_from(key)?)?)
}

fn parse_change_id(key: &[u8]) -> Result<u64, CodecError> {
    let id = key.strip_prefix(keys::CHANGE_PREFIX).ok_or(CodecError::Missing("change_id"))?;
    sequence_from(id)
}

/// Parses the sequence number from a key of a sequential table.
pub(crate) fn sequence_from(key: &[u8]) -> Result<u64, CodecError> {
    let bytes = key.try_into().map_err(|_| FieldError::new("sequence", "must have 8 bytes"))?;
    Ok(u64::from_be_bytes(bytes))
}

/// Returns the record key of a grant: the grantee, a zero byte and the role's number.
pub(crate) fn grant_key(grantee: &Grantee, role: Role) -> Bytes {
    let mut key = keys::grants_of(grantee);
    // Every role number fits into a byte. If one did not, the fallback of 0 would be rejected on
    // decoding.
    key.push(u8::try_from(Codec::<i32>::to_stored(&role)).unwrap_or(0));
    key.into()
}

/// Parses a key that [`grant_key`] created.
fn parse_grant_key(key: &[u8]) -> Result<(Grantee, Role), CodecError> {
    let Some((role, [grantee @ .., 0])) = key.split_last() else {
        return Err(CodecError::Missing("grantee and role"));
    };

    let grantee =
        std::str::from_utf8(grantee).map_err(|_| FieldError::new("grantee", "must be UTF-8"))?;
    Ok((grantee.parse()?, Role::from_stored(i32::from(*role), "role")?))
}
