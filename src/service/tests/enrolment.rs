//! Tests of enrolment: which devices get a certificate, when, and what is recorded.

use std::sync::Arc;

use holdfast_auth::{Caller, Operation};
use holdfast_core::crypto::testing::{CLUSTER, days_from_now, rng};
use holdfast_core::crypto::{CsrError, DeviceKey, EnrolmentToken, Leaf};
use holdfast_core::domain::limits::DEFAULT_RECORDS_PER_DEVICE;
use holdfast_core::domain::{Actor, DeviceId, Fingerprint, Text, TokenBinding};
use holdfast_state::{CommandBody, IssueToken, Rejection, query};

use crate::testing::*;
use crate::{EnrolmentService, ExpiredRenewal, IssuedCertificate, ServiceError};

struct EnrolmentFixture {
    bench: Bench,
    service: EnrolmentService,
    token: EnrolmentToken,
    key: DeviceKey,
}

impl EnrolmentFixture {
    /// Creates a fixture with a token for one device, but no agent CA yet.
    async fn without_ca() -> Self {
        let bench = Bench::ready().await;
        bench.create_groups(["berlin"]).await;
        let service = EnrolmentService::new(Arc::clone(&bench.context), Arc::clone(&bench.sealing));

        let token = EnrolmentToken::generate(&mut rng());
        let issue = IssueToken {
            id: token.id(),
            digest: token.digest(),
            binding: TokenBinding::group("berlin".parse().unwrap(), 1).unwrap(),
            ttl_ms: 3_600_000,
        };
        let permit = bench.permit(&alice(), Operation::IssueToken).unwrap();
        service.issue_token(&permit, request(31), issue).await.unwrap();

        let key = DeviceKey::generate().unwrap();
        Self { bench, service, token, key }
    }

    async fn ready() -> Self {
        let fixture = Self::without_ca().await;
        let permit = fixture.bench.permit(&alice(), Operation::CreateAgentCa).unwrap();
        fixture.service.create_agent_ca(&permit, request(30), 1).await.unwrap();
        fixture
    }

    async fn enrol(&self, n: u8) -> Result<IssuedCertificate, ServiceError> {
        let csr = self.key.csr(None).unwrap();
        self.service.enrol(request(n), &self.token, None, None, &csr).await
    }

    async fn enrol_another(&self) -> Result<IssuedCertificate, ServiceError> {
        let csr = DeviceKey::generate().unwrap().csr(None).unwrap();
        self.service.enrol(request(41), &self.token, None, None, &csr).await
    }

    fn device(&self) -> DeviceId {
        DeviceId::assigned(self.token.id(), self.key.public_key())
    }

    fn proposals(&self) -> usize {
        self.bench.staged().proposed.lock().len()
    }

    /// Returns the refusals that the node has counted locally since the last flush.
    async fn refusals(&self) -> Vec<(String, String, u64)> {
        self.bench.context.flush_refusals().await.unwrap();
        let CommandBody::Refusals(counts) = self.bench.last_proposal() else { panic!() };
        let refusals = counts.into_iter().map(|count| {
            assert_eq!(count.actor.to_string(), "node/1");
            (count.action.to_string(), count.reason.to_string(), count.count)
        });
        refusals.collect()
    }
}

#[tokio::test]
async fn a_device_gets_the_certificate_that_is_recorded() {
    let fixture = EnrolmentFixture::ready().await;

    let issued = fixture.enrol(40).await.unwrap();

    let leaf = Leaf::read(&issued.chain[0]).unwrap();
    assert_eq!(leaf.uri, Actor::Agent(fixture.device()).spiffe_uri(CLUSTER));
    assert_eq!(&leaf.public_key, fixture.key.public_key());

    let view = fixture.bench.context.consensus().state_store();
    let known = query::enrolment(view, fixture.device()).unwrap().unwrap();
    assert_eq!(known.certificate.der, issued.chain[0]);
    assert_eq!(known.certificate.not_after, leaf.not_after);
    assert_eq!(query::agent_cas(view).unwrap()[0].certificate, issued.chain[1]);

    // A retry signs a new certificate, but returns the recorded one.
    assert_eq!(fixture.enrol(40).await.unwrap().chain, issued.chain);

    let replayed = fixture.enrol_another().await.unwrap_err();
    assert!(matches!(replayed, ServiceError::Rejected(Rejection::TokenUsed)), "{replayed:?}");
    let counters = fixture.bench.context.counters();
    assert_eq!((counters.enrolments(), counters.enrolments_refused()), (1, 1));
}

#[tokio::test]
async fn uncommitted_certificate_is_not_returned() {
    let fixture = EnrolmentFixture::ready().await;
    tokio::time::pause();

    for log in [Log::NoLeader, Log::Stalls] {
        *fixture.bench.staged().log.lock() = log;
        let error = fixture.enrol(40).await.unwrap_err();
        assert!(matches!(error, ServiceError::Raft(_)), "{log:?}: {error:?}");
    }
}

