//! Tests that a key is decrypted only after its disclosure is committed and applied locally.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{CLUSTER, DEVICE, operator, rng};
use holdfast_core::crypto::{RootKey, UnlockedKeyring};
use holdfast_core::domain::{
    AuditAction, DisclosurePolicy, KeyVersion, ProtectorId, Role, VolumeId,
};
use holdfast_replication::raft::RaftError;
use holdfast_state::{
    Accepted, Applied, Command, CommandBody, DecideApproval, Disclose, Escrow, Rejection,
    RequestApproval, SetDisclosurePolicy, query,
};

use crate::testing::*;
use crate::{Disclosure, KeyDisclosureService, SealChange, Sealing, ServiceError, refresh_sealing};

fn text(disclosure: &Disclosure) -> &str {
    std::str::from_utf8(disclosure.recovery_key.expose_secret()).unwrap()
}

fn error_of<T>(result: Result<T, ServiceError>) -> ServiceError {
    result.map(drop).unwrap_err()
}

#[tokio::test]
async fn disclosed_key_equals_the_escrowed_key() {
    let bench = Bench::ready().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;
    let (recovery, spy) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();

    let disclosed = recovery.disclose(&permit, request(20), with_package()).await.unwrap();

    assert_eq!(text(&disclosed), key);
    assert_eq!(disclosed.package.as_ref().unwrap().expose_secret(), b"package");
    assert!(!disclosed.malformed && !disclosed.repeated);
    assert_eq!(spy.opened.load(Ordering::SeqCst), 2);
    assert_eq!(bench.context.counters().disclosures(), 1);

    let again = recovery.disclose(&permit, request(20), disclosure()).await.unwrap();
    assert!(again.repeated && again.package.is_none());
    assert_eq!(text(&again), key);
}

