use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt as _;
use rustls::{ClientConfig, HandshakeKind, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::server::Connected as _;

use tokio::sync::watch;

use super::*;
use crate::causes::with_causes;
use crate::crypto::testing::{CLUSTER, CertificateSpec, DEVICE, TestCa, TestCertificate, operator};
use crate::crypto::{CertificateError, Secret};
use crate::domain::{Actor, NodeId};
use crate::testing::time::{WAIT_TIMEOUT, skip, with_manual_clock};

mod edge;

fn identity(issued: &TestCertificate) -> Identity {
    Identity::new(vec![issued.certificate.clone()], Secret::new(issued.private_key.clone()))
        .unwrap()
}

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

    fn client_port(&self) -> Arc<ServerConfig> {
        let server = identity(&self.node.issue(&CertificateSpec::node(1)));
        client_port_config(&self.agent.authority(), &self.operator.authority(), &server).unwrap()
    }

    fn peer_port(&self, node: u64) -> Arc<ServerConfig> {
        let server = identity(&self.node.issue(&CertificateSpec::node(node)));
        peer_port_config(&self.node.authority(), &server).unwrap()
    }

    fn dial_as(&self, issued: &TestCertificate) -> Arc<ClientConfig> {
        client_config(&self.node.authority(), Some(&identity(issued))).unwrap()
    }

    fn agent(&self) -> TestCertificate {
        self.agent.issue(&CertificateSpec::actor(&Actor::Agent(DEVICE)))
    }
}

struct Port {
    address: SocketAddr,
    incoming: Incoming,
    counters: Arc<ConnectionCounters>,
}

async fn port(config: Arc<ServerConfig>, options: IncomingOptions) -> Port {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let counters = options.counters.clone();
    Port {
        address,
        incoming: incoming(listener, watch::Sender::new(config).subscribe(), options),
        counters,
    }
}

impl Port {
    async fn next(&mut self) -> Conn {
        tokio::time::timeout(WAIT_TIMEOUT, self.incoming.next()).await.unwrap().unwrap().unwrap()
    }

    async fn until(&self, condition: impl Fn(ConnectionCounts) -> bool) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !condition(self.counters.counts()) {
            assert!(Instant::now() < deadline, "{:?}", self.counters.counts());
            tokio::task::yield_now().await;
        }
    }
}

/// Connects and waits until the server rejects the client. In TLS 1.3, that happens only after the
/// client's side of the handshake is complete.
async fn refused(port: &mut Port, config: Arc<ClientConfig>) {
    let before = port.counters.counts();
    let connector = Connector::new(config, WAIT_TIMEOUT);

    if let Ok(mut stream) = connector.connect("127.0.0.1", port.address.port()).await {
        let mut byte = [0];
        let read = tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut byte)).await.unwrap();
        assert!(!matches!(read, Ok(1)));
    }

    port.until(|counts| counts.handshake_failed == before.handshake_failed + 1).await;
    assert_eq!(port.counters.counts().accepted, before.accepted);
}

#[tokio::test]
async fn rejected_client_that_already_sent_data_reads_the_alert() {
    let cas = Cas::new();
    let port = port(cas.client_port(), IncomingOptions::default()).await;
    let stranger = TestCa::new("agent").issue(&CertificateSpec::actor(&Actor::Agent(DEVICE)));
    let connector = Connector::new(cas.dial_as(&stranger), WAIT_TIMEOUT);
    let mut stream = connector.connect("127.0.0.1", port.address.port()).await.unwrap();

    // The server keeps a rejected connection open only briefly.
    with_manual_clock(async {
        port.until(|counts| counts.handshake_failed == 1).await;
        // A closed socket would answer the first write with a reset, and the second would fail.
        for chunk in ["PRI * HTTP/2.0", "SM"] {
            stream.write_all(chunk.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        }
    })
    .await;

    let read = tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut [0])).await.unwrap();
    let alert = read.unwrap_err();
    assert!(alert.to_string().contains("alert"), "{alert}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn connector_limits_unsent_data_to_128_kib() {
    let cas = Cas::new();
    let port = port(cas.client_port(), IncomingOptions::default()).await;
    let connector = Connector::new(cas.dial_as(&cas.agent()), WAIT_TIMEOUT);
    let stream = connector.connect("127.0.0.1", port.address.port()).await.unwrap();

    let socket = socket2::SockRef::from(stream.get_ref().0);
    assert_eq!(socket.tcp_notsent_lowat().unwrap(), 128 * 1024);
}

