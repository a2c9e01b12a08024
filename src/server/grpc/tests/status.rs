//! Tests the error mapping against its documentation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_auth::{Denied, IdentityError, TokenError};
use holdfast_core::crypto::{CertificateError, CsrError};
use holdfast_core::domain::{ClusterId, FieldError, NodeId, QuotaScope, SpiffeError, Timestamp};
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_state::{Rejection, StoreError, Unusable};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::grpc::middleware::observe::code_name;
use crate::grpc::status::{from_error, incomplete, overloaded};
use holdfast_service::{ServiceError, ShareError, ShareErrorKind};

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn quota_exceeded() -> Rejection {
    let until = Timestamp::from_millis(1_060_000);
    Rejection::QuotaExceeded { scope: QuotaScope::ClusterHour, limit: 200, until }
}

/// Returns one rejection of every kind.
fn rejections() -> Vec<Rejection> {
    use Unusable::{Decided, Denied, Mismatch, Pending, Used};
    let unusable = [Mismatch, Pending, Denied, Used, Decided].map(Rejection::ApprovalUnusable);
    Rejection::one_of_each().into_iter().chain(unusable).collect()
}

fn tokens() -> [TokenError; 21] {
    [
        TokenError::Off,
        TokenError::Malformed("no"),
        TokenError::TooLarge(9000),
        TokenError::Algorithm("x".to_owned()),
        TokenError::UnknownKey,
        TokenError::NoKeys,
        TokenError::Signature,
        TokenError::NotAnAccessToken,
        TokenError::Claim("exp"),
        TokenError::Issuer,
        TokenError::Audience("x".to_owned()),
        TokenError::Expired,
        TokenError::TooOld,
        TokenError::NotYetValid,
        TokenError::NoSubject("sub".to_owned()),
        TokenError::Subject(FieldError::new("subject", "must not be empty")),
        TokenError::Binding,
        TokenError::ServiceToken,
        TokenError::ForeignCertificate,
        TokenError::NoRole("x".to_owned()),
        TokenError::GroupsOmitted,
    ]
}

const DENIED_REASONS: [&str; 7] = [
    "PROXY_FOR_DEVICES",
    "NOT_AN_AGENT",
    "NOT_AN_OPERATOR",
    "NOT_A_PERSON",
    "FOREIGN_DEVICE",
    "ROLE_MISSING",
    "SECOND_FACTOR_REQUIRED",
];

fn raft_errors() -> Vec<RaftError> {
    vec![
        RaftError::NoLeader,
        RaftError::OutcomeUnknown,
        RaftError::Refused(Refusal::DiskLow),
        RaftError::Refused(Refusal::UpgradeUnfinished),
        RaftError::Refused(Refusal::Unreadable),
        RaftError::Refused(Refusal::NotMember),
        RaftError::Refused(Refusal::Draining),
        RaftError::Refused(Refusal::ClockAhead),
        RaftError::Refused(Refusal::TooLarge),
        RaftError::Refused(Refusal::OldMember(NodeId::new(3))),
        RaftError::NotInitialised,
        RaftError::Membership("no".into()),
        RaftError::NotCaughtUp { node: NodeId::new(2), reason: "is behind".into() },
        RaftError::RemovedId(NodeId::new(2)),
        RaftError::Stopped("no".into()),
    ]
}

fn errors() -> Vec<ServiceError> {
    let identity = [
        IdentityError::Certificate(CertificateError::Missing),
        IdentityError::Name(SpiffeError::ForeignCluster(ClusterId::from_bytes([1; 16]))),
        IdentityError::SharedCa,
        IdentityError::Expired,
    ];
    let tokens = tokens().map(IdentityError::Token);

    let held =
        holdfast_state::Held { id: 3, effective_at: NOW, needs_approval: false, replaced: vec![1] };
    let service = [
        ServiceError::Field(FieldError::new("users[3].name", "must not be empty")),
        ServiceError::NoQuorumContact { age: Duration::from_secs(2) },
        ServiceError::CatchingUp,
        ServiceError::Sealed("no root key".into()),
        ServiceError::ChainConflict("it ends at record 7".into()),
        ServiceError::ShutOut("node 1 refuses this node".into()),
        ServiceError::TooManyRecords { wait: Duration::from_secs(432) },
        ServiceError::ChangePending(held),
        ServiceError::DeletedMeanwhile,
        ServiceError::Directory("no answer".into()),
        ServiceError::NotInitialised,
        ServiceError::AlreadyInitialised,
        ServiceError::NoSuchDevice,
        ServiceError::GroupInUse,
        ServiceError::NoAgentCa,
        ServiceError::ReportsNotReady,
        ServiceError::TooManyTests,
        ServiceError::TooManyExports,
        ServiceError::Store(StoreError::Abandoned("the state store was replaced")),
        ServiceError::AgentCaExpired,
        ServiceError::Member { node: NodeId::new(2), reason: "is not empty".into() },
        ServiceError::Integrity("does not open".into()),
        ServiceError::Store(StoreError::Engine("/secret/path".into())),
        ServiceError::Unexpected("/secret/path"),
    ];

    let csr = [
        CsrError::Size,
        CsrError::Malformed,
        CsrError::KeyType,
        CsrError::Signature,
        CsrError::ForeignName,
        CsrError::Extension,
    ];
    let shares =
        ShareErrorKind::ALL.map(|unfit| ShareError { kind: unfit, message: "no".to_owned() });
    let denied =
        DENIED_REASONS.map(|reason| ServiceError::Denied(Denied::new(reason, "no".to_owned())));

    service
        .into_iter()
        .chain(denied)
        .chain(csr.map(ServiceError::Csr))
        .chain(shares.map(ServiceError::Share))
        .chain(identity.into_iter().chain(tokens).map(ServiceError::Unauthenticated))
        .chain(raft_errors().into_iter().map(ServiceError::Raft))
        .chain(rejections().into_iter().map(ServiceError::Rejected))
        .collect()
}

