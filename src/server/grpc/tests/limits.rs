//! The table of limits in `docs/errors.md`, which callers go by: each number in it is the constant's, and no constant is left out.

use std::collections::BTreeSet;

use holdfast_core::domain::DisclosurePolicy;
use holdfast_core::domain::limits::*;

use crate::grpc::cluster::{CERTIFICATE_BYTES, CHAIN_CERTIFICATES};
use crate::service::MOST_NODES;

const KIB: usize = 1024;
const MINUTE_MS: u64 = 60_000;

fn size(bytes: usize) -> String {
    if bytes.is_multiple_of(KIB * KIB) {
        format!("{} MiB", bytes / (KIB * KIB))
    } else if bytes.is_multiple_of(KIB) {
        format!("{} KiB", bytes / KIB)
    } else {
        format!("{bytes} bytes")
    }
}

/// With a comma before the last three digits, from five on.
fn count(number: impl Into<u64>) -> String {
    let number = number.into();
    assert!(number < 1_000_000);
    if number < 10_000 {
        number.to_string()
    } else {
        format!("{},{:03}", number / 1000, number % 1000)
    }
}

fn time(ms: u64) -> String {
    let minutes = ms / MINUTE_MS;
    assert_eq!(minutes * MINUTE_MS, ms);
    let (number, unit) = if minutes > 24 * 60 && minutes.is_multiple_of(24 * 60) {
        (minutes / (24 * 60), "day")
    } else if minutes.is_multiple_of(60) {
        (minutes / 60, "hour")
    } else {
        (minutes, "minute")
    };
    format!("{number} {unit}{}", if number == 1 { "" } else { "s" })
}

fn span(ms: &std::ops::RangeInclusive<u64>) -> String {
    format!("{} to {}", time(*ms.start()), time(*ms.end()))
}

/// A part of all calls at a time.
fn part(number: usize) -> String {
    let least = if number == RESERVED_PART {
        String::new()
    } else {
        format!(", but at least {LEAST_CALLS}")
    };
    format!("1/{number} of `limits.max_requests`{least}")
}

/// What a message may hold, and what is kept of devices and their keys.
fn of_keys() -> Vec<(&'static str, String)> {
    vec![
        ("Message", size(MESSAGE_BYTES)),
        ("Sealed recovery key (ciphertext)", size(SEALED_KEY_BYTES)),
        ("Sealed key package (ciphertext)", size(SEALED_PACKAGE_BYTES)),
        ("Name of a user, domain, host, operator, ticket, mount point, cipher", size(NAME_BYTES)),
        ("Free text of a reason", size(TEXT_BYTES)),
        ("Reason of a denial", size(NAME_BYTES)),
        ("Name of a group of devices", size(GROUP_BYTES)),
        ("Groups of a device", DEVICE_GROUPS.to_string()),
        ("Groups of a grant", GRANT_GROUPS.to_string()),
        ("Volumes in a report, and volumes of a device that have keys", DEVICE_VOLUMES.to_string()),
        ("Users of a device", DEVICE_USERS.to_string()),
        (
            "Installations that report the id or host name of an imported key before it needs an approval, if any group does",
            IMPORT_CLAIMANTS.to_string(),
        ),
        ("Recovery passwords that a device reports of a volume", VOLUME_RECOVERY_KEYS.to_string()),
        (
            "Records that a device leaves in a day at each server, and refusals of one enrolment token",
            format!(
                "{} unless `limits.records_per_device` says otherwise",
                count(RECORDS_PER_DEVICE)
            ),
        ),
        (
            "Compliance reports of a device",
            format!("{REPORTS_PER_RECORD} times as many in a day, and as many at once"),
        ),
        ("Key versions that a search shows", REPLY_KEYS.to_string()),
        ("Items on a page", PAGE_ITEMS.to_string()),
        ("Open streams on a connection", CONNECTION_STREAMS.to_string()),
        ("Time for a request to arrive", format!("{} seconds", REQUEST_TIME.as_secs())),
        ("Calls of one device at a time", part(DEVICE_PART)),
        ("Calls of all devices at a time", format!("all but {}", part(RESERVED_PART))),
        ("Calls of another caller at a time", part(CALLER_PART)),
        (
            "Requests that are known again when they are repeated",
            format!("the last {}", count(REMEMBERED_REQUESTS)),
        ),
        ("Time to repeat a disclosure", time(DISCLOSURE_REPEAT_MS)),
    ]
}

/// Who may come, and by what.
fn of_identities() -> Vec<(&'static str, String)> {
    let token_age = time(ACCESS_TOKEN_AGE_S * 1000);
    vec![
        ("Entries of the deny-list", count(DENIALS)),
        ("Enrolment tokens that are valid", count(TOKENS)),
        ("Devices that enrol with one token", count(TOKEN_COUNT)),
        ("Life of an enrolment token", span(&TOKEN_TTL_MS)),
        ("Certificate request", size(CSR_BYTES)),
        (
            "Life of a certificate that the cluster signs for a device",
            format!("{AGENT_CERTIFICATE_DAYS} days"),
        ),
        (
            "Certificates that a device can renew by",
            format!("the newest, and {EARLIER_CERTIFICATES} before it"),
        ),
        ("Enrolments of one device id that are remembered", REPLACED_ENROLMENTS.to_string()),
        (
            "Agent CAs that the cluster has made",
            format!("{AGENT_CA_NUMBERS}; a new one if fewer than {AGENT_CAS} are not withdrawn"),
        ),
        ("Access token", format!("{}, {token_age} old", size(ACCESS_TOKEN_BYTES))),
        ("Subject of an access token", size(OIDC_SUBJECT_BYTES)),
        ("Time that somebody stays logged in at the portal", time(SESSION_MS)),
    ]
}

