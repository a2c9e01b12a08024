#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic fails the test"
)]

use std::collections::VecDeque;

use holdfast_client::Refusal;
use parking_lot::Mutex;

use super::*;
use crate::testing::{NOW, disk, open, receipt, report, sealed, volume};

/// Fake servers that return scripted responses and record what they receive.
#[derive(Default)]
struct ScriptedServers {
    /// Responses to escrow requests. Once these are used up, every request gets a receipt.
    escrows: Mutex<VecDeque<Result<Receipt, ClientError>>>,
    reports: Mutex<VecDeque<Result<v1::ReportComplianceResponse, ClientError>>>,
    sent: Mutex<Vec<v1::EscrowRecoveryKeyRequest>>,
    reported: Mutex<Vec<String>>,
}

impl ScriptedServers {
    fn answering(answers: impl IntoIterator<Item = Result<Receipt, ClientError>>) -> Self {
        Self { escrows: Mutex::new(answers.into_iter().collect()), ..Self::default() }
    }

    fn sent(&self) -> Vec<(String, u32)> {
        let sent = self.sent.lock();
        sent.iter().map(|sent| (sent.volume_id.clone(), sent.expected_version + 1)).collect()
    }
}

impl Servers for ScriptedServers {
    async fn encrypt_key(
        &self,
        _: &NewEscrow,
        _: &RecoveryKey,
        _: Option<&Secret>,
    ) -> Result<SealedEscrow, ClientError> {
        unreachable!("the courier seals nothing")
    }

    async fn escrow(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        self.sent.lock().push(sealed.message().clone());
        self.escrows.lock().pop_front().unwrap_or_else(|| Ok(receipt(sealed)))
    }

    async fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        self.reported.lock().push(request.host_name.clone());
        let next = self.reports.lock().pop_front();
        next.unwrap_or_else(|| Ok(v1::ReportComplianceResponse::default()))
    }
}

fn refusal(kind: ErrorKind, reason: &str, current: Option<u32>) -> ClientError {
    ClientError::Refused(Refusal {
        kind,
        reason: reason.to_owned(),
        message: String::new(),
        fields: Box::default(),
        current_version: current.map(KeyVersion::new),
        servers: Box::default(),
        retry_after: Some(Duration::from_secs(7)),
        outcome_unknown: false,
    })
}

fn unreachable_error() -> ClientError {
    ClientError::Unreachable {
        waited: Duration::from_secs(15),
        attempts: 9,
        answers: "nobody is there".to_owned(),
        outcome_unknown: true,
        retry_after: None,
    }
}

#[tokio::test]
async fn pending_entries_are_delivered_once_and_in_order() {
    let fs = disk();
    let mut spool = open(&fs);
    for (volume_number, version) in [(1, 1), (1, 2), (2, 1)] {
        spool.put_escrow(&sealed(volume_number, version), NOW).unwrap();
    }
    spool.put_report(report("fd-0007"), NOW).unwrap();

    let servers = ScriptedServers::default();
    let round = deliver(&mut spool, &servers).await;

    assert_eq!(round.delivery_error, None);
    assert_eq!(round.events.len(), 4);
    let first = volume(1).to_string();
    let second = volume(2).to_string();
    assert_eq!(servers.sent(), [(first.clone(), 1), (first, 2), (second, 1)]);
    assert_eq!(*servers.reported.lock(), ["fd-0007"]);

    let again = deliver(&mut spool, &servers).await;
    assert!(again.events.is_empty() && again.delivery_error.is_none());
    assert_eq!(servers.sent().len(), 3);
}

#[tokio::test]
async fn entries_survive_an_outage_and_are_resent_byte_for_byte() {
    let fs = disk();
    let mut spool = open(&fs);
    spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    spool.put_escrow(&sealed(2, 1), NOW).unwrap();
    spool.put_report(report("fd-0007"), NOW).unwrap();

    let servers = ScriptedServers::answering([Err(unreachable_error())]);
    let round = deliver(&mut spool, &servers).await;
    assert!(round.events.is_empty());
    assert_eq!(round.delivery_error.unwrap().kind, ErrorKind::Unavailable);
    // The other volume's key and the report are not attempted, because they would fail too.
    assert_eq!((servers.sent().len(), servers.reported.lock().len()), (1, 0));

    drop(spool);
    let mut spool = open(&fs.crash(holdfast_core::fs::sim::Survivors::None));
    let round = deliver(&mut spool, &servers).await;
    assert_eq!((round.events.len(), round.delivery_error), (3, None));
    let sent = servers.sent.lock();
    assert_eq!(sent[0], sent[1]);
}

