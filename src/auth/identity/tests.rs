use std::net::SocketAddr;

use holdfast_core::crypto::testing::{
    CLUSTER, CertificateSpec, DEVICE, TestCa, TestCertificate, days_from_now, now, operator,
};
use holdfast_core::domain::NodeId;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

use super::*;

struct Cas {
    node: TestCa,
    agent: TestCa,
    operator: TestCa,
}

impl Cas {
    fn new() -> Self {
        let [node, agent, operator] = ["node", "agent", "operator"].map(TestCa::new);
        Self { node, agent, operator }
    }

    fn authorities(&self) -> Authorities {
        let [node, agent, operator] =
            [&self.node, &self.agent, &self.operator].map(TestCa::authority);
        Authorities::new(node, agent, operator).unwrap()
    }

    fn identify(&self, issued: &TestCertificate) -> Result<Caller, IdentityError> {
        identify(&peer(issued), &self.authorities(), CLUSTER, now())
    }
}

fn peer(issued: &TestCertificate) -> PeerCertificates {
    PeerCertificates::new(vec![issued.certificate.to_vec()], SocketAddr::from(([127, 0, 0, 1], 1)))
}

fn person(name: &str) -> CertificateSpec {
    CertificateSpec::actor(&operator(name)).usages(&[ClientAuth])
}

#[test]
fn each_kind_of_actor_is_identified_by_its_own_ca() {
    let cas = Cas::new();
    for (ca, actor) in [
        (&cas.node, Actor::Node(NodeId::new(3))),
        (&cas.agent, Actor::Agent(DEVICE)),
        (&cas.operator, operator("alice")),
    ] {
        let caller = cas.identify(&ca.issue(&CertificateSpec::actor(&actor))).unwrap();
        assert_eq!(caller.actor(), &actor);
        assert!(caller.not_after() > days_from_now(29) && !caller.serial().is_empty());
    }
}

#[test]
fn ca_cannot_certify_an_actor_of_another_kind() {
    let cas = Cas::new();
    for (ca, actor, expected_ca) in [
        (&cas.agent, operator("alice"), "operator"),
        (&cas.node, operator("alice"), "operator"),
        (&cas.operator, Actor::Agent(DEVICE), "agent"),
        (&cas.node, Actor::Agent(DEVICE), "agent"),
        (&cas.agent, Actor::Node(NodeId::new(1)), "node"),
        (&cas.operator, Actor::Node(NodeId::new(1)), "node"),
    ] {
        let error = cas.identify(&ca.issue(&CertificateSpec::actor(&actor))).unwrap_err();
        assert_eq!(error, CertificateError::ForeignCa(expected_ca).into(), "{actor}");
    }
}

#[test]
fn expired_foreign_or_missing_certificate_is_rejected() {
    let cas = Cas::new();

    let expired = cas.identify(&cas.operator.issue(&person("alice").expired()));
    assert_eq!(expired.unwrap_err(), CertificateError::Expired.into());

    let foreign = cas.identify(&TestCa::new("operator").issue(&person("alice")));
    assert_eq!(foreign.unwrap_err(), CertificateError::ForeignCa("operator").into());

    let nothing = PeerCertificates::new(Vec::new(), SocketAddr::from(([127, 0, 0, 1], 1)));
    let error = identify(&nothing, &cas.authorities(), CLUSTER, now()).unwrap_err();
    assert_eq!(error, CertificateError::Missing.into());

    let server = cas.identify(&cas.operator.issue(&person("alice").usages(&[ServerAuth])));
    assert_eq!(server.unwrap_err(), CertificateError::WrongPurpose.into());
}

#[test]
fn certificate_with_two_uris_or_an_invalid_uri_is_rejected() {
    let cas = Cas::new();
    let uri = |name: &str| format!("spiffe://{CLUSTER}/operator/{name}");

    let two = cas.operator.issue(&CertificateSpec::uris(&[&uri("alice"), &uri("bob")]));
    assert_eq!(cas.identify(&two).unwrap_err(), CertificateError::UriCount(2).into());

    for bad in ["https://example.org/", "spiffe://x/operator/alice", &uri("alice/"), &uri("")] {
        let error = cas.identify(&cas.operator.issue(&CertificateSpec::uris(&[bad]))).unwrap_err();
        assert_eq!(error, SpiffeError::Malformed.into(), "{bad}");
    }

    let other = ClusterId::from_bytes([0xee; 16]);
    let foreign = operator("alice").spiffe_uri(other);
    let error = cas.identify(&cas.operator.issue(&CertificateSpec::uris(&[&foreign]))).unwrap_err();
    assert_eq!(error, SpiffeError::ForeignCluster(other).into());

    let signer = cas.identify(&cas.node.issue(&CertificateSpec::escrow_signer())).unwrap_err();
    assert_eq!(signer, SpiffeError::Malformed.into(), "the escrow signer is no actor");
}

