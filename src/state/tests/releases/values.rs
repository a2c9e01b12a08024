//! Pins the limits, defaults and stored names on which applying depends. A recording cannot hold
//! both sides of every limit, because some take tens of thousands of entries to reach.
//!
//! Released files hold the labels. A constant that is renamed keeps its label, as those in
//! `other_constants` do.

use std::collections::BTreeSet;
use std::fmt::Display;

use holdfast_core::domain::*;

use super::{ADVICE, released};
use crate::query::ImportField;
use crate::records::QuotaWindow;
use crate::testing::at;
use crate::{DiscardedLog, LostPeriod, MAX_CLOCK_SKEW_MS, Rejection, bounds, query};

pub(super) const FILE: &str = "values.txt";

/// The limits that only the API, the agent or a query uses. Any release may change them.
const NOT_APPLIED: &str = "\
    AGENT_CERTIFICATE_DAYS CALLER_CALLS_DIVISOR DEFAULT_RECORDS_PER_DEVICE DEVICE_CALLS_DIVISOR \
    DEVICE_WORK_BURST_KIB DEVICE_WORK_PER_CALL_KIB DEVICE_WORK_PER_SECOND_KIB \
    MAX_DEVICE_CALL_DELAY MAX_REGISTERED_KEY_IDS \
    LOGIN_FAILURE_INTERVAL_MS MAX_ACCESS_TOKEN_AGE_S MAX_ACCESS_TOKEN_BYTES \
    MAX_CONCURRENT_EXPORTS MAX_CONNECTION_STREAMS MAX_CSR_BYTES MAX_EVIDENCE_DISCLOSURES \
    MAX_LOGIN_FAILURES_PER_ADDRESS MAX_MESSAGE_BYTES MAX_NOTIFICATION_ATTEMPTS MAX_PAGE_ITEMS \
    MAX_PENDING_NOTIFICATIONS MAX_SKIPPED_EPOCHS MAX_VOLUME_RECOVERY_KEYS MIN_ACTIVE_MS_PER_DAY \
    MIN_CONCURRENT_CALLS REPORTS_PER_RECORD REQUEST_BODY_TIMEOUT RESERVED_CALLS_DIVISOR \
    SYNC_OVERDUE_MS";

/// Returns a line `LABEL = VALUE` for each value of this program.
pub(super) fn current() -> String {
    [constants(), other_constants(), names(), recipients(), valid_sizes(), valid_texts()]
        .concat()
        .concat()
}

fn line(label: impl Display, value: impl Display) -> String {
    format!("{label} = {value}\n")
}

