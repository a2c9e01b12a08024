//! Converts the proxy settings from `HTTPS_PROXY` and `NO_PROXY`.

use std::net::IpAddr;

use holdfast_core::proxy::ProxySettings;
use http::Uri;
use reqwest::{NoProxy, Proxy, Url};

/// The error for an `HTTPS_PROXY` that is not an `http://` or `https://` URL.
pub(super) struct InvalidProxy;

/// Returns the proxy for `https://` URLs.
pub(super) fn parse(settings: &ProxySettings) -> Result<Proxy, InvalidProxy> {
    let url = parse_url(&settings.url).ok_or(InvalidProxy)?;
    let proxy = Proxy::https(url).map_err(|_| InvalidProxy)?;
    Ok(proxy.no_proxy(NoProxy::from_string(&settings.exceptions())))
}

/// Returns true if the host of a URL is `localhost` or a loopback address.
pub(super) fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Parses a proxy's URL. The scheme defaults to `http`, as in curl.
fn parse_url(value: &str) -> Option<Url> {
    let default_scheme = if value.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{default_scheme}{value}")).ok()?;

    // Reject a URL that is not a valid `Uri`. `reqwest` parses the URL again as a `Uri`, and
    // bypasses the proxy if that fails.
    let uri: Uri = url.as_str().parse().ok()?;
    matches!(uri.scheme_str(), Some("http" | "https")).then_some(url)
}