#[tokio::test]
async fn client_port_accepts_agents_and_operators_and_exposes_their_chains() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), IncomingOptions::default()).await;
    let person = cas.operator.issue(&CertificateSpec::actor(&operator("alice")));

    for issued in [cas.agent(), person] {
        let connector = Connector::new(cas.dial_as(&issued), WAIT_TIMEOUT);
        let dialled = connector.connect("localhost", port.address.port()).await.unwrap();
        let (_, connection) = dialled.get_ref();
        assert_eq!(connection.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
        assert_eq!(connection.alpn_protocol(), Some(b"h2".as_slice()));

        let conn = port.next().await;
        assert_eq!(conn.connect_info().chain(), [issued.certificate.to_vec()]);
        assert_eq!(conn.connect_info().remote(), dialled.get_ref().0.local_addr().unwrap());
    }
}

#[tokio::test]
async fn client_port_rejects_all_other_clients() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), IncomingOptions::default()).await;
    let foreign = TestCa::new("agent").issue(&CertificateSpec::actor(&Actor::Agent(DEVICE)));
    let expired = cas.agent.issue(&CertificateSpec::actor(&Actor::Agent(DEVICE)).expired());

    for issued in [foreign, expired, cas.node.issue(&CertificateSpec::node(2))] {
        refused(&mut port, cas.dial_as(&issued)).await;
    }
}

#[tokio::test]
async fn client_port_accepts_the_servers_own_key_and_no_other_of_the_node_ca() {
    let cas = Cas::new();
    let [own_certificate, same_id] =
        [1, 1].map(|node| cas.node.issue(&CertificateSpec::node(node)));
    let agent = cas.agent.authority();
    let operator = cas.operator.authority();
    let config = client_port_config(&agent, &operator, &identity(&own_certificate)).unwrap();
    let mut port = port(config, IncomingOptions::default()).await;

    let connector = Connector::new(cas.dial_as(&own_certificate), WAIT_TIMEOUT);
    let _dialled = connector.connect("localhost", port.address.port()).await.unwrap();
    assert_eq!(port.next().await.connect_info().chain(), [own_certificate.certificate.to_vec()]);
    refused(&mut port, cas.dial_as(&same_id)).await;

    // The certificate is public, so presenting it without its key must fail.
    let wrong = rustls::crypto::aws_lc_rs::sign::any_ecdsa_type(&identity(&same_id).rustls_key());
    let stolen = rustls::sign::CertifiedKey::new(
        identity(&own_certificate).chain().to_vec(),
        wrong.unwrap(),
    );
    let mut config = ClientConfig::clone(&cas.dial_as(&own_certificate));
    config.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(stolen));
    refused(&mut port, Arc::new(config)).await;
}

#[tokio::test]
async fn optional_client_certificate_may_be_missing_but_not_invalid() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), IncomingOptions::default()).await;
    let anonymous_config = client_config(&cas.node.authority(), None).unwrap();
    let number = port.address.port();

    let _dialled =
        Connector::new(anonymous_config, WAIT_TIMEOUT).connect("localhost", number).await.unwrap();
    assert!(port.next().await.connect_info().chain().is_empty());

    let agent = cas.agent();
    let connector = Connector::new(cas.dial_as(&agent), WAIT_TIMEOUT);
    let _dialled = connector.connect("localhost", number).await.unwrap();
    assert_eq!(port.next().await.connect_info().chain(), [agent.certificate.to_vec()]);

    let foreign = TestCa::new("agent").issue(&CertificateSpec::actor(&Actor::Agent(DEVICE)));
    let expired = cas.operator.issue(&CertificateSpec::actor(&operator("alice")).expired());
    for issued in [foreign, expired, cas.node.issue(&CertificateSpec::node(2))] {
        refused(&mut port, cas.dial_as(&issued)).await;
    }
}