#[tokio::test]
async fn replayed_token_keeps_its_rejection_reason_when_rate_limited() {
    let fixture = EnrolmentFixture::ready().await;
    fixture.enrol(40).await.unwrap();

    for _ in 0..DEFAULT_RECORDS_PER_DEVICE {
        let error = fixture.enrol_another().await.unwrap_err();
        assert!(matches!(error, ServiceError::Rejected(Rejection::TokenUsed)), "{error:?}");
    }

    let before = fixture.proposals();
    for _ in 0..5 {
        let error = fixture.enrol_another().await.unwrap_err();
        assert!(matches!(error, ServiceError::Rejected(Rejection::TokenUsed)), "{error:?}");
    }

    assert_eq!(fixture.proposals(), before);
    assert_eq!(fixture.refusals().await, [("Enrol".to_owned(), "TOKEN_USED".to_owned(), 5)]);

    // The device that enrolled with this token and lost the response can still retry.
    fixture.enrol(40).await.unwrap();
}

#[tokio::test]
async fn unknown_token_is_counted_and_proposes_nothing() {
    let mut fixture = EnrolmentFixture::ready().await;
    let before = fixture.proposals();
    let good = std::mem::replace(
        &mut fixture.token,
        EnrolmentToken::generate(&mut holdfast_core::crypto::system_rng()),
    );

    for _ in 0..3 {
        let error =
            fixture.service.enrol(request(40), &fixture.token, None, None, b"not even looked at");
        let error = error.await.unwrap_err();
        assert!(matches!(error, ServiceError::Rejected(Rejection::UnknownToken)), "{error:?}");
    }

    // The correct id with a wrong secret is rejected too.
    let mut text = good.expose_text().to_string();
    let last = if text.pop() == Some('0') { '1' } else { '0' };
    text.push(last);
    fixture.token = text.parse().unwrap();
    assert_eq!(fixture.token.id(), good.id());

    let error = fixture.enrol(40).await.unwrap_err();
    assert!(matches!(error, ServiceError::Rejected(Rejection::UnknownToken)), "{error:?}");
    assert_eq!(fixture.proposals(), before);
    assert_eq!(fixture.refusals().await, [("Enrol".to_owned(), "UNKNOWN_TOKEN".to_owned(), 4)]);

    fixture.token = good;
    fixture.enrol(40).await.unwrap();
}

#[tokio::test]
async fn csr_with_a_foreign_name_is_refused_and_the_token_stays_valid() {
    let fixture = EnrolmentFixture::ready().await;
    let before = fixture.proposals();
    let foreign = Actor::Operator("root".parse().unwrap()).spiffe_uri(CLUSTER);
    let csr = fixture.key.csr(Some(&foreign)).unwrap();

    let error =
        fixture.service.enrol(request(40), &fixture.token, None, None, &csr).await.unwrap_err();

    assert!(matches!(error, ServiceError::Csr(CsrError::ForeignName)), "{error:?}");
    assert_eq!(fixture.proposals(), before);
    assert_eq!(fixture.refusals().await, [("Enrol".to_owned(), "CSR_FOREIGN_NAME".to_owned(), 1)]);

    fixture.enrol(40).await.unwrap();
}

#[tokio::test]
async fn token_stays_valid_without_a_ca_and_while_sealed() {
    let fixture = EnrolmentFixture::without_ca().await;

    let error = fixture.enrol(40).await.unwrap_err();
    assert!(matches!(error, ServiceError::NoAgentCa), "{error:?}");

    let permit = fixture.bench.permit(&alice(), Operation::CreateAgentCa).unwrap();
    fixture.service.create_agent_ca(&permit, request(30), 1).await.unwrap();

    let sealed = crate::Sealing::new(CLUSTER, None, fixture.bench.dir.path().join("data"));
    let sealed = EnrolmentService::new(Arc::clone(&fixture.bench.context), Arc::new(sealed));
    let before = fixture.proposals();
    let csr = fixture.key.csr(None).unwrap();
    let error = sealed.enrol(request(40), &fixture.token, None, None, &csr).await.unwrap_err();
    assert!(matches!(error, ServiceError::Sealed(_)), "{error:?}");
    assert_eq!(fixture.proposals(), before);

    let permit = fixture.bench.permit(&alice(), Operation::CreateAgentCa).unwrap();
    let error = sealed.create_agent_ca(&permit, request(32), 2).await.unwrap_err();
    assert!(matches!(error, ServiceError::Sealed(_)), "{error:?}");

    fixture.enrol(40).await.unwrap();
}

#[tokio::test]
async fn agent_ca_creation_is_refused_while_the_cluster_is_sealed() {
    let fixture = EnrolmentFixture::without_ca().await;
    let permit = fixture.bench.permit(&alice(), Operation::SealCluster).unwrap();
    let reason = Text::name("reason", "incident").unwrap();
    fixture.bench.root_key.seal(&permit, request(20), reason).await.unwrap();

    let permit = fixture.bench.permit(&alice(), Operation::CreateAgentCa).unwrap();
    let before = fixture.proposals();
    let refused = fixture.service.create_agent_ca(&permit, request(30), 1).await;

    assert!(matches!(refused, Err(ServiceError::Rejected(Rejection::Sealed))));
    assert_eq!(fixture.proposals(), before, "nothing was made with it");
}

