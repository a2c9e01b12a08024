//! Tests of `HTTPS_PROXY` and `NO_PROXY`, using the discovery request of `server test-login`.

use std::io::{Read, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::PrivatePkcs8KeyDer;

use super::holdfast_with;

/// An address that reaches this host but is not a loopback address, so the proxy applies to it.
const REMOTE: &str = "0.0.0.0";

/// Reads a request up to the end of its headers, and no further.
fn read_head(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Serves a discovery document whose issuer is `route`. The command rejects that issuer and prints
/// it, which shows the route that the request took.
fn serve_discovery(stream: TcpStream, tls: &Arc<ServerConfig>, route: &str) {
    let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(tls)).unwrap(), stream);
    read_head(&mut stream);
    let body = serde_json::json!({ "issuer": route, "jwks_uri": "" }).to_string();
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    stream.flush().unwrap();
}

/// Passes each connection to `serve` until the test process ends. Returns the port.
fn listen(serve: impl Fn(TcpStream) + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().for_each(|stream| serve(stream.unwrap())));
    port
}

/// Returns a server configuration, and writes its self-signed certificate to `ca_file`.
fn server_tls(ca_file: &str) -> Arc<ServerConfig> {
    let names = [REMOTE.to_owned(), "localhost".to_owned()];
    let generated = rcgen::generate_simple_self_signed(names).unwrap();
    std::fs::File::create(ca_file).unwrap().write_all(generated.cert.pem().as_bytes()).unwrap();
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth();
    Arc::new(config.with_single_cert(vec![generated.cert.der().clone()], key.into()).unwrap())
}

#[test]
fn requests_use_https_proxy_except_for_no_proxy_and_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, config] =
        ["ca.pem", "settings.toml"].map(|name| dir.path().join(name).display().to_string());
    let tls = server_tls(&ca);
    let settings = format!(
        "portal = {{ url = 'https://keys.example', client_id = 'portal' }}\n\
         [oidc]\nca_file = {ca:?}\n"
    );
    let (sender, tunnels) = mpsc::channel();
    let tunnel_tls = Arc::clone(&tls);
    let proxy_port = listen(move |mut stream| {
        sender.send(read_head(&mut stream)).unwrap();
        stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").unwrap();
        serve_discovery(stream, &tunnel_tls, "tunnelled");
    });
    let port = listen(move |stream| serve_discovery(stream, &tls, "direct"));
    let proxy = format!("http://user:hunter2@127.0.0.1:{proxy_port}");
    let unsupported = "socks5://user:hunter2@127.0.0.1:1";
    for (host, https_proxy, no_proxy, expected) in [
        (REMOTE, proxy.as_str(), "other.example", "its issuer is \"tunnelled\""),
        (REMOTE, &proxy, "other.example, 0.0.0.0", "its issuer is \"direct\""),
        (REMOTE, &proxy, "*", "its issuer is \"direct\""),
        ("localhost", &proxy, "", "its issuer is \"direct\""),
        (REMOTE, unsupported, "", "HTTPS_PROXY must be a URL"),
        ("localhost", unsupported, "", "its issuer is \"direct\""),
    ] {
        let mut file = std::fs::File::create(&config).unwrap();
        write!(file, "{settings}issuer = 'https://{host}:{port}'").unwrap();
        let args = ["server", "test-login", "--settings", &config];
        let variables = [("HTTPS_PROXY", https_proxy), ("NO_PROXY", no_proxy), ("no_proxy", "")];
        let error = String::from_utf8(holdfast_with(&args, &variables).stderr).unwrap();
        assert!(error.contains(expected), "{host}, {https_proxy}, {no_proxy}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
    let tunnels: Vec<_> = tunnels.try_iter().collect();
    let [request] = &tunnels[..] else { panic!("{tunnels:?}") };
    assert!(request.starts_with(&format!("CONNECT {REMOTE}:{port} HTTP/1.1\r\n")), "{request}");
    // The Base64 encoding of `user:hunter2`.
    assert!(request.contains("Basic dXNlcjpodW50ZXIy"), "{request}");
}