#[tokio::test]
async fn anonymous_connections_have_their_own_limit_and_expire() {
    let cas = Cas::new();
    let anonymous =
        AnonymousLimits { max_connections: 1, max_per_address: 1, max_age: Some(WAIT_TIMEOUT) };
    let options = IncomingOptions { anonymous, ..Default::default() };
    let mut port = port(cas.client_port(), options).await;
    let anonymous_config = client_config(&cas.node.authority(), None).unwrap();
    let stranger = Connector::new(anonymous_config, WAIT_TIMEOUT);
    let number = port.address.port();

    // A connection that has reached the eviction age would give way to the second one.
    let (_dialled, mut first) = with_manual_clock(async {
        let dialled = stranger.connect("localhost", number).await.unwrap();
        let first = port.next().await;
        // A second anonymous connection is closed after its handshake, which a TLS 1.3 client may
        // not notice immediately.
        let second = stranger.connect("localhost", number).await;
        port.until(|counts| counts.refused == 1).await;
        drop(second);
        (dialled, first)
    })
    .await;

    let connector = Connector::new(cas.dial_as(&cas.agent()), WAIT_TIMEOUT);
    let mut named = connector.connect("localhost", number).await.unwrap();
    let mut conn = port.next().await;

    skip(WAIT_TIMEOUT).await;
    let ended = tokio::time::timeout(WAIT_TIMEOUT, first.read(&mut [0])).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), std::io::ErrorKind::TimedOut);

    drop(first);
    let _again = stranger.connect("localhost", number).await.unwrap();
    port.next().await;
    named.write_all(b"x").await.unwrap();
    named.flush().await.unwrap();
    conn.read_exact(&mut [0]).await.unwrap();
}

#[tokio::test]
async fn peer_port_accepts_only_nodes() {
    let cas = Cas::new();
    let mut port = port(cas.peer_port(1), IncomingOptions::default()).await;
    let person = cas.operator.issue(&CertificateSpec::actor(&operator("alice")));
    let signer = cas.node.issue(&CertificateSpec::escrow_signer());

    for issued in [cas.agent(), person, signer] {
        refused(&mut port, cas.dial_as(&issued)).await;
    }
    refused(&mut port, client_config(&cas.node.authority(), None).unwrap()).await;

    let connector =
        Connector::new(cas.dial_as(&cas.node.issue(&CertificateSpec::node(2))), WAIT_TIMEOUT);
    let _dialled = connector.connect("127.0.0.1", port.address.port()).await.unwrap();
    port.next().await;
}

#[tokio::test]
async fn a_client_that_speaks_tls_1_2_is_refused() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), IncomingOptions::default()).await;

    let mut roots = RootCertStore::empty();
    roots.add(cas.node.authority().certificates()[0].clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let agent = identity(&cas.agent());
    let old = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(agent.chain().to_vec(), agent.rustls_key())
        .unwrap();

    refused(&mut port, Arc::new(old)).await;
}

#[tokio::test]
async fn peer_client_accepts_only_the_expected_node() {
    let cas = Cas::new();
    let mut port = port(cas.peer_port(2), IncomingOptions::default()).await;
    let dialler = identity(&cas.node.issue(&CertificateSpec::node(1)));
    let dial = |cluster, expected, ca: &TestCa| {
        let ca = ca.authority();
        let config = peer_client_config(&ca, &dialler, cluster, NodeId::new(expected)).unwrap();
        let port = port.address.port();
        // The dialled name is ignored.
        async move { Connector::new(config, WAIT_TIMEOUT).connect("127.0.0.1", port).await }
    };

    let error = dial(CLUSTER, 3, &cas.node).await.unwrap_err().to_string();
    assert!(error.contains("node/2") && error.contains("node/3"), "{error}");
    assert!(!error.contains("Refused(") && !error.contains("Other("), "no debug text: {error}");

    let other = crate::domain::ClusterId::from_bytes([0xee; 16]);
    assert!(dial(other, 2, &cas.node).await.is_err(), "another cluster");
    assert!(dial(CLUSTER, 2, &TestCa::new("node")).await.is_err(), "another CA");

    let _dialled = dial(CLUSTER, 2, &cas.node).await.unwrap();
    port.next().await;
}