fn constants() -> Vec<String> {
    macro_rules! lines {
        ($($module:ident: $($name:ident)+;)+) => {
            vec![$($(line(stringify!($name), $module::$name),)+)+]
        };
    }

    lines! {
        limits:
            ACTIVITY_WINDOW_DAYS APPROVAL_REQUEST_TTL_MS BACKUP_TIMEOUT_MS DEFAULT_EXEMPTION_DAYS
            DEFAULT_REQUESTER_PER_HOUR DELETION_WAIT_DAYS DESTRUCTION_WAIT_DAYS
            DISCLOSURE_RETRY_WINDOW_MS FIRST_PRIMARY_USER_DELAY_DAYS LOGIN_LINK_TTL_MS MAX_AGENT_CAS
            MAX_AGENT_CA_NUMBER MAX_APPROVALS MAX_ARCHIVED_RECORDS MAX_BOOT_KEYS
            MAX_ASSIGNMENT_ROWS MAX_ASSIGNMENT_ROW_KEYS MAX_ASSIGNED_VOLUME_KEYS
            MAX_FORMER_ASSIGNMENTS MAX_INVENTORY_USERS
            MAX_CHANGED_KEY_SLOTS MAX_CHECK_INS MAX_CLUSTER_PER_HOUR MAX_COMPARED_IMPORTS
            MAX_CREATED_GROUPS MAX_DELETED_RECORDS MAX_DENIALS MAX_DEVICES_PER_TOKEN
            MAX_DEVICE_EXEMPTION_REQUESTS MAX_DEVICE_GROUPS MAX_DEVICE_USERS MAX_DEVICE_VOLUMES
            MAX_DUAL_CONTROL_GROUPS MAX_EARLIER_CERTIFICATES MAX_ERASURES MAX_ERASURE_LOGINS
            MAX_ERASURE_REQUEST_BYTES MAX_EXAMINED_KEYS MAX_EXEMPTIONS MAX_EXEMPTION_DAYS
            MAX_REVIEWED_RECORDS
            MAX_FORMER_ADDRESSES MAX_KEPT_CLAIMS MAX_FORMER_HOST_NAMES MAX_FORMER_SERVERS
            MAX_GRACE_DAYS MAX_GRANT_GROUPS MAX_GROUP_NAME_BYTES MAX_HOST_LABEL_BYTES
            MAX_HOST_NAME_BYTES MAX_IMPORTED_KEYS MAX_HELD_KEYS MAX_KEY_SHARES
            MAX_MERGED_DEVICES MAX_MISSING_KEYS MAX_NAME_BYTES MAX_OIDC_SUBJECT_BYTES
            MAX_PENDING_CHANGES_FOR_DELETION
            MAX_PENDING_CHANGES MAX_PERSON_CREDENTIALS MAX_POLICY_BYTES MAX_POLICY_VERSIONS
            MAX_RECORDED_BACKUPS MAX_RECORDS_ERASED_PER_STEP MAX_RECORDS_READ_PER_ERASURE_STEP
            MAX_RELATED_DEVICES MAX_REMEMBERED_REQUESTS MAX_REMOVED_USERS MAX_REPLY_DEVICES
            MAX_REPLY_KEYS MAX_REQUESTER_APPROVALS MAX_REQUESTER_PER_DAY MAX_REQUESTER_PER_HOUR
            MAX_RESEALED_KEYS MAX_RETIREMENTS_PER_STEP MAX_SCHEDULED_DELETIONS MAX_SEALED_KEY_BYTES
            MAX_SEALED_PACKAGE_BYTES MAX_SELF_SERVICE_PER_DAY MAX_SELF_SERVICE_PER_HOUR
            MAX_SERIAL_NUMBER_BYTES MAX_SERVICE_TOKENS MAX_SESSION_MS MAX_SETTING_EDITS
            MAX_SETTING_FILE_BYTES MAX_SETTING_GROUP_BYTES MAX_SETTING_HISTORY
            MAX_SETTING_SECRET_BYTES MAX_SKIPPED_KEY_VERSIONS MAX_SYNC_STATUSES MAX_TEXT_BYTES
            MAX_TOKENS MAX_UNLOCK_NOTIFICATIONS_PER_DAY MAX_VOLUME_FINDINGS MIN_AUDIT_RETENTION_DAYS
            MIN_FIRST_PRIMARY_USER_DAYS MIN_KEY_THRESHOLD MIN_NEXT_PRIMARY_USER_DAYS
            MIN_PRIMARY_USER_LEAD NEXT_PRIMARY_USER_DELAY_DAYS PROPOSAL_TTL_DAYS RECENT_LOGIN_DAYS
            TOTALS_RETENTION_DAYS DISCLOSED_BINDING_DAYS MAX_UNLOCK_RECORDS UNLOCK_BINDING_WINDOW_MS
            MAX_DEVICE_BINDINGS UNLOCK_ANSWER_WINDOW_MS UNLOCK_REFUSAL_WINDOW_MS
            MAX_BINDING_SERVERS MAX_RESTRICTING_DEVICES MAX_NAME_REUSES MAX_LOSSES
            LOCK_ORDER_DAYS MAX_LOCK_ORDERS_PER_DAY MAX_LOSS_LOCK_ORDERS MAX_LOCK_PROBLEMS;
        bounds:
            ACCEPTANCE_DELAY_MS CONFLICT_ALTERNATIONS CONFLICT_DAYS MAX_CLOCK_STEPS
            MAX_EXAMINED_LINKS MAX_FINDING_RECORDS MAX_KEY_HOLDERS MAX_OBSERVED_DOMAINS MAX_RUNS
            MAX_RUN_KEYS MAX_SCANNED_VERSIONS MAX_SESSIONS_PER_SWEEP MAX_UNKNOWN_CERTIFICATES
            MIN_MEMBERS_FOR_DENIAL NETBIOS_NAME_BYTES RUN_TIMEOUT_MS UNLOCK_TTL_MS
            MAX_REVOKED_BINDINGS MAX_REACHED_SERVERS MAX_FORMER_VOLUMES MAX_VERIFIED_HOLDERS
            MAX_LISTED_NAMES
            LOST_CALL_MAIL_INTERVAL_MS SIGNER_CLOCK_TOLERANCE_DAYS;
    }
}

