//! Reads the proxy settings from `HTTPS_PROXY` and `NO_PROXY`.

use std::net::IpAddr;

use http::Uri;
use reqwest::{NoProxy, Proxy, Url};

/// Destinations that never use a proxy, because the proxy would connect to its own host.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";
/// A `NO_PROXY` list that matches all IP addresses. In `reqwest`, the entry `*` matches only host
/// names.
const ALL_ADDRESSES: &str = "0.0.0.0/0,::/0";

/// The error for an `HTTPS_PROXY` that is not an `http://` or `https://` URL.
pub(super) struct InvalidProxy;

/// Returns the proxy for `https://` URLs, or `None` if the environment specifies none.
pub(super) fn from_env() -> Result<Option<Proxy>, InvalidProxy> {
    let Some(value) = variable("HTTPS_PROXY") else { return Ok(None) };
    let url = parse_url(&value).ok_or(InvalidProxy)?;
    let proxy = Proxy::https(url).map_err(|_| InvalidProxy)?;
    let mut exceptions = format!("{LOOPBACK},{}", variable("NO_PROXY").unwrap_or_default());
    if exceptions.split(',').any(|entry| entry.trim() == "*") {
        exceptions = format!("{exceptions},{ALL_ADDRESSES}");
    }
    Ok(Some(proxy.no_proxy(NoProxy::from_string(&exceptions))))
}

/// Returns true if the host of a URL is `localhost` or a loopback address.
pub(super) fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Returns an environment variable's value, or that of its lower-case form if the variable is unset
/// or empty.
fn variable(name: &str) -> Option<String> {
    let mut values =
        [name.to_owned(), name.to_lowercase()].into_iter().filter_map(std::env::var_os);
    values.find(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// Parses a proxy's URL. The scheme defaults to `http`, as in curl.
fn parse_url(value: &str) -> Option<Url> {
    let default_scheme = if value.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{default_scheme}{value}")).ok()?;
    // `reqwest` parses the URL again as a `Uri`, and connects directly if that fails.
    let uri: Uri = url.as_str().parse().ok()?;
    matches!(uri.scheme_str(), Some("http" | "https")).then_some(url)
}