#[tokio::test]
async fn a_client_refuses_a_server_of_another_ca_or_another_name() {
    let cas = Cas::new();
    let port = port(cas.client_port(), IncomingOptions::default()).await;
    let agent = identity(&cas.agent());
    let foreign = client_config(&TestCa::new("node").authority(), Some(&agent)).unwrap();
    let dial = |config, host: &'static str| {
        let connector = Connector::new(config, WAIT_TIMEOUT);
        async move { connector.connect(host, port.address.port()).await }
    };

    assert!(dial(foreign, "127.0.0.1").await.is_err());

    let trusting = client_config(&cas.node.authority(), Some(&agent)).unwrap();
    // 127.0.0.2 is the same machine, but the certificate does not list that address.
    assert!(dial(trusting, "127.0.0.2").await.is_err());
}

#[tokio::test]
async fn stalled_handshake_times_out_without_blocking_others() {
    let cas = Cas::new();
    let options = IncomingOptions { handshake_timeout: WAIT_TIMEOUT, ..Default::default() };
    let mut port = port(cas.client_port(), options).await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(TcpStream::connect(port.address).await.unwrap());
    }

    let connector = Connector::new(cas.dial_as(&cas.agent()), WAIT_TIMEOUT);
    let _dialled = connector.connect("127.0.0.1", port.address.port()).await.unwrap();
    port.next().await;

    skip(WAIT_TIMEOUT).await;
    port.until(|counts| counts.handshake_timed_out == 20).await;
    for stream in &mut silent {
        let closed = tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut [0])).await.unwrap();
        assert!(!matches!(closed, Ok(1)));
    }
}

#[tokio::test]
async fn connections_over_the_limit_are_closed_until_a_slot_is_free() {
    let cas = Cas::new();
    let options = IncomingOptions { max_connections: 1, ..Default::default() };
    let mut port = port(cas.client_port(), options).await;
    let connector = Connector::new(cas.dial_as(&cas.agent()), WAIT_TIMEOUT);
    let number = port.address.port();

    let first = connector.connect("127.0.0.1", number).await.unwrap();
    let conn = port.next().await;

    assert!(connector.connect("127.0.0.1", number).await.is_err());
    port.until(|counts| counts.refused == 1).await;

    drop((first, conn));
    let _again = connector.connect("127.0.0.1", number).await.unwrap();
    port.next().await;
}

#[tokio::test]
async fn garbage_is_counted_and_the_port_keeps_accepting() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), IncomingOptions::default()).await;

    let mut stranger = TcpStream::connect(port.address).await.unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    port.until(|counts| counts.handshake_failed == 1).await;

    let connector = Connector::new(cas.dial_as(&cas.agent()), WAIT_TIMEOUT);
    let _dialled = connector.connect("127.0.0.1", port.address.port()).await.unwrap();
    port.next().await;
}

#[tokio::test]
async fn resumed_connection_still_exposes_the_client_certificate() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), IncomingOptions::default()).await;
    let issued = cas.agent();
    let connector = Connector::new(cas.dial_as(&issued), WAIT_TIMEOUT);

    for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
        let mut dialled = connector.connect("127.0.0.1", port.address.port()).await.unwrap();
        let mut conn = port.next().await;
        conn.write_all(b"x").await.unwrap();
        conn.flush().await.unwrap();
        dialled.read_exact(&mut [0]).await.unwrap();

        assert_eq!(dialled.get_ref().1.handshake_kind(), Some(expected));
        assert_eq!(conn.connect_info().chain(), [issued.certificate.to_vec()]);
    }
}

#[tokio::test]
async fn tonic_serves_the_incoming_connections_and_dials_by_the_connector() {
    let cas = Cas::new();
    let Port { address, incoming, .. } = port(cas.client_port(), IncomingOptions::default()).await;
    let (_, service) = tonic_health::server::health_reporter();
    let server = tonic::transport::Server::builder().add_service(service);
    let server = tokio::spawn(server.serve_with_incoming(incoming));

    let connector = Connector::new(cas.dial_as(&cas.agent()), WAIT_TIMEOUT);
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect_with_connector(connector).await.unwrap();
    let mut client = tonic_health::pb::health_client::HealthClient::new(channel);

    let request = tonic_health::pb::HealthCheckRequest { service: String::new() };
    let answer = client.check(request).await.unwrap().into_inner();

    assert_eq!(answer.status(), tonic_health::pb::health_check_response::ServingStatus::Serving);
    server.abort();
}