#[tokio::test]
async fn errors_unrelated_to_the_bytes_leave_the_entry_pending() {
    let answers = [
        unreachable_error(),
        ClientError::Receipt("it is for another key id".to_owned()),
        ClientError::EscrowKey("its signature doesn't hold".to_owned()),
        ClientError::IdentityRefused {
            endpoint: "a:1".to_owned(),
            problem: "expired".to_owned(),
            outcome_unknown: false,
        },
        ClientError::ServerNotTrusted {
            endpoint: "a:1".to_owned(),
            problem: "foreign".to_owned(),
            outcome_unknown: false,
        },
        ClientError::BadResponse("receipt is missing".to_owned()),
        refusal(ErrorKind::Denied, "FOREIGN_DEVICE", None),
        refusal(ErrorKind::Denied, "CERTIFICATE_DENIED", None),
        refusal(ErrorKind::Exhausted, "TOO_MANY_VOLUMES", None),
        refusal(ErrorKind::Conflict, "CLUSTER_NOT_INITIALISED", None),
        refusal(ErrorKind::Internal, "BUG", None),
        ClientError::Field(holdfast_core::domain::FieldError::new(
            "device_id",
            "of this client's making",
        )),
    ];

    for answer in answers {
        let error_text = answer.to_string();
        let mut spool = open(&disk());
        spool.put_escrow(&sealed(1, 1), NOW).unwrap();

        let round = deliver(&mut spool, &ScriptedServers::answering([Err(answer)])).await;
        assert!(round.events.is_empty(), "{error_text}");
        assert!(round.delivery_error.unwrap().message.contains(&error_text));
        assert_eq!((spool.waiting().count(), spool.refused().count()), (1, 0), "{error_text}");
    }
}

#[tokio::test]
async fn permanent_rejection_sets_entry_aside_and_reports_current_version() {
    let answers = [
        refusal(ErrorKind::Conflict, "STALE_VERSION", Some(4)),
        refusal(ErrorKind::Conflict, "UNKNOWN_EPOCH", None),
        refusal(ErrorKind::Invalid, "BAD_FIELD", None),
    ];

    let mut currents = Vec::new();
    for answer in answers {
        let expected = answer.reason().to_owned();
        let mut spool = open(&disk());
        spool.put_escrow(&sealed(1, 1), NOW).unwrap();

        let servers = ScriptedServers::answering([Err(answer)]);
        let round = deliver(&mut spool, &servers).await;

        let [UploadEvent::Refused { reason, current, volume: refused_volume, .. }] =
            &round.events[..]
        else {
            panic!("{round:?}");
        };
        assert_eq!((reason, *refused_volume), (&expected, volume(1)));
        currents.push(current.map(KeyVersion::get));
        assert_eq!((spool.waiting().count(), spool.refused().count()), (0, 1));
        assert_eq!(round.delivery_error, None);
    }

    assert_eq!(currents, [Some(4), None, None]);
}

#[tokio::test]
async fn volume_over_the_limit_does_not_block_other_volumes() {
    let mut spool = open(&disk());
    spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    spool.put_escrow(&sealed(1, 2), NOW).unwrap();
    spool.put_escrow(&sealed(2, 1), NOW).unwrap();

    let full = refusal(ErrorKind::Exhausted, "TOO_MANY_VOLUMES", None);
    let servers = ScriptedServers::answering([Err(full)]);
    let round = deliver(&mut spool, &servers).await;

    let first = volume(1).to_string();
    let second = volume(2).to_string();
    assert_eq!(servers.sent(), [(first, 1), (second, 1)]);
    assert_eq!(round.events.len(), 1);
    assert_eq!(round.delivery_error.unwrap().retry_after, Some(Duration::from_secs(7)));
    assert_eq!(spool.waiting().count(), 2);
}