fn of_disclosures() -> Vec<(&'static str, String)> {
    let usual = DisclosurePolicy::default().parts();
    assert_eq!(usual.requester_hour, QUOTA_DISCLOSURES);
    let quota = |usual: u32, most: u32| {
        format!("{} unless the policy says otherwise; {} at most", count(usual), count(most))
    };
    vec![
        ("Disclosures of an operator in an hour", quota(usual.requester_hour, REQUESTER_HOUR)),
        ("Disclosures of an operator in a day", quota(usual.requester_day, REQUESTER_DAY)),
        ("Disclosures of all operators in an hour", quota(usual.cluster_hour, CLUSTER_HOUR)),
        (
            "Disclosures to somebody of keys of their own devices",
            format!("{OWN_HOUR} an hour, {OWN_DAY} a day"),
        ),
        ("Open requests for approval of an operator", REQUESTER_APPROVALS.to_string()),
        ("Requests for approval that are kept", count(APPROVALS)),
        ("Life of a request for approval", time(APPROVAL_REQUEST_MS)),
        ("Life of an approval", span(&APPROVAL_MS)),
        ("Groups under dual control", DUAL_CONTROL_GROUPS.to_string()),
        ("Mass recovery", span(&MASS_RECOVERY_MS)),
        ("Life of a proposal of a mass recovery", time(MASS_RECOVERY_PROPOSAL_MS)),
        ("Pending changes", PENDING_CHANGES.to_string()),
        ("Delay of a pending change", time(CHANGE_DELAY_MS)),
    ]
}

fn of_compliance() -> Vec<(&'static str, String)> {
    vec![
        ("Compliance policy", size(POLICY_BYTES)),
        ("Versions of it that are kept", POLICY_VERSIONS.to_string()),
        ("Days of grace in it", GRACE_DAYS.to_string()),
        ("Exemptions", count(EXEMPTIONS)),
        (
            "Undecided requests for exemptions that devices have made",
            format!("{DEVICE_USERS} by one device, {DEVICE_EXEMPTION_REQUESTS} by all"),
        ),
        ("Exports of reports at a time", format!("{EXPORTS} at each server")),
        ("Days whose totals are kept", TOTAL_DAYS.to_string()),
        (
            "Days that an exemption is good for",
            format!(
                "{EXEMPTION_DAYS}; up to {} if approved for longer",
                count(EXEMPTION_MOST_DAYS)
            ),
        ),
    ]
}

fn of_the_cluster() -> Vec<(&'static str, String)> {
    let chain = format!("{CHAIN_CERTIFICATES}, of {} each", size(CERTIFICATE_BYTES));
    vec![
        ("Nodes of a new cluster", MOST_NODES.to_string()),
        ("Certificates in a signer's chain", chain),
        ("Shares of a root key", KEY_SHARES.to_string()),
        ("Shares that open a root key", format!("at least {LEAST_KEY_THRESHOLD}")),
        ("Numbers of epochs that a rotation leaves out", count(EPOCHS_LEFT_OUT)),
        ("Keys that are sealed anew in one step", RESEALED_KEYS.to_string()),
        ("Keys that are imported by one call", IMPORTED_KEYS.to_string()),
        ("Time for a scheduled backup, before another server may make it", time(BACKUP_MS)),
        ("Host name that a device reports", size(HOST_NAME_BYTES)),
        ("Label of such a host name", size(HOST_LABEL_BYTES)),
        ("Attempts to deliver a deferred notification", count(NOTIFICATION_ATTEMPTS)),
        ("Disclosures whose notifications are queued", PENDING_NOTIFICATIONS.to_string()),
    ]
}

#[test]
fn the_documented_limits_are_those_of_the_program() {
    let rows =
        [of_keys(), of_identities(), of_disclosures(), of_compliance(), of_the_cluster()].concat();
    let rows: Vec<_> = rows.iter().map(|(what, most)| format!("| {what} | {most} |")).collect();
    let page = include_str!("../../../../docs/errors.md");
    let table = page.split_once("| What | Most |\n|---|---|\n").unwrap().1;
    let documented: Vec<_> = table.lines().take_while(|line| line.starts_with('|')).collect();
    assert_eq!(documented, rows, "the table should be\n{}", rows.join("\n"));
}

#[test]
fn no_limit_is_missing_from_the_documented_ones() {
    let words = |text: &'static str| {
        text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
    };
    let here: BTreeSet<_> = words(include_str!("limits.rs")).collect();
    let constants = include_str!("../../../core/domain/limits.rs").lines();
    let constants = constants.filter_map(|line| words(line.strip_prefix("pub const ")?).next());
    let missing: Vec<_> = constants.filter(|name| !here.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