#[tokio::test]
async fn over_quota_and_unapproved_disclosures_are_refused_and_counted() {
    let bench = Bench::ready().await;
    bench.grant(120, "bob", Role::AdvancedHelpDesk).await;
    bench.escrow(luks2_key().as_bytes()).await;

    let mut parts = DisclosurePolicy::default().parts();
    parts.requester_hour = 1;
    let policy = DisclosurePolicy::new(parts).unwrap();
    let permit = bench.permit(&alice(), Operation::SetDisclosurePolicy).unwrap();
    let set = CommandBody::SetDisclosurePolicy(SetDisclosurePolicy { revision: 0, policy });
    assert!(bench.context.change(&permit, request(30), set).await.unwrap().changed);

    let (recovery, spy) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    recovery.disclose(&permit, request(31), disclosure()).await.unwrap();
    let over = error_of(recovery.disclose(&permit, request(32), disclosure()).await);
    assert!(matches!(over, ServiceError::Rejected(Rejection::QuotaExceeded { .. })), "{over}");

    let Disclose { protector, version, reason, user, ticket, .. } = disclosure();
    let approval_request = RequestApproval { protector, version, reason, user, ticket };
    let request_permit = bench.permit(&alice(), Operation::RequestApproval).unwrap();
    let approval_request = CommandBody::RequestApproval(approval_request);
    let accepted = bench
        .context
        .propose(&request_permit, request(33), approval_request)
        .await
        .unwrap()
        .accepted;
    let Accepted::ApprovalRequested { id, .. } = accepted else { panic!("{accepted:?}") };

    let with_approval = Disclose { approval: Some(id), ..disclosure() };
    let pending = error_of(recovery.disclose(&permit, request(34), with_approval.clone()).await);
    assert!(matches!(pending, ServiceError::Rejected(Rejection::ApprovalUnusable(_))), "{pending}");
    assert_eq!(spy.opened.load(Ordering::SeqCst), 1);

    let bob = bench.permit(&caller(operator("bob")), Operation::DecideApproval).unwrap();
    let reason = holdfast_core::domain::Text::default();
    let decide = DecideApproval { approval: id, approve: true, reason, only_if_waiting: false };
    assert!(bench.context.decide_approval(&bob, request(35), decide).await.unwrap().0.is_some());
    recovery.disclose(&permit, request(36), with_approval).await.unwrap();

    let counters = bench.context.counters();
    let counted = (counters.over_quota(), counters.unapproved(), counters.by_approval());
    assert_eq!((counted, counters.disclosures()), ((1, 1, 1), 2));
    assert_eq!(spy.opened.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn uncommitted_disclosure_decrypts_nothing() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let (recovery, spy) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    tokio::time::pause();

    for log in [Log::NoLeader, Log::Stalls, Log::CommitsElsewhere] {
        *bench.staged().log.lock() = log;
        let error = error_of(recovery.disclose(&permit, request(20), with_package()).await);
        let expected = match log {
            Log::NoLeader => RaftError::NoLeader,
            _ => RaftError::OutcomeUnknown,
        };
        assert!(matches!(&error, ServiceError::Raft(actual) if *actual == expected), "{log:?}");
    }

    assert_eq!(spy.opened.load(Ordering::SeqCst), 0);
    assert_eq!(bench.context.counters().disclosures(), 0);
}

/// An attacker who has a node's key and is the leader can forge any response, but cannot write to
/// this node's audit log.
#[tokio::test]
async fn forged_leader_response_does_not_decrypt_a_key() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;

    let other = ProtectorId::from_bytes([4; 16]);
    let volume = VolumeId::from_bytes([5; 16]);
    let escrow = Escrow { protector: other, volume, ..bench.sealed(b"other") };
    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    bench.escrow.escrow(&permit, request(11), escrow).await.unwrap();

    let (recovery, spy) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let earlier = recovery.disclose(&permit, request(20), disclosure()).await.unwrap();
    assert_eq!(spy.opened.load(Ordering::SeqCst), 1);

    let position = earlier.position;
    let audit = earlier.audit;
    let old_record = move |applied: Applied| Applied { position, audit, ..applied };
    let first_time = move |applied| {
        let mut applied = old_record(applied);
        let Ok(Accepted::Disclosed { repeated, .. }) = &mut applied.outcome else { panic!() };
        *repeated = false;
        applied
    };

    let another_key = move |mut applied: Applied| {
        let Ok(Accepted::Disclosed { keys, .. }) = &mut applied.outcome else { panic!() };
        (keys[0].protector, keys[0].volume) = (other, volume);
        applied
    };

    let further_key = move |mut applied: Applied| {
        let Ok(Accepted::Disclosed { keys, .. }) = &mut applied.outcome else { panic!() };
        keys.push(holdfast_state::KeySummary { protector: other, volume, ..keys[0].clone() });
        applied
    };

    let another_hash = |mut applied: Applied| {
        applied.audit.hash = [0; 32];
        applied
    };

    let node = bench.node.clone();
    let now = bench.context.now();
    let another_request = move |_: Applied| {
        let body = CommandBody::Disclose(disclosure());
        let actor = operator("alice");
        let certificate = None;
        let claims = Default::default();
        let request_id = request(30);
        let other = Command {
            salt: Default::default(),
            address: None,
            actor,
            certificate,
            claims,
            request_id,
            time: now,
            body,
        };
        let node = node.clone();
        async move { node.commit_directly(&other).await }.boxed()
    };

    fn forged(lie: impl Fn(Applied) -> Applied + Send + Sync + 'static) -> ResultTamperer {
        Arc::new(move |applied| std::future::ready(lie(applied)).boxed())
    }

    let lies: [(Log, u8, ResultTamperer); 6] = [
        (Log::CommitsElsewhere, 21, forged(old_record)),
        (Log::CommitsElsewhere, 20, forged(first_time)),
        (Log::CommitsElsewhere, 22, Arc::new(another_request)),
        (Log::Commits, 23, forged(another_key)),
        (Log::Commits, 24, forged(another_hash)),
        (Log::Commits, 25, forged(further_key)),
    ];

    for (log, number, lie) in lies {
        *bench.staged().log.lock() = log;
        *bench.staged().tamper.lock() = Some(lie);
        let error = error_of(recovery.disclose(&permit, request(number), with_package()).await);
        assert!(matches!(error, ServiceError::Integrity(_)), "{number}: {error}");
        assert_eq!(spy.opened.load(Ordering::SeqCst), 1, "{number}");
    }

    assert_eq!(bench.context.counters().disclosures(), 1);
}

#[tokio::test]
async fn damaged_key_of_one_volume_is_audited_and_does_not_block_the_others() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let home = bench.escrow_boot_volumes().await;
    // The ciphertext is bound to another volume, so it cannot be decrypted.
    let protector = ProtectorId::from_bytes([9; 16]);
    let volume = SWAP_VOLUME;
    let expected_version = KeyVersion::new(1);
    let escrow = Escrow { protector, volume, expected_version, ..bench.sealed(b"other") };
    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    bench.escrow.escrow(&permit, request(11), escrow).await.unwrap();

    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let disclosed = bench.recovery().0.disclose(&permit, request(20), disclosure()).await.unwrap();

    let [other] = &disclosed.other_keys[..] else { panic!("one other key is intact") };
    assert_eq!(other.recovery_key.expose_secret(), home[0].as_bytes());
    assert_eq!(other.audit.sequence, disclosed.audit.sequence + 1);
    assert_eq!(disclosed.omitted.iter().map(ToString::to_string).collect::<Vec<_>>(), ["[SWAP]"]);

    let last = other.audit.sequence + 2;
    let failed = query::audit_records(bench.node.state_store(), last, last, 1).unwrap().remove(0);
    assert_eq!(
        (failed.outcome.as_str(), failed.protector),
        ("INTEGRITY_CHECK_FAILED", Some(protector))
    );
}