fn statuses() -> Vec<Status> {
    errors()
        .iter()
        .map(|error| from_error(error, NOW))
        .chain([overloaded(), incomplete()])
        .collect()
}

fn reason(status: &Status) -> String {
    let info = status.get_details_error_info().expect("every status has an ErrorInfo");
    assert_eq!(info.domain, "holdfast");
    info.reason
}

#[test]
fn the_documentation_lists_every_reason_with_its_code_and_no_other() {
    let returned: BTreeMap<String, &str> =
        statuses().iter().map(|status| (reason(status), code_name(status.code()))).collect();

    let page = include_str!("../../../../docs/reference/errors.md");
    let documented: BTreeMap<String, &str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `"))
        .filter_map(|line| {
            let (reason, rest) = line.split_once("` | ")?;
            Some((reason.to_owned(), rest.split_once(" |")?.0))
        })
        .collect();

    assert_eq!(documented, returned);
}

#[test]
fn clients_act_only_on_reasons_that_a_server_returns() {
    let returned: BTreeSet<String> = statuses().iter().map(reason).collect();
    for known in holdfast_client::ErrorReason::ALL {
        assert!(returned.contains(known.as_str()), "{known:?}");
    }
}

#[test]
fn a_reason_has_one_code_only_and_is_written_in_upper_snake() {
    let pairs: BTreeSet<(String, &str)> =
        statuses().iter().map(|status| (reason(status), code_name(status.code()))).collect();
    let reasons: BTreeSet<_> = pairs.iter().map(|(reason, _)| reason).collect();
    assert_eq!(reasons.len(), pairs.len());
    for reason in reasons {
        assert!(reason.bytes().all(|b| b.is_ascii_uppercase() || b == b'_'), "{reason}");
    }
}

#[test]
fn retryable_errors_carry_a_retry_delay() {
    for status in statuses() {
        let retry = status.get_details_retry_info().is_some();
        match status.code() {
            Code::Unavailable | Code::DeadlineExceeded => assert!(retry, "{status:?}"),
            Code::ResourceExhausted => {
                let permanent = [
                    "TOO_MANY_VOLUMES",
                    "TOO_MANY_BINDINGS",
                    "TOO_MANY_DENIALS",
                    "TOO_MANY_TOKENS",
                    "TOO_MANY_AGENT_CAS",
                    "TOO_MANY_GROUPS",
                    "TOO_MANY_CREATED_GROUPS",
                    "TOO_MANY_APPROVALS",
                    "TOO_MANY_CHANGES",
                    "TOO_MANY_DELETIONS",
                    "TOO_MANY_ERASURES",
                    "TOO_MANY_MERGED",
                    "TOO_MANY_SERVICE_TOKENS",
                    "TOO_MANY_SYNCS",
                    "TOO_MANY_USER_DECISIONS",
                    "TOO_MANY_REMOVED_USERS",
                    "TOO_MANY_EXEMPTIONS",
                    "TOO_MANY_EXEMPTION_REQUESTS",
                    "COMMAND_TOO_LARGE",
                ];
                assert_eq!(retry, !permanent.contains(&reason(&status).as_str()), "{status:?}");
            }
            _ => assert!(!retry, "{status:?}"),
        }
    }
}

#[test]
fn details_name_the_field_precondition_or_limit() {
    for status in statuses() {
        match status.code() {
            Code::InvalidArgument => {
                assert!(status.get_details_bad_request().is_some(), "{status:?}");
            }
            Code::FailedPrecondition => {
                assert!(status.get_details_precondition_failure().is_some(), "{status:?}");
            }
            Code::ResourceExhausted => {
                assert!(status.get_details_quota_failure().is_some(), "{status:?}");
            }
            _ => {}
        }
    }

    let field = ServiceError::Field(FieldError::new("users[3].name", "must not be empty"));
    let bad = from_error(&field, NOW).get_details_bad_request().unwrap();
    assert_eq!(bad.field_violations[0].field, "users[3].name");
}

#[test]
fn exceeded_quota_reports_when_it_resets() {
    let status = from_error(&ServiceError::Rejected(quota_exceeded()), NOW);

    let retry = status.get_details_retry_info().unwrap();
    assert_eq!(retry.retry_delay, Some(Duration::from_secs(60)));

    let metadata = status.get_details_error_info().unwrap().metadata;
    for (name, value) in [("scope", "cluster-hour"), ("limit", "200"), ("until_ms", "1060000")] {
        assert_eq!(metadata.get(name).map(String::as_str), Some(value));
    }
}

#[test]
fn internal_errors_leak_no_details() {
    for status in statuses().iter().filter(|status| status.code() == Code::Internal) {
        assert!(!status.message().contains("/secret/path"), "{status:?}");
        assert!(!String::from_utf8_lossy(status.details()).contains("/secret/path"));
    }
}