#[tokio::test]
async fn token_expires_by_the_replicated_clock() {
    let fixture = EnrolmentFixture::ready().await;
    let later = std::time::Duration::from_secs(3601);
    fixture.bench.clock.forward(later);
    fixture.bench.clock.set_back(later);

    // This node's clock is behind, and by that clock the token is still valid, so using it would
    // charge the attempts to the device.
    for _ in 0..=DEFAULT_RECORDS_PER_DEVICE {
        let error = fixture.enrol(40).await.unwrap_err();
        assert!(matches!(error, ServiceError::Rejected(Rejection::TokenExpired(_))), "{error:?}");
    }

    fixture.bench.escrow(b"its room is untouched").await;
}

#[tokio::test]
async fn a_device_renews_in_the_last_third_of_its_certificates_life() {
    let fixture = EnrolmentFixture::ready().await;
    fixture.enrol(40).await.unwrap();

    let caller = |from_days_ago: u64| {
        let days = |n: u64| days_from_now(1000).as_millis() - (1000 - n) * 86_400_000;
        let begin = days_from_now(0).as_millis() - from_days_ago * 86_400_000;
        let not_before = holdfast_core::domain::Timestamp::from_millis(begin);
        let not_after = holdfast_core::domain::Timestamp::from_millis(days(90 - from_days_ago));
        Caller::authenticated_between(Actor::Agent(fixture.device()), not_before, not_after, "01")
    };

    let next = DeviceKey::generate().unwrap();
    let csr = next.csr(None).unwrap();
    let renew = async |n, caller: &Caller| {
        let permit = fixture.bench.permit(caller, Operation::RenewCertificate).unwrap();
        fixture.service.renew(&permit, request(n), &csr).await
    };

    let before = fixture.bench.staged().proposed.lock().len();
    let early = renew(50, &caller(59)).await.unwrap_err();
    assert!(matches!(early, ServiceError::Rejected(Rejection::RenewalTooEarly(_))), "{early:?}");
    assert_eq!(
        fixture.bench.staged().proposed.lock().len(),
        before,
        "a daily try leaves nothing behind"
    );

    // Only the newest state can show that a renewal is too early: a stale state may lack a reason
    // to renew now.
    *fixture.bench.staged().log.lock() = Log::NoLeader;
    let unknown = renew(50, &caller(59)).await.unwrap_err();
    assert!(matches!(unknown, ServiceError::Raft(_)), "{unknown:?}");

    *fixture.bench.staged().log.lock() = Log::Commits;
    let issued = renew(50, &caller(61)).await.unwrap();
    assert_eq!(&Leaf::read(&issued.chain[0]).unwrap().public_key, next.public_key());
    assert_eq!(renew(50, &caller(61)).await.unwrap().chain, issued.chain);
}

#[tokio::test]
async fn expired_certificate_is_renewed_only_with_a_signature_of_its_key() {
    let fixture = EnrolmentFixture::ready().await;
    let [certificate, _] = fixture.enrol(40).await.unwrap().chain;
    let next = DeviceKey::generate().unwrap();

    let signed_by = |key: &DeviceKey, n| {
        let csr = next.csr(None).unwrap();
        ExpiredRenewal {
            request_id: request(n),
            device: fixture.device(),
            signature: key.sign_renewal(Fingerprint::of(&certificate), &csr).unwrap().into(),
            certificate: certificate.clone(),
            csr: csr.into(),
        }
    };

    let refusal = async |renewal: ExpiredRenewal| {
        let before = fixture.proposals();
        let error = fixture.service.renew_expired(&renewal, None).await.unwrap_err();
        assert_eq!(fixture.proposals(), before, "a refusal is counted, and not proposed");
        let ServiceError::Rejected(rejection) = error else { panic!("{error:?}") };
        rejection.reason()
    };

    let good = signed_by(&fixture.key, 50);
    assert_eq!(refusal(good.clone()).await, "CERTIFICATE_NOT_EXPIRED");

    fixture.bench.clock.forward(std::time::Duration::from_secs(91 * 86_400));
    let other_csr = DeviceKey::generate().unwrap().csr(None).unwrap().into();
    for forged in [
        signed_by(&next, 50),
        ExpiredRenewal { csr: other_csr, ..good.clone() },
        ExpiredRenewal { device: other_device(), ..good.clone() },
    ] {
        assert_eq!(refusal(forged).await, "UNKNOWN_CERTIFICATE");
    }

    let issued = fixture.service.renew_expired(&good, None).await.unwrap();
    assert_eq!(&Leaf::read(&issued.chain[0]).unwrap().public_key, next.public_key());

    let retried = fixture.service.renew_expired(&signed_by(&fixture.key, 50), None).await;
    assert_eq!(retried.unwrap().chain, issued.chain);
    assert_eq!(refusal(signed_by(&fixture.key, 51)).await, "CERTIFICATE_SUPERSEDED");
}
