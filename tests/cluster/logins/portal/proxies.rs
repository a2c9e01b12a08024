//! Runs HAProxy and nginx with the configurations of `deploy/proxy`.

use std::path::Path;

use holdfast_devtools::local_cluster::wait_for;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::support::harness::{WAIT_TIMEOUT, write_file};

/// The source address of both proxies, which distinguishes them from a browser.
pub(super) const SOURCE: &str = "127.0.0.2";
pub(super) const HAPROXY: &str = "127.0.0.21";
pub(super) const NGINX: &str = "127.0.0.22";

/// A running proxy. It is killed, with its workers, when this is dropped.
pub(super) struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            kill_process_group(group, Signal::KILL).unwrap();
        }
    }
}

/// Returns the address of a server's portal.
pub(super) fn address_of(node: u64) -> String {
    format!("127.0.0.1{node}")
}

/// Returns a shipped configuration with the addresses of the test's servers.
fn shipped(name: &str, port: u16) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/proxy").join(name);
    (1..=3).fold(std::fs::read_to_string(path).unwrap(), |text, node| {
        text.replace(&format!("10.0.0.{node}:443"), &format!("{}:{port}", address_of(node)))
    })
}

async fn spawn(command: &mut Command, address: &str, port: u16) -> Proxy {
    let proxy = Proxy(command.process_group(0).spawn().unwrap());
    wait_for("the proxy listens", WAIT_TIMEOUT, || async {
        TcpStream::connect((address, port)).await.map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    proxy
}

/// Starts both proxies. `files` are the portal's CA, certificate and key.
pub(super) async fn start(dir: &Path, files: [&Path; 3], port: u16) -> [Proxy; 2] {
    let [ca, certificate, key] = files.map(|path| path.display().to_string());
    let both = dir.join("haproxy.pem");
    write_file(&both, &[&certificate, &key].map(|path| std::fs::read(path).unwrap()).concat());
    let haproxy = shipped("haproxy.cfg", port)
        .replace("bind :443", &format!("bind {HAPROXY}:{port}"))
        .replace("mode http", &format!("mode http\n    source {SOURCE}"))
        .replace("/etc/haproxy/portal.pem", &both.display().to_string())
        .replace("/etc/haproxy/portal-ca.pem", &ca);
    write_file(&dir.join("haproxy.cfg"), haproxy.as_bytes());
    let nginx = shipped("nginx.conf", port)
        .replace("listen 443", &format!("listen {NGINX}:{port}"))
        .replace("/etc/nginx/portal.pem", &certificate)
        .replace("/etc/nginx/portal.key", &key)
        .replace("/etc/nginx/portal-ca.pem", &ca);
    let nginx = format!(
        "daemon off; pid nginx.pid; error_log nginx.log; events {{}}
        http {{ access_log off; proxy_bind {SOURCE};\n{nginx} }}"
    );
    write_file(&dir.join("nginx.conf"), nginx.as_bytes());
    let mut haproxy = Command::new("haproxy");
    let mut nginx = Command::new("nginx");
    haproxy.args(["-db", "-f"]).arg(dir.join("haproxy.cfg"));
    nginx.args(["-c", "nginx.conf", "-p"]).arg(dir);
    [spawn(&mut haproxy, HAPROXY, port).await, spawn(&mut nginx, NGINX, port).await]
}