#[test]
fn two_kinds_must_not_share_a_ca() {
    let cas = Cas::new();
    let [node, agent, operator] = [&cas.node, &cas.agent, &cas.operator].map(TestCa::authority);
    for (node, agent, operator) in [
        (node.clone(), node.clone(), operator.clone()),
        (node.clone(), agent.clone(), node),
        (operator.clone(), agent.clone(), operator),
    ] {
        let error = Authorities::new(node, agent, operator).unwrap_err();
        assert_eq!(error, IdentityError::SharedCa);
    }
}

#[test]
fn identification_is_done_once_for_a_connection_but_expiry_is_checked_each_time() {
    let cas = Cas::new();
    let peer = peer(&cas.operator.issue(&person("alice")));
    let authorities = cas.authorities();

    let first = identify_cached(&peer, &authorities, CLUSTER, now()).unwrap();
    let second = identify_cached(&peer.clone(), &authorities, CLUSTER, now()).unwrap();
    assert!(Arc::ptr_eq(&first, &second));

    let error = identify_cached(&peer, &authorities, CLUSTER, days_from_now(31)).unwrap_err();
    assert_eq!(error, IdentityError::Expired);
    assert!(identify_cached(&peer, &authorities, CLUSTER, now()).is_ok());
}

#[test]
fn replacing_a_ca_also_rejects_its_callers_on_open_connections() {
    let cas = Cas::new();
    let others = Cas::new();
    let peer = peer(&cas.operator.issue(&person("alice")));
    let authorities = cas.authorities();
    identify_cached(&peer, &authorities, CLUSTER, now()).unwrap();

    authorities.replace(&others.authorities()).unwrap();
    let error = identify_cached(&peer, &authorities, CLUSTER, now()).unwrap_err();
    assert_eq!(error, CertificateError::ForeignCa("operator").into());

    authorities.replace(&cas.authorities()).unwrap();
    identify_cached(&peer, &authorities, CLUSTER, now()).unwrap();
}

#[test]
fn rejection_caused_by_a_wrong_clock_is_not_cached() {
    let cas = Cas::new();
    let peer = peer(&cas.operator.issue(&person("alice")));
    let authorities = cas.authorities();

    assert!(identify_cached(&peer, &authorities, CLUSTER, days_from_now(31)).is_err());
    assert!(identify_cached(&peer, &authorities, CLUSTER, now()).is_ok());
}

#[test]
fn own_agent_ca_is_trusted_alongside_the_configured_one_across_reloads() {
    let cas = Cas::new();
    let own_ca = TestCa::new("agent");
    let authorities = cas.authorities();
    let spec = CertificateSpec::actor(&Actor::Agent(DEVICE)).usages(&[ClientAuth]);
    let identify_with =
        |ca: &TestCa| identify(&peer(&ca.issue(&spec)), &authorities, CLUSTER, now());
    let certificates = |ca: &TestCa| ca.authority().certificates().to_vec();

    assert!(identify_with(&own_ca).is_err());
    authorities.set_own_agents(certificates(&own_ca)).unwrap();
    assert!(identify_with(&own_ca).is_ok() && identify_with(&cas.agent).is_ok());

    // The cluster's own CA can certify only agents.
    let forged = peer(&own_ca.issue(&person("alice")));
    assert!(identify(&forged, &authorities, CLUSTER, now()).is_err());

    // Reloading the CA files does not affect the cluster's own CA.
    let renewed = Cas::new();
    authorities.replace(&renewed.authorities()).unwrap();
    assert!(
        identify_with(&own_ca).is_ok()
            && identify_with(&renewed.agent).is_ok()
            && identify_with(&cas.agent).is_err()
    );

    // A CA of another kind must not also be an agent CA, whichever is set first.
    let shared = authorities.set_own_agents(certificates(&renewed.operator));
    assert_eq!(shared, Err(IdentityError::SharedCa));

    let [node, agent] = [&renewed.node, &renewed.agent].map(TestCa::authority);
    let taken = Authorities::new(node, agent, own_ca.authority()).unwrap();
    assert_eq!(authorities.replace(&taken), Err(IdentityError::SharedCa));
    assert!(identify_with(&own_ca).is_ok() && identify_with(&renewed.agent).is_ok());
}
