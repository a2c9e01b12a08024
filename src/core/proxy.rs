//! The settings of an outbound HTTP proxy, as given in `HTTPS_PROXY` and `NO_PROXY`.

use std::fmt;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

/// Destinations that never use a proxy, because the proxy would connect to its own host.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";
/// A `NO_PROXY` list that matches all IP addresses. In `hyper-util`, and therefore in `reqwest`,
/// the entry `*` matches only host names.
const ALL_ADDRESSES: &str = "0.0.0.0/0,::/0";

/// An outbound proxy and its exceptions. Neither has been validated.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxySettings {
    /// The proxy's URL, which may contain a password. The scheme defaults to `http`.
    pub url: String,
    /// The destinations that are reached directly, in the syntax of `NO_PROXY`.
    pub no_proxy: String,
}

impl ProxySettings {
    /// Reads `HTTPS_PROXY` and `NO_PROXY`. Returns `None` if no proxy is set.
    pub fn from_env() -> Option<Self> {
        let url = read_env_variable("HTTPS_PROXY")?;
        Some(Self { url, no_proxy: read_env_variable("NO_PROXY").unwrap_or_default() })
    }

    /// Returns the proxy through which `destination` is reached; `None` if it is reached directly,
    /// or if the proxy's URL is invalid.
    pub fn proxy_for(&self, destination: &Uri) -> Option<Intercept> {
        let matcher =
            Matcher::builder().https(self.url.clone()).no(self.exceptions()).build_lossy();
        matcher.intercept(destination)
    }

    /// Returns all destinations that are reached directly, including the loopback addresses.
    pub fn exceptions(&self) -> String {
        let exceptions = format!("{LOOPBACK},{}", self.no_proxy);
        if exceptions.split(',').any(|entry| entry.trim() == "*") {
            format!("{exceptions},{ALL_ADDRESSES}")
        } else {
            exceptions
        }
    }
}

impl fmt::Debug for ProxySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProxySettings([redacted], except {:?})", self.no_proxy)
    }
}

/// Returns an environment variable's value, or that of its lower-case form if the variable is unset
/// or empty.
fn read_env_variable(name: &str) -> Option<String> {
    [name.to_owned(), name.to_lowercase()]
        .into_iter()
        .filter_map(std::env::var_os)
        .find(|value| !value.is_empty())
        .map(|value| value.to_string_lossy().into_owned())
}
