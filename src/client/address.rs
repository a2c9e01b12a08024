//! Server addresses: `host:port`, or a comma-separated list of them.

use std::fmt;
use std::str::FromStr;

use holdfast_core::domain::FieldError;
use holdfast_core::net::host_and_port;

/// The host and port of one server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    /// Parses `host:port,host:port,...`.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, FieldError> {
        let addresses = text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(str::parse)
            .collect::<Result<Vec<Self>, FieldError>>()?;
        if addresses.is_empty() {
            return Err(FieldError::new("addr", "names no server; give host:port,host:port,..."));
        }
        Ok(addresses)
    }

    /// Returns the host name or IP address. An IPv6 address has no brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns true if the host is an IP address or a valid DNS name. A certificate cannot name any
    /// other host, so no client can be opened for an address with an invalid host.
    pub fn has_valid_host(&self) -> bool {
        rustls_pki_types::ServerName::try_from(self.host.as_str()).is_ok()
    }

    pub const fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for Address {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let syntax_error = || FieldError::new("addr", format!("{text:?} is not host:port"));
        let (host, port) = text
            .strip_prefix("https://")
            .unwrap_or(text)
            .rsplit_once(':')
            .ok_or_else(syntax_error)?;

        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').ok_or_else(syntax_error)?,
            None if host.contains(':') => return Err(syntax_error()),
            None => host,
        };

        if host.is_empty()
            || !host.bytes().all(|byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte))
        {
            return Err(syntax_error());
        }

        let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(syntax_error)?;
        Ok(Self { host: host.to_owned(), port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&host_and_port(&self.host, self.port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_addresses_are_separated_by_commas() {
        let list = Address::parse_list("a.example:1, [::1]:2,https://127.0.0.1:3").unwrap();
        let printed: Vec<_> = list.iter().map(ToString::to_string).collect();
        assert_eq!(printed, ["a.example:1", "[::1]:2", "127.0.0.1:3"]);
    }

    #[test]
    fn an_address_that_is_not_host_and_port_is_refused() {
        for bad in
            ["", ",", "host", "host:", ":1", "host:0", "host:65536", "::1:1", "a b:1", "h/x:1"]
        {
            assert_eq!(Address::parse_list(bad).unwrap_err().field, "addr", "{bad}");
        }
    }
}