fn other_constants() -> Vec<String> {
    let policy = DisclosurePolicy::default().parts();
    let mut lines = vec![
        line("DAY_MS", DAY_MS),
        line("MAX_CLOCK_SKEW_MS", MAX_CLOCK_SKEW_MS),
        line("SCAN_RECORDS", query::SCAN_RECORDS),
        line("remembered lost periods", LostPeriod::MAX_REMEMBERED),
        line("remembered rollbacks", DiscardedLog::MAX_REMEMBERED),
        line("first foreign key version", KeyVersion::FOREIGN.start),
        line("end of the foreign key versions", KeyVersion::FOREIGN.end),
        line("device of the setup check", DeviceId::SETUP_CHECK),
        line("device of the name PC.example", DeviceId::of_name("PC.example")),
        line("start of renewal in 1000 ms", at(0).two_thirds_to(at(1000)).as_millis()),
        line("default quota of a requester for an hour", policy.requester_hour),
        line("default quota of a requester for a day", policy.requester_day),
        line("default quota of the cluster for an hour", policy.cluster_hour),
        line("default lifetime of an approval", policy.approval_ms),
    ];

    for (label, range) in [
        ("TOKEN_TTL_MS", limits::TOKEN_TTL_MS),
        ("SERVICE_TOKEN_TTL_MS", limits::SERVICE_TOKEN_TTL_MS),
        ("APPROVAL_TTL_MS", limits::APPROVAL_TTL_MS),
        ("MASS_RECOVERY_MS", limits::MASS_RECOVERY_MS),
    ] {
        lines.push(line(label, format!("{} to {}", range.start(), range.end())));
    }

    for (label, window) in [("hourly quota", QuotaWindow::HOUR), ("daily quota", QuotaWindow::DAY)]
    {
        lines.push(line(label, format!("{} spans of {} ms", window.spans, window.span_ms)));
    }

    for suite in CipherSuite::ALL {
        let public = suite.public_key_bytes();
        let encapsulated = suite.encapsulated_key_bytes();
        lines.push(line(format!("key sizes of {suite}"), format!("{public} and {encapsulated}")));
    }

    for uuid in [
        0,
        u128::MAX,
        0x03000200_0400_0500_0006_000700080009,
        0x12345678_1234_5678_90ab_cddeefaabbcc,
    ] {
        let uuid = FirmwareUuid::from_bytes(uuid.to_be_bytes());
        lines.push(line(format!("placeholder {uuid}"), uuid.unless_placeholder().is_none()));
    }

    lines
}

/// Returns the names that audit records store or hash.
fn names() -> Vec<String> {
    let kinds = [
        ("action", AuditAction::ALL.map(AuditAction::as_str).to_vec()),
        ("caller", CallerKind::ALL.map(CallerKind::as_str).to_vec()),
        ("import field", ImportField::ALL.map(ImportField::as_str).to_vec()),
        ("protector", ProtectorKind::ALL.map(ProtectorKind::as_str).to_vec()),
        ("rejection", Rejection::one_of_each().iter().map(Rejection::reason).collect()),
        ("role", Role::ALL.map(Role::as_str).to_vec()),
        ("unlock method", UnlockMethod::ALL.map(UnlockMethod::as_str).to_vec()),
        ("volume", VolumeKind::ALL.map(VolumeKind::as_str).to_vec()),
    ];

    let mut lines = Vec::new();
    for (kind, names) in kinds {
        lines
            .extend(names.iter().map(|name| line(format!("{kind} {}", name.to_lowercase()), name)));
    }
    lines
}

/// Returns the settings that cannot change while a stored secret is kept.
fn recipients() -> Vec<String> {
    let mut lines = Vec::new();
    for edit in SETTINGS.iter().filter_map(|row| SettingEdit::new(row.name, "YWJj").ok()) {
        let new = Settings::default().with(std::slice::from_ref(&edit));
        for secret in SETTINGS.iter().filter(|row| row.kind == SettingKind::Secret) {
            if secret.group == edit.definition().group {
                let is_bound = Settings::default().changes_recipient(&new, secret.name);
                lines.push(line(format!("{} is bound to {}", secret.name, edit.key()), is_bound));
            }
        }
    }

    lines
}

/// Returns the range of the valid numbers, which must include 20.
fn valid_range(label: impl Display, is_valid: impl Fn(usize) -> bool) -> String {
    let mut valid = 20_usize;
    let mut invalid = 1 << 14;
    assert!(is_valid(valid) && !is_valid(invalid), "{label}");

    while invalid - valid > 1 {
        let middle = valid.midpoint(invalid);
        if is_valid(middle) {
            valid = middle;
        } else {
            invalid = middle;
        }
    }

    line(label, format!("{} to {valid}", (0..=20).find(|n| is_valid(*n)).unwrap()))
}

