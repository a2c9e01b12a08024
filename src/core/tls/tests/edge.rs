//! Tests of a port that faces the internet: the PROXY protocol, and idle connections.

use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;
use crate::tls::proxy_protocol::MAX_HEADER_BYTES;

const PROXY: [u8; 4] = [127, 0, 0, 9];
const V1: &[u8] = b"PROXY TCP4 203.0.113.7 192.0.2.1 4711 443\r\n";

/// Returns a version 2 header for 203.0.113.7:4711 that is padded with an extension to `size`
/// bytes.
fn v2(size: usize) -> Vec<u8> {
    let length = |bytes: usize| u16::try_from(bytes).unwrap().to_be_bytes();
    let addresses = [203, 0, 113, 7, 192, 0, 2, 1, 0x12, 0x67, 1, 187];
    let signature = b"\r\n\r\n\0\r\nQUIT\n\x21\x11";
    let padding = vec![0; size - 31];
    [&signature[..], &length(size - 16), &addresses, &[4], &length(size - 31), &padding].concat()
}

fn behind_proxy() -> IncomingOptions {
    IncomingOptions { proxies: vec![PROXY.into()], proxy_protocol: true, ..Default::default() }
}

async fn connect_from(source: [u8; 4], port: &Port) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((source, 0).into()).unwrap();
    let stream = socket.connect(port.address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Sends `header` in pieces of `piece` bytes, and then performs a handshake without a certificate.
async fn dial(
    cas: &Cas,
    port: &Port,
    source: [u8; 4],
    header: &[u8],
    piece: usize,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut stream = connect_from(source, port).await;
    for piece in header.chunks(piece) {
        stream.write_all(piece).await?;
        tokio::task::yield_now().await;
    }

    let connector = TlsConnector::from(client_config(&cas.node.authority(), None).unwrap());
    connector.connect("localhost".try_into().unwrap(), stream).await
}

#[tokio::test]
async fn listed_proxy_supplies_the_address_in_either_version() {
    let cas = Cas::new();
    let mut port = port(cas.client_port(), behind_proxy()).await;

    for (header, piece) in
        [(V1.to_vec(), 99), (V1.to_vec(), 1), (v2(31), 1), (v2(MAX_HEADER_BYTES), 999)]
    {
        let _dialled = dial(&cas, &port, PROXY, &header, piece).await.unwrap();
        assert_eq!(port.next().await.connect_info().remote().to_string(), "203.0.113.7:4711");
    }

    let _health_check = dial(&cas, &port, PROXY, b"PROXY UNKNOWN\r\n", 99).await.unwrap();
    assert_eq!(port.next().await.connect_info().remote().ip().to_string(), "127.0.0.9");
}

#[tokio::test]
async fn header_is_required_from_listed_proxies_and_refused_from_others() {
    let cas = Cas::new();
    let port = port(cas.client_port(), behind_proxy()).await;

    for bad in [&b""[..], b"PROXY TCP4 nonsense 192.0.2.1 1 1\r\n", &v2(MAX_HEADER_BYTES + 1)] {
        dial(&cas, &port, PROXY, bad, 9999).await.unwrap_err();
    }
    dial(&cas, &port, [127, 0, 0, 1], V1, 99).await.unwrap_err();

    port.until(|counts| (counts.proxy_header_invalid, counts.handshake_failed) == (3, 1)).await;
    assert_eq!(port.counters.counts().accepted, 0);
}

#[tokio::test]
async fn limit_per_address_applies_to_the_clients_of_a_proxy() {
    let cas = Cas::new();
    let options = IncomingOptions { max_per_address: 1, ..behind_proxy() };
    let mut port = port(cas.client_port(), options).await;

    let _first = (dial(&cas, &port, PROXY, V1, 99).await.unwrap(), port.next().await);
    dial(&cas, &port, PROXY, V1, 99).await.unwrap_err();
    port.until(|counts| counts.refused_per_address == 1).await;

    let other = b"PROXY TCP6 2001:db8::7 2001:db8::1 4711 443\r\n";
    let _other = dial(&cas, &port, PROXY, other, 99).await.unwrap();
    assert_eq!(port.next().await.connect_info().remote().to_string(), "[2001:db8::7]:4711");
}

#[tokio::test]
async fn silent_connections_that_fill_the_port_are_evicted() {
    let cas = Cas::new();
    let handshake_timeout = WAIT_TIMEOUT * 9;
    let options = IncomingOptions { max_connections: 2, handshake_timeout, ..Default::default() };
    let mut port = port(cas.client_port(), options).await;
    let mut oldest = connect_from([127, 0, 0, 2], &port).await;
    let _second = connect_from([127, 0, 0, 2], &port).await;

    let _dialled = dial(&cas, &port, [127, 0, 0, 1], b"", 1).await.unwrap();
    port.next().await;

    let closed = tokio::time::timeout(WAIT_TIMEOUT, oldest.read(&mut [0])).await.unwrap();
    assert!(!matches!(closed, Ok(1)));
}

#[tokio::test]
async fn anonymous_connection_is_evicted_unless_its_client_has_authenticated() {
    let cas = Cas::new();
    let anonymous = AnonymousLimits { max_connections: 2, ..Default::default() };
    let options = IncomingOptions { anonymous, ..Default::default() };
    let counters = std::sync::Arc::clone(&options.counters);
    let mut port = port(cas.client_port(), options).await;

    let mut open = Vec::new();
    for host in [2, 2, 2, 1] {
        let dialled = dial(&cas, &port, [127, 0, 0, host], b"", 1).await.unwrap();
        let conn = port.next().await;
        if open.is_empty() {
            conn.connect_info().mark_authenticated();
        }
        open.push((conn, dialled));
    }

    let mut usable = Vec::new();
    for (conn, _) in &mut open {
        usable.push(conn.write_all(b"x").await.is_ok());
    }
    assert_eq!(usable, [true, false, true, true]);
    assert_eq!(counters.counts().evicted, 1);
}
