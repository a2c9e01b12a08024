//! The address of a syslog server.

use std::fmt;
use std::str::FromStr;

use holdfast_core::settings::is_host_and_port;

/// A syslog server: `tls://HOST:PORT` or `tcp://HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SyslogTarget {
    /// Whether the connection to the syslog server uses TLS rather than plain TCP.
    pub(crate) tls: bool,
    /// Host name or IP address of the syslog server. An IPv6 address is in brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl FromStr for SyslogTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (tls, address) = match text.split_once("://") {
            Some(("tls", address)) => (true, address),
            Some(("tcp", address)) => (false, address),
            Some(("udp", _)) => {
                return Err("must be tls://host:port or tcp://host:port: UDP may lose messages");
            }
            _ => return Err("must be tls://host:port or tcp://host:port"),
        };

        let problem = "must end in host:port, such as logs.example.org:6514";
        if !is_host_and_port(address) {
            return Err(problem);
        }

        let (host, port) = address.rsplit_once(':').ok_or(problem)?;
        let port = port.parse().map_err(|_| "must end in a port")?;
        Ok(Self { tls, host: host.to_owned(), port })
    }
}

impl fmt::Display for SyslogTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "tls" } else { "tcp" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}
