//! Hosts in text. An IPv6 address has brackets only where a port or a URL surrounds it.

use std::net::IpAddr;

use rustls_pki_types::ServerName;

/// Parses a DNS name or an IP address, and returns it as a certificate contains it. An IPv6 address
/// may have brackets, and is returned in its canonical form without them.
///
/// # Errors
/// Fails if `text` is neither a DNS name nor an IP address, or if no single host can have that
/// address. The error says what is required.
pub fn parse_host(text: &str) -> Result<String, &'static str> {
    match without_brackets(text).parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(address) if address.is_unspecified() || address.is_multicast() => {
            Err("must be the address of one host")
        }
        Ok(address) => Ok(address.to_string()),
        Err(_) if ServerName::try_from(text).is_ok() => Ok(text.to_owned()),
        Err(_) => Err("must be a DNS name or an IP address, without a port"),
    }
}

/// Returns `host` without the brackets that surround an IPv6 address.
pub fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

/// Returns `host:port`, with an IPv6 address in brackets.
pub fn host_and_port(host: &str, port: u16) -> String {
    let address = without_brackets(host);
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns the host of `host:port`, without brackets.
pub fn host_of(address: &str) -> &str {
    without_brackets(address.rsplit_once(':').map_or(address, |(host, _)| host))
}
