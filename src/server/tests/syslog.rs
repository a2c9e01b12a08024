//! Tests of the checkpoints that a server sends to a syslog server.

use std::net::SocketAddr;
use std::path::PathBuf;

use holdfast_client::evidence::Checkpoint;
use holdfast_core::crypto::testing::now;
use holdfast_core::domain::Role;
use holdfast_core::faults::FaultKind;
use holdfast_core::tls::{anonymous_port_config, peer_port_config};
use holdfast_state::StateMeta;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::checkpoints::{fault, metric};
use super::*;

const FAILING: FaultKind = FaultKind::SyslogServer;

/// How the test syslog server handles a connection.
#[derive(Clone)]
enum Behaviour {
    /// Reads to the end and closes cleanly.
    Plain,
    /// Reads to the end and closes cleanly, over TLS.
    Tls(TlsAcceptor),
    /// Reads to the end over TLS, but closes without close_notify, as rsyslog with GnuTLS does.
    NoCloseNotify(TlsAcceptor),
    /// Reads a few bytes and crashes. The rest is lost.
    Crashes,
    /// Closes the connection before it reads anything.
    ClosesEarly,
    /// Never reads.
    Hangs,
}

/// A test syslog server that listens on its own port until it is dropped.
struct TestSyslogServer {
    address: SocketAddr,
    received: Arc<Mutex<Vec<String>>>,
    connections: Arc<Mutex<usize>>,
    task: JoinHandle<()>,
}

impl Drop for TestSyslogServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl TestSyslogServer {
    /// Starts the server on `port`, or on a free port if that is 0.
    async fn start(behaviour: Behaviour, port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let received = Arc::<Mutex<Vec<String>>>::default();
        let connections = Arc::default();
        let sink = Arc::clone(&received);
        let counts = Arc::<Mutex<usize>>::clone(&connections);

        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                *counts.lock() += 1;
                serve(&behaviour, stream, &sink).await;
            }
        });
        Self { address, received, connections, task }
    }

    /// Stops the server and closes its socket. Returns its port.
    async fn kill(mut self) -> u16 {
        self.task.abort();
        drop((&mut self.task).await);
        self.address.port()
    }

    /// Verifies the received checkpoints, and returns their sequence numbers in order of arrival.
    fn sequences(&self, running: &TestServer) -> Vec<u64> {
        let ca = running.bench.ca.authority();
        let read = |message: &String| {
            let (header, text) = message.split_once("] ").unwrap();
            let start = "<109>1 20";
            let origin = " localhost holdfast ";
            assert!(header.starts_with(start) && header.contains(origin), "{header}");

            let checkpoint = Checkpoint::from_line(text.as_bytes()).unwrap();
            checkpoint.verify(&ca, now()).unwrap();
            let sequence = checkpoint.fields.head.sequence;
            assert!(header.contains(&format!("sequence=\"{sequence}\"")), "{header}");
            sequence
        };

        let received = self.received.lock();
        received.iter().filter(|message| message.contains(" checkpoint [")).map(read).collect()
    }

    /// Returns the sequence numbers of the received audit records, in order of arrival.
    fn records(&self) -> Vec<u64> {
        let number = |message: &String| {
            let (_, json) = message.split_once("] ")?;
            let record: serde_json::Value = serde_json::from_str(json).ok()?;
            record["sequence"].as_u64().filter(|_| message.contains(" audit ["))
        };
        self.received.lock().iter().filter_map(number).collect()
    }

    /// Waits until a checkpoint of the newest record has been received.
    async fn wait_until_current(&self, running: &TestServer) -> Vec<u64> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let head = StateMeta::load(running.bench.node.state_store()).unwrap().audit.sequence;
            let sequences = self.sequences(running);
            if sequences.contains(&head) {
                return sequences;
            }

            assert!(Instant::now() < deadline, "{sequences:?} without {head}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn serve(behaviour: &Behaviour, mut stream: TcpStream, received: &Mutex<Vec<String>>) {
    match behaviour {
        Behaviour::Plain => listen_to(stream, received).await,
        Behaviour::Tls(acceptor) => {
            if let Ok(stream) = acceptor.accept(stream).await {
                listen_to(stream, received).await;
            }
        }
        Behaviour::NoCloseNotify(acceptor) => {
            let mut stream = acceptor.accept(stream).await.unwrap();
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).await.unwrap();
            received.lock().extend(frames(&bytes));
        }
        Behaviour::Crashes => {
            stream.read_exact(&mut [0; 10]).await.unwrap();
            // Close with unread data, as the kernel does for a killed process.
            stream.readable().await.unwrap();
        }
        Behaviour::ClosesEarly => drop(stream),
        Behaviour::Hangs => std::future::pending().await,
    }
}