#[tokio::test]
async fn failing_key_blocks_neither_other_volumes_nor_the_report() {
    for error in [
        refusal(ErrorKind::Internal, "BUG", None),
        ClientError::Receipt("it is for another key id".to_owned()),
        ClientError::BadResponse("receipt is missing".to_owned()),
    ] {
        let error_text = error.to_string();
        let mut spool = open(&disk());
        for (volume_number, version) in [(1, 1), (1, 2), (2, 1)] {
            spool.put_escrow(&sealed(volume_number, version), NOW).unwrap();
        }
        spool.put_report(report("fd-0007"), NOW).unwrap();

        let servers = ScriptedServers::answering([Err(error)]);
        let round = deliver(&mut spool, &servers).await;

        let first = volume(1).to_string();
        let second = volume(2).to_string();
        assert_eq!(servers.sent(), [(first.clone(), 1), (second, 1)], "{error_text}");
        assert_eq!((round.events.len(), spool.waiting().count()), (2, 2), "{error_text}");
        assert_eq!(*servers.reported.lock(), ["fd-0007"], "{error_text}");
        let error = round.delivery_error.unwrap();
        assert!(error.partial && error.message.contains(&error_text), "{}", error.message);
        assert!(error.message.contains(&first), "{}", error.message);

        let round = deliver(&mut spool, &servers).await;
        assert_eq!((round.delivery_error, spool.waiting().count()), (None, 0), "{error_text}");
    }
}

#[tokio::test]
async fn delivery_error_names_both_the_failed_key_and_the_report() {
    let mut spool = open(&disk());
    spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    spool.put_report(report("fd-0007"), NOW).unwrap();

    let bug = || refusal(ErrorKind::Internal, "BUG", None);
    let servers = ScriptedServers::answering([Err(bug())]);
    servers.reports.lock().push_back(Err(bug()));

    let error = deliver(&mut spool, &servers).await.delivery_error.unwrap();
    for name in [&volume(1).to_string(), "the compliance report"] {
        assert!(error.partial && error.message.contains(name), "{}", error.message);
    }
}

#[tokio::test]
async fn retry_after_of_unavailable_server_is_passed_on() {
    let mut spool = open(&disk());
    spool.put_escrow(&sealed(1, 1), NOW).unwrap();

    let ClientError::Unreachable { waited, attempts, answers, outcome_unknown, .. } =
        unreachable_error()
    else {
        unreachable!()
    };
    let pause = Some(Duration::from_secs(30));
    let busy =
        ClientError::Unreachable { waited, attempts, answers, outcome_unknown, retry_after: pause };

    let round = deliver(&mut spool, &ScriptedServers::answering([Err(busy)])).await;
    assert_eq!(round.delivery_error.unwrap().retry_after, pause);
}

#[tokio::test]
async fn entry_stays_pending_if_its_receipt_cannot_be_saved() {
    let fs = disk();
    let mut spool = open(&fs);
    spool.put_escrow(&sealed(1, 1), NOW).unwrap();
    fs.set_capacity(Some(fs.used_bytes()));
    let servers = ScriptedServers::default();
    spool.put_report(report("fd-0007"), NOW).unwrap();

    let round = deliver(&mut spool, &servers).await;
    assert!(round.delivery_error.unwrap().message.contains("can't be saved"));
    assert!(matches!(round.events[..], [UploadEvent::Reported { .. }]), "the report is sent");
    assert_eq!(spool.waiting().count(), 1);

    fs.set_capacity(None);
    let round = deliver(&mut spool, &servers).await;
    assert_eq!((round.events.len(), spool.waiting().count()), (1, 0));
}

#[tokio::test]
async fn rotation_requests_are_returned_and_invalid_ids_are_skipped() {
    let mut spool = open(&disk());
    spool.put_report(report("fd-0007"), NOW).unwrap();
    let servers = ScriptedServers::default();
    servers.reports.lock().push_back(Ok(v1::ReportComplianceResponse {
        rotation_due_volume_ids: vec![volume(3).to_string(), "C:".to_owned()],
        ..Default::default()
    }));

    let round = deliver(&mut spool, &servers).await;
    assert_eq!(
        round.events,
        [UploadEvent::Reported {
            rotation_due: vec![volume(3)],
            newest: Vec::new(),
            exposed: Vec::new()
        }]
    );
    assert_eq!(spool.report(), None);
}

#[tokio::test]
async fn report_stays_pending_unless_rejected_permanently() {
    let mut spool = open(&disk());
    spool.put_report(report("fd-0007"), NOW).unwrap();
    let servers = ScriptedServers::default();
    servers.reports.lock().push_back(Err(unreachable_error()));
    let invalid = refusal(ErrorKind::Invalid, "BAD_FIELD", None);
    servers.reports.lock().push_back(Err(invalid));

    let round = deliver(&mut spool, &servers).await;
    assert!(round.delivery_error.is_some() && spool.report().is_some());

    let round = deliver(&mut spool, &servers).await;
    assert!(matches!(&round.events[..], [UploadEvent::ReportRefused(_)]), "{:?}", round.events);
    assert_eq!((round.delivery_error, spool.report()), (None, None));
}