/// Returns the limits of the constructors that decode an entry. A server stops at an entry that it
/// cannot decode, so a wider limit is as incompatible as a narrower one.
fn valid_sizes() -> Vec<String> {
    let mut lines = vec![
        valid_range("bytes of a ciphertext", |n| {
            let key = vec![0_u8; 32].into();
            let ciphertext = vec![0_u8; n].into();
            Sealed::new("key", Epoch::new(1), key, ciphertext, limits::MAX_SEALED_KEY_BYTES).is_ok()
        }),
        valid_range("values of an audit detail", |n| {
            AuditDetails::from_pairs(vec![(Detail::Groups.name(), "g".to_owned()); n]).is_ok()
        }),
        valid_range("digits of a search term", |n| SearchTerm::new("term", &"1".repeat(n)).is_ok()),
        valid_range("modhex of a search term", |n| SearchTerm::new("term", &"v".repeat(n)).is_ok()),
    ];

    for rule in ["grace_days", "disclosed_key_hours", "report_minutes"] {
        lines.push(valid_range(rule, |n| {
            CompliancePolicy::parse(&format!("all.{rule} = {n}")).is_ok()
        }));
    }

    lines
}

/// Returns the valid lengths and characters of each kind of text in an entry.
fn valid_texts() -> Vec<String> {
    type IsValid = fn(&str) -> bool;
    let kinds: [(&str, IsValid); 9] = [
        ("a name", |text| Text::name("name", text).is_ok()),
        ("a free text", |text| Text::free("text", text).is_ok()),
        ("an operator", |text| text.parse::<OperatorName>().is_ok()),
        ("a group", |text| text.parse::<GroupName>().is_ok()),
        ("a provider's group", |text| format!("group/{text}").parse::<Grantee>().is_ok()),
        ("a login", |text| format!("oidc/https://idp.example#{text}").parse::<Actor>().is_ok()),
        ("a domain", |text| text.parse::<UserDomains>().is_ok()),
        ("a setting", |text| SettingEdit::new("audit.syslog", text).is_ok()),
        ("a secret", |text| SettingEdit::new("audit.webhook_secret", text).is_ok()),
    ];

    let mut lines = Vec::new();
    for (kind, is_valid) in kinds {
        lines.push(valid_range(format!("bytes of {kind}"), |n| is_valid(&"x".repeat(n))));

        // These blocks have the control characters and the invisible ones.
        let blocks = ['\0'..'\u{700}', '\u{2000}'..'\u{2100}', '\u{fe00}'..'\u{ffff}'];
        let mut was_valid = false;
        let mut edges = Vec::new();
        for character in blocks.into_iter().flatten() {
            if was_valid != is_valid(&format!("x{character}x")) {
                was_valid = !was_valid;
                let word = if was_valid { "from" } else { "until" };
                edges.push(format!("{word} {:x}", u32::from(character)));
            }
        }

        lines.push(line(format!("characters of {kind}"), edges.join(" ")));
    }

    lines
}

fn label(line: &str) -> &str {
    line.split_once(" = ").unwrap().0
}

#[test]
fn released_values_are_unchanged() {
    let current = current();
    let current: BTreeSet<_> = current.lines().collect();

    for (release, file) in released(FILE) {
        let mut changes = String::new();
        for old in std::str::from_utf8(&file).unwrap().lines().filter(|old| !current.contains(old))
        {
            let new = current.iter().find(|new| label(new) == label(old));
            changes += &format!("  released: {old}\n  now:      {}\n", new.unwrap_or(&"absent"));
        }

        assert!(changes.is_empty(), "Values differ from release {release}.\n{changes}{ADVICE}");
    }
}

#[test]
fn every_limit_is_pinned_or_not_applied() {
    let words = |text: &'static str| text.split(|c: char| !c.is_alphanumeric() && c != '_');
    let known: BTreeSet<_> = words(include_str!("values.rs")).chain(words(NOT_APPLIED)).collect();

    for source in [include_str!("../../bounds.rs"), include_str!("../../../core/domain/limits.rs")]
    {
        for name in source.split(" const ").skip(1).filter_map(|rest| words(rest).next()) {
            assert!(known.contains(name), "add {name} to `constants` or to `NOT_APPLIED`");
        }
    }
}