async fn listen_to(mut stream: impl AsyncRead + AsyncWrite + Unpin, received: &Mutex<Vec<String>>) {
    let mut bytes = Vec::new();
    if stream.read_to_end(&mut bytes).await.is_ok() {
        received.lock().extend(frames(&bytes));
        stream.shutdown().await.unwrap();
    }
}

/// Splits a stream into its length-prefixed messages.
fn frames(mut bytes: &[u8]) -> Vec<String> {
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let blank = bytes.iter().position(|byte| *byte == b' ').unwrap();
        let length: usize = std::str::from_utf8(&bytes[..blank]).unwrap().parse().unwrap();
        let (message, rest) = bytes[blank + 1..].split_at(length);
        messages.push(String::from_utf8(message.to_vec()).unwrap());
        bytes = rest;
    }
    messages
}

/// Sets a syslog server on `port`, and returns the server's configuration.
async fn sending(bench: &Bench, port: u16, ca: Option<&TestCa>) -> Config {
    let mut text = format!("[audit]\nsyslog = 'tcp://localhost:{port}'");
    if let Some(ca) = ca {
        let file = std::fs::File::create(bench.dir.path().join("collector-ca.pem"));
        std::io::Write::write_all(&mut file.unwrap(), ca.pem().as_bytes()).unwrap();
        text = text.replace("tcp://", "tls://") + "\nsyslog_ca_file = 'collector-ca.pem'";
    }

    configure(bench, &text).await;
    config(bench, 8)
}

fn spool(bench: &Bench) -> PathBuf {
    bench.dir.path().join("spool")
}

/// Returns the sequence numbers of the checkpoints waiting in the spool.
fn waiting(bench: &Bench) -> Vec<u64> {
    // The spool does not exist until the server creates it.
    let files = std::fs::read_dir(spool(bench)).into_iter().flatten();
    let files = files.map(|entry| entry.unwrap().path());
    let waiting = files.filter(|path| path.extension().is_some_and(|kind| kind == "waiting"));
    let read = waiting.filter_map(|path| std::fs::read(path).ok());
    let lines = read.map(|line| Checkpoint::from_line(line.trim_ascii_end()).unwrap());
    lines.map(|checkpoint| checkpoint.fields.head.sequence).collect()
}