fn write_pem(path: &Path, label: &str, der: &[u8], mode: u32) -> PathBuf {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(mode).open(path).unwrap();
    writeln!(file, "-----BEGIN {label}-----\n{text}\n-----END {label}-----").unwrap();
    path.to_owned()
}

#[test]
fn an_identity_is_read_from_files_and_a_key_that_others_may_use_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name);
    let issued = TestCa::new("node").issue(&CertificateSpec::node(1));
    let certificate = write_pem(&path_of("node.pem"), "CERTIFICATE", &issued.certificate, 0o644);
    let key = |name, mode| write_pem(&path_of(name), "PRIVATE KEY", &issued.private_key, mode);

    for (name, mode) in [("a.key", 0o600), ("b.key", 0o400)] {
        let loaded = Identity::load(&certificate, &key(name, mode)).unwrap();
        let node = Actor::Node(NodeId::new(1));
        loaded.check_name(CLUSTER, &node).unwrap();
        assert!(loaded.check_name(CLUSTER, &Actor::Node(NodeId::new(2))).is_err());
        assert!(loaded.node_signer(CLUSTER, NodeId::new(1)).is_ok());
        assert_eq!(
            format!("{loaded:?}"),
            format!("Identity(spiffe://{CLUSTER}/node/1, [redacted])")
        );
    }

    for (name, mode) in [("c.key", 0o644), ("d.key", 0o640), ("e.key", 0o604)] {
        let error = Identity::load(&certificate, &key(name, mode)).unwrap_err();
        assert!(matches!(&error, TlsError::KeyMode { mode: reported, .. } if *reported == mode));
        let text = error.to_string();
        assert!(text.contains(name) && text.contains("chmod 0600"), "{text}");
    }
}

#[test]
fn error_names_the_missing_or_invalid_file() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name);
    let issued = TestCa::new("node").issue(&CertificateSpec::node(1));
    let certificate = write_pem(&path_of("node.pem"), "CERTIFICATE", &issued.certificate, 0o644);
    let wrong = write_pem(&path_of("wrong.key"), "CERTIFICATE", &issued.certificate, 0o600);

    let error = with_causes(&Identity::load(&certificate, &wrong).unwrap_err());
    assert!(error.contains("wrong.key") && error.contains("BEGIN PRIVATE KEY"), "{error}");

    let error = Identity::load(&certificate, &path_of("missing.key")).unwrap_err().to_string();
    assert!(error.contains("missing.key"), "{error}");

    let error = Identity::load(&path_of("missing.pem"), &wrong).unwrap_err();
    let TlsError::Certificate(CertificateError::File { path, .. }) = &error else {
        panic!("{error}")
    };
    assert_eq!(path, &path_of("missing.pem"));
}

#[test]
fn error_names_both_files_of_a_mismatched_pair() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name);
    let ca = TestCa::new("node");
    let [first, other] = [1, 2].map(|node| ca.issue(&CertificateSpec::node(node)));
    let certificate = write_pem(&path_of("one.pem"), "CERTIFICATE", &first.certificate, 0o644);
    let key = write_pem(&path_of("other.key"), "PRIVATE KEY", &other.private_key, 0o600);

    let error = with_causes(&Identity::load(&certificate, &key).unwrap_err());
    for words in ["one.pem", "other.key", "does not belong to the certificate"] {
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn mismatched_key_and_shared_ca_are_configuration_errors() {
    let cas = Cas::new();
    let issued = cas.node.issue(&CertificateSpec::node(1));
    let other = TestCertificate {
        private_key: cas.node.issue(&CertificateSpec::node(1)).private_key,
        ..issued
    };
    assert!(peer_port_config(&cas.node.authority(), &identity(&other)).is_err());

    let agent = cas.agent.authority();
    let server = identity(&cas.node.issue(&CertificateSpec::node(1)));
    let error = client_port_config(&agent, &agent, &server).unwrap_err();
    assert!(matches!(error, TlsError::SharedCa));
}
