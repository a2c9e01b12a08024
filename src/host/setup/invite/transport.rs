//! The connection between `holdfast cluster invite` and a new host.
//!
//! The inviter opens the TCP connection to the host's client port, which an administrator's machine
//! must reach anyway. In TLS and gRPC the roles are reversed: the new host is the client, and
//! verifies the inviter against the CA in the invitation.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_cli::pki::one_time_identity;
use holdfast_client::console::{CliError, Printer};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::Authority;
use holdfast_core::domain::Fingerprint;
use holdfast_core::net::{self, Progress, Step, all_addresses, host_and_port};
use holdfast_core::tls::{anonymous_port_config, client_config};
use holdfast_proto::setup::v1::join_service_server::JoinServiceServer;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::{Channel, Endpoint, Server};

use super::listener::JoinListener;
use super::{INVITATION_LIFETIME, failed};
use crate::setup::host::CLIENT_PORT;

/// The name in the inviter's certificate.
const INVITER_NAME: &str = "inviter.invalid";
/// Interval between the inviter's attempts to connect.
const DIAL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of concurrent handshakes on the new host. The inviter may not be the only caller:
/// if the host reuses the name of a lost server, agents and proxies connect to it too.
const MAX_HANDSHAKES: usize = 256;
/// Size of the buffer between the TLS connection and the gRPC server, in bytes.
const BUFFER_BYTES: usize = 64 * 1024;

/// The inviter's side of the connection, with a certificate that exists only for one invitation.
pub(super) struct Dialer {
    /// The CA that issued the inviter's one-time certificate, in DER.
    pub(super) ca: Bytes,
    tls: TlsAcceptor,
}

impl Dialer {
    pub(super) fn new() -> Result<Self, CliError> {
        let (ca, identity) = one_time_identity(INVITER_NAME, SystemClock.now())?;
        let tls = anonymous_port_config(&identity).map_err(failed)?.into();
        Ok(Self { ca: Bytes::copy_from_slice(&ca), tls })
    }

    /// Connects to `host`, and retries until the host has been given the invitation and listens.
    /// Returns the connection and the host's IP address.
    pub(super) async fn dial(
        &self,
        host: &str,
        printer: Printer,
    ) -> (TlsStream<TcpStream>, IpAddr) {
        let mut reported_failure = String::new();
        loop {
            let progress = &Progress::default();
            let run_tls_handshake = |tcp: TcpStream| {
                progress.run(Step::Tls, async move {
                    let address = tcp.peer_addr()?.ip().to_canonical();
                    Ok((self.tls.accept(tcp).await?, address))
                })
            };
            let failure =
                match net::connect_with(host, CLIENT_PORT, progress, run_tls_handshake).await {
                    Ok(connection) => return connection,
                    // The host opens the port only after the invitation is pasted, so a refused
                    // connection is expected and is not reported.
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => String::new(),
                    Err(error) => error.context(host_and_port(host, CLIENT_PORT)).to_string(),
                };

            if !failure.is_empty() && failure != reported_failure {
                printer.progress(format!(
                    "{failure}. Check the name, the firewall and the clock, that no server runs \
                     there, and that it has this invitation; retrying"
                ));
                reported_failure = failure;
            }

            tokio::time::sleep(DIAL_INTERVAL).await;
        }
    }
}

/// Returns the fingerprint of the certificate of the server that runs on `host`, or `None` if no
/// server of this cluster responds there.
pub(super) async fn fetch_server_certificate(
    host: &str,
    node_ca: &Authority,
) -> Option<Fingerprint> {
    let tls = TlsConnector::from(client_config(node_ca, None).ok()?);
    let name = ServerName::try_from(host.to_owned()).ok()?;

    let progress = &Progress::default();
    let connection = net::connect_with(host, CLIENT_PORT, progress, |tcp: TcpStream| {
        progress.run(Step::Tls, tls.connect(name.clone(), tcp))
    })
    .await
    .ok()?;
    connection.get_ref().1.peer_certificates()?.first().map(|der| Fingerprint::of(der))
}

/// Serves the join service on one connection until the connection ends. A connection error is not
/// returned, because it also shows in the outcome of the join.
pub(super) async fn serve(mut connection: TlsStream<TcpStream>, listener: JoinListener) {
    // tonic does not accept a TLS stream that it has not created itself. So give it one end of an
    // in-memory stream, and copy between the other end and the TLS connection.
    let (mut near, far) = tokio::io::duplex(BUFFER_BYTES);
    let incoming = stream::iter([Ok::<_, io::Error>(far)]).chain(stream::pending());
    let server = Server::builder().add_service(JoinServiceServer::new(listener));
    tokio::select! {
        _ = server.serve_with_incoming(incoming) => {}
        _ = tokio::io::copy_bidirectional(&mut connection, &mut near) => {}
    }
}

/// Waits at the client port for a machine that has a certificate from the invitation's `ca`.
pub(super) async fn accept_inviter(ca: &[u8], printer: Printer) -> Result<Channel, CliError> {
    let ca = Authority::from_der("invitation", vec![ca.to_vec().into()]).map_err(failed)?;
    let tls = TlsConnector::from(client_config(&ca, None).map_err(failed)?);
    let name = ServerName::try_from(INVITER_NAME).map_err(failed)?;

    let socket = net::listen(all_addresses(CLIENT_PORT)).map_err(failed)?;
    printer.progress(format!(
        "waiting until `holdfast cluster invite` connects to port {CLIENT_PORT}"
    ));

    let connections = stream::repeat(())
        .then(|()| socket.accept())
        .map(|accepted| async {
            let handshake = tls.connect(name.clone(), accepted.ok()?.0);
            timeout(Step::Tls.timeout(), handshake).await.ok()?.ok()
        })
        .buffer_unordered(MAX_HANDSHAKES)
        .filter_map(std::future::ready);
    let Ok(Some(connection)) = timeout(INVITATION_LIFETIME, Box::pin(connections).next()).await
    else {
        return Err(CliError::failed("`holdfast cluster invite` has not connected within an hour"));
    };

    // There is only this one connection, so the connector fails if tonic tries to reconnect.
    let mut connection = Some(TokioIo::new(connection));
    let connector = tower::service_fn(move |_| {
        std::future::ready(connection.take().ok_or(io::Error::from(ErrorKind::NotConnected)))
    });
    Endpoint::from_static("http://inviter.invalid")
        .timeout(INVITATION_LIFETIME)
        .connect_with_connector(connector)
        .await
        .map_err(failed)
}