/// Waits until at least `count` checkpoints are waiting in the spool.
async fn wait_for_spooled(bench: &Bench, count: usize) -> Vec<u64> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let waiting = waiting(bench);
        if waiting.len() >= count {
            return waiting;
        }

        assert!(Instant::now() < deadline, "{waiting:?} wait, not {count}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn no_checkpoint_is_lost_across_a_syslog_outage_and_a_restart() {
    let collector = TestSyslogServer::start(Behaviour::Plain, 0).await;
    let bench = Bench::ready().await;
    let config = sending(&bench, collector.address.port(), None).await;
    let running = TestServer::start_with(bench, config.clone()).await;

    collector.wait_until_current(&running).await;
    fault(&running, FAILING, 0).await;
    metric(&running, "audit_syslog_waiting", 0).await;

    let port = collector.kill().await;
    running.bench.grant(60, "bob", Role::HelpDesk).await;
    fault(&running, FAILING, 1).await;
    wait_for_spooled(&running.bench, 1).await;

    // Clients of the server are not affected.
    EscrowServiceClient::new(running.agent().await)
        .escrow_recovery_key(escrow_request(&running.bench))
        .await
        .unwrap();
    let missed = wait_for_spooled(&running.bench, 2).await;

    let running =
        TestServer::start_with(running.stop().await.0.started_again().await, config).await;
    let collector = TestSyslogServer::start(Behaviour::Plain, port).await;
    let received = collector.wait_until_current(&running).await;
    assert!(
        missed.iter().all(|sequence| received.contains(sequence)),
        "{missed:?} in {received:?}"
    );

    fault(&running, FAILING, 0).await;
    metric(&running, "audit_syslog_waiting", 0).await;
    metric(&running, "audit_syslog_lag_seconds", 0).await;
    metric(&running, r#"audit_forward_lag_seconds{to="syslog"}"#, 0).await;

    let records = collector.records();
    let head = StateMeta::load(running.bench.node.state_store()).unwrap().audit.sequence;
    assert_eq!(records.last(), Some(&head));
    assert!(records.is_sorted() && records.len() > 1, "{records:?}");
}

#[tokio::test]
async fn checkpoints_unread_by_a_crashed_syslog_server_are_resent() {
    for behaviour in [Behaviour::Crashes, Behaviour::ClosesEarly] {
        let collector = TestSyslogServer::start(behaviour, 0).await;
        let bench = Bench::ready().await;
        let config = sending(&bench, collector.address.port(), None).await;
        let running = TestServer::start_with(bench, config).await;

        fault(&running, FAILING, 1).await;
        let missed = wait_for_spooled(&running.bench, 1).await;
        assert!(*collector.connections.lock() > 0);

        let collector = TestSyslogServer::start(Behaviour::Plain, collector.kill().await).await;
        let received = collector.wait_until_current(&running).await;
        assert!(
            missed.iter().all(|sequence| received.contains(sequence)),
            "{missed:?} {received:?}"
        );
    }
}

#[tokio::test]
async fn hung_syslog_server_blocks_neither_requests_nor_shutdown() {
    let collector = TestSyslogServer::start(Behaviour::Hangs, 0).await;
    let bench = Bench::ready().await;
    let config = sending(&bench, collector.address.port(), None).await;
    let running = TestServer::start_with(bench, config).await;

    for (request_number, name) in [(60, "bob"), (61, "carol")] {
        let before = waiting(&running.bench).len();
        running.bench.grant(request_number, name, Role::HelpDesk).await;
        wait_for_spooled(&running.bench, before + 1).await;
    }

    EscrowServiceClient::new(running.agent().await)
        .escrow_recovery_key(escrow_request(&running.bench))
        .await
        .unwrap();

    let (bench, outcome) = running.stop().await;
    assert_eq!(outcome, Outcome::Stopped);
    assert!(waiting(&bench).len() >= 2, "they wait for the next start");
}

#[tokio::test]
async fn syslog_over_tls_authenticates_both_sides() {
    let bench = Bench::ready().await;
    let collectors = TestCa::new("collector");
    // The syslog server requires a client certificate from the node CA.
    let collector_identity =
        identity(collectors.issue(&CertificateSpec::uris(&["https://logs.example.org"])));
    let acceptor = peer_port_config(&bench.ca.authority(), &collector_identity).unwrap();
    let behaviour = Behaviour::Tls(TlsAcceptor::from(acceptor));
    let collector = TestSyslogServer::start(behaviour.clone(), 0).await;

    let config = sending(&bench, collector.address.port(), Some(&collectors)).await;
    let running = TestServer::start_with(bench, config).await;
    collector.wait_until_current(&running).await;
    fault(&running, FAILING, 0).await;

    // An impostor on the same port receives nothing.
    let port = collector.kill().await;
    let stranger = TestCa::new("collector");
    let other = identity(stranger.issue(&CertificateSpec::uris(&["https://logs.example.org"])));
    let impostor = TlsAcceptor::from(anonymous_port_config(&other).unwrap());
    let impostor = TestSyslogServer::start(Behaviour::Tls(impostor), port).await;

    running.bench.grant(60, "bob", Role::HelpDesk).await;
    fault(&running, FAILING, 1).await;
    let missed = wait_for_spooled(&running.bench, 1).await;
    assert!(impostor.received.lock().is_empty());

    let collector = TestSyslogServer::start(behaviour, impostor.kill().await).await;
    let received = collector.wait_until_current(&running).await;
    assert!(
        missed.iter().all(|sequence| received.contains(sequence)),
        "{missed:?} in {received:?}"
    );
}

#[tokio::test]
async fn syslog_servers_behind_one_address_may_differ_in_whether_they_close_tls() {
    let bench = Bench::ready().await;
    let collectors = TestCa::new("collector");
    let collector_identity =
        identity(collectors.issue(&CertificateSpec::uris(&["https://logs.example.org"])));
    let acceptor = TlsAcceptor::from(anonymous_port_config(&collector_identity).unwrap());
    let collector = TestSyslogServer::start(Behaviour::Tls(acceptor.clone()), 0).await;

    let config = sending(&bench, collector.address.port(), Some(&collectors)).await;
    let running = TestServer::start_with(bench, config).await;
    collector.wait_until_current(&running).await;
    metric(&running, "audit_syslog_waiting", 0).await;

    let port = collector.kill().await;
    let collector = TestSyslogServer::start(Behaviour::NoCloseNotify(acceptor), port).await;
    running.bench.grant(60, "bob", Role::HelpDesk).await;
    collector.wait_until_current(&running).await;
    metric(&running, "audit_syslog_waiting", 0).await;
    fault(&running, FAILING, 0).await;
}