#[tokio::test]
async fn a_sealed_node_refuses_before_it_proposes_anything() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let sealing = Arc::new(Sealing::new(CLUSTER, None, "/data".into()));
    let recovery = KeyDisclosureService::new(Arc::clone(&bench.context), sealing);
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let before = bench.staged().proposed.lock().len();

    let error = error_of(recovery.disclose(&permit, request(20), disclosure()).await);

    assert!(matches!(error, ServiceError::Sealed(_)));
    assert_eq!(bench.staged().proposed.lock().len(), before);
}

#[tokio::test]
async fn malformed_key_is_disclosed_with_a_flag() {
    for (sealed, expected) in
        [(b"123-not-a-key".as_slice(), "123-not-a-key"), (&[0xff, 0xfe, 0x01], "hex:fffe01")]
    {
        let bench = Bench::ready().await;
        bench.escrow(sealed).await;
        let (recovery, _) = bench.recovery();
        let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();

        let disclosed = recovery.disclose(&permit, request(20), disclosure()).await.unwrap();
        assert!(disclosed.malformed);
        assert_eq!(text(&disclosed), expected);
    }
}

#[tokio::test]
async fn key_encrypted_to_another_cluster_is_an_integrity_failure() {
    let bench = Bench::ready().await;
    bench.escrow(b"x").await;

    // A different keyring with the same epoch number.
    let other = Bench::ready().await;
    let keyring = query::keyring(other.node.state_store()).unwrap();
    let parts = crate::keyring::parts::keyring_parts(&keyring.unwrap());
    let root = RootKey::generate(&mut rng());
    let opener = UnlockedKeyring::unlock(&root, CLUSTER, &parts, &mut rng()).unwrap();
    let sealing = Sealing::with_decryptor(CLUSTER, Arc::new(opener));
    let context = Arc::clone(&bench.context);
    let recovery = KeyDisclosureService::new(context, Arc::new(sealing));
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();

    let error = error_of(recovery.disclose(&permit, request(20), disclosure()).await);
    assert!(matches!(error, ServiceError::Integrity(_)), "{error}");

    // The disclosure was audited first. A second record shows that it failed.
    let head = bench.context.state_meta().unwrap().audit.sequence;
    let records = query::audit_records(bench.node.state_store(), head - 1, head, 2).unwrap();
    let outcomes: Vec<_> = records.iter().map(|record| record.outcome.as_str()).collect();
    assert_eq!(outcomes, ["ok", "INTEGRITY_CHECK_FAILED"]);
    for record in &records {
        assert_eq!((record.action, record.device), (AuditAction::Disclose, Some(DEVICE)));
        assert_eq!(record.actor, Some(operator("alice")));
        assert_eq!(record.request_id, Some(request(20)));
        assert_eq!(record.protector, Some(PROTECTOR));
    }
    assert_eq!(
        records[1].details.number(holdfast_core::domain::Detail::FailedRecord),
        Some(head - 1)
    );
}

#[tokio::test]
async fn node_unseals_when_the_keyring_appears_or_reports_why_not() {
    let bench = Bench::ready().await;
    assert_eq!(bench.sealing.sealed_because(), None);

    let wrong = bench.dir.path().join("wrong.key");
    {
        use std::io::Write as _;
        use std::os::unix::fs::PermissionsExt as _;
        let mut file = std::fs::File::create(&wrong).unwrap();
        let text = RootKey::from_bytes([1; 32]).expose_file_text();
        file.write_all(text.as_bytes()).unwrap();
        std::fs::set_permissions(&wrong, std::fs::Permissions::from_mode(0o400)).unwrap();
    }

    let sealing = Sealing::new(CLUSTER, Some(wrong), bench.dir.path().join("data"));
    let SealChange::Sealed(reason) = refresh_sealing(&bench.context, &sealing).await.unwrap()
    else {
        panic!("a wrong root key unseals nothing");
    };
    assert!(
        reason.contains("wrong.key") && reason.contains("not this cluster's current root key"),
        "{reason}"
    );

    assert_eq!(refresh_sealing(&bench.context, &sealing).await.unwrap(), SealChange::None);
    assert_eq!(sealing.sealed_because(), Some(reason));
}
