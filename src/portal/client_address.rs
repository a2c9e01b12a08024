//! Client addresses, including behind a proxy, and rate limiting per address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::Timestamp;
use holdfast_core::slots::origin;
use holdfast_core::tls::PeerCertificates;
use http::header::HOST;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

use super::PortCounters;
use super::response::Failure;

/// Maximum number of requests per client address and minute on the portal's self-service port. A
/// household or office may share one address, and each user needs a few pages.
const MAX_REQUESTS_PER_MINUTE: u32 = 300;

/// Request extension that records whether the connection comes from a trusted reverse proxy
/// (`portal.proxies`).
#[derive(Debug, Clone, Copy)]
pub(super) struct ViaProxy(pub(super) bool);

/// Returns the client's address. An `X-Forwarded-For` entry is used only if a trusted proxy wrote
/// it.
pub(super) fn client_address(
    headers: &HeaderMap,
    remote: SocketAddr,
    proxies: &[IpAddr],
) -> SocketAddr {
    let mut client_address = SocketAddr::new(remote.ip().to_canonical(), remote.port());

    // Split the header into entries before decoding them as text. A proxy appends its entry to the
    // line that the client sent, so an invalid byte from the client must not invalidate the whole
    // line.
    let entries: Vec<_> = headers
        .get_all("x-forwarded-for")
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .collect();

    // Each proxy appends the address of its peer. So walk back from the last entry, and stop at the
    // first address that is not a trusted proxy.
    for forwarded in entries.into_iter().rev() {
        if !proxies.contains(&client_address.ip()) {
            break;
        }

        let Ok(forwarded) = str::from_utf8(forwarded.trim_ascii()) else { break };
        // Some proxies include the port.
        let address =
            forwarded.parse().or_else(|_| forwarded.parse().map(|socket: SocketAddr| socket.ip()));
        let Ok(address) = address else { break };
        client_address.set_ip(address.to_canonical());
    }

    client_address
}

/// A fixed-window rate limiter: the current minute's request counts, by address.
///
/// The service's GCRA limiter is not used here. It refills during a burst, so it would admit almost
/// twice the limit within one clock minute. A fixed window also discards all addresses every
/// minute. That limits memory, because unauthenticated clients can choose their addresses.
#[derive(Debug, Default)]
pub(super) struct AddressRateLimiter(Mutex<MinuteCounts>);

/// The requests of one clock minute.
#[derive(Debug, Default)]
struct MinuteCounts {
    /// The number of minutes since the epoch.
    minute: u64,
    calls: BTreeMap<IpAddr, u32>,
}

impl AddressRateLimiter {
    /// Counts a request from this address. Returns false if the address has exceeded its limit for
    /// the current minute.
    pub(super) fn try_count_request(&self, address: IpAddr, now: Timestamp) -> bool {
        let minute = now.as_millis() / 60_000;
        let mut counts = self.0.lock();
        if counts.minute != minute {
            *counts = MinuteCounts { minute, calls: BTreeMap::new() };
        }

        let count = counts.calls.entry(address).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_REQUESTS_PER_MINUTE
    }
}

/// Middleware that rejects a request with HTTP 429 if its client address has exceeded the
/// per-minute rate limit.
pub(super) async fn rate_limit(
    State((calls, counters)): State<(Arc<AddressRateLimiter>, Arc<PortCounters>)>,
    Extension(peer): Extension<PeerCertificates>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let is_within_limit = calls.try_count_request(origin(peer.remote()), SystemClock.now());
    if is_within_limit {
        return Ok(next.run(request).await);
    }

    counters.rate_limited.fetch_add(1, Ordering::Relaxed);
    let message = "Too many requests from your address. Wait a minute.";
    let failure = Failure::new(StatusCode::TOO_MANY_REQUESTS, "OVERLOADED", message);
    Err(Failure { retry_after_s: Some(60), ..failure })
}

/// Returns true if a portal with the address `url` refuses a request with these headers. An empty
/// `url` allows any host name.
pub(super) fn is_other_host(url: &str, headers: &HeaderMap) -> bool {
    let Some(own_host) = url.strip_prefix("https://") else { return false };

    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    !host.eq_ignore_ascii_case(own_host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_proxies_can_set_the_client_address() {
        let proxies: Vec<IpAddr> = ["10.0.0.5", "10.0.0.6"].map(|ip| ip.parse().unwrap()).to_vec();
        let forwarded = |remote: &str, forwarded: &'static str| {
            let header = (
                http::HeaderName::from_static("x-forwarded-for"),
                http::HeaderValue::from_static(forwarded),
            );
            let remote = SocketAddr::new(remote.parse().unwrap(), 7);
            client_address(&[header].into_iter().collect(), remote, &proxies).ip().to_string()
        };

        assert_eq!(forwarded("192.0.2.9", "203.0.113.7"), "192.0.2.9");
        assert_eq!(forwarded("10.0.0.5", "198.51.100.1, 203.0.113.7"), "203.0.113.7");
        assert_eq!(forwarded("10.0.0.5", "203.0.113.7, 10.0.0.6"), "203.0.113.7");
        assert_eq!(forwarded("::ffff:10.0.0.5", "2001:db8::7"), "2001:db8::7");
        assert_eq!(forwarded("10.0.0.5", "203.0.113.7:40312"), "203.0.113.7");
        assert_eq!(forwarded("10.0.0.5", "[2001:db8::7]:40312"), "2001:db8::7");
        assert_eq!(forwarded("10.0.0.5", "unknown"), "10.0.0.5");
    }

    #[test]
    fn non_ascii_byte_from_the_client_does_not_hide_the_entry_of_the_proxy() {
        let proxy = IpAddr::from([10, 0, 0, 5]);
        let forwarded = |lines: &[&[u8]]| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append("x-forwarded-for", http::HeaderValue::from_bytes(line).unwrap());
            }
            client_address(&headers, SocketAddr::new(proxy, 7), &[proxy]).ip().to_string()
        };

        assert_eq!(forwarded(&[b"\xff, 203.0.113.7"]), "203.0.113.7");
        assert_eq!(forwarded(&[b"198.51.100.1", b"\xff, 203.0.113.7"]), "203.0.113.7");
        assert_eq!(forwarded(&[b"198.51.100.1", b"\xff"]), "10.0.0.5");
    }

    #[test]
    fn rate_limited_address_waits_for_the_next_minute() {
        let calls = AddressRateLimiter::default();
        let address = IpAddr::from([203, 0, 113, 7]);
        let at = |second: u64| Timestamp::from_millis(second * 1000);

        assert!((0..MAX_REQUESTS_PER_MINUTE).all(|_| calls.try_count_request(address, at(1))));
        assert!(!calls.try_count_request(address, at(59)));
        assert!(calls.try_count_request(IpAddr::from([203, 0, 113, 8]), at(59)));
        assert!(calls.try_count_request(address, at(60)));
    }
}
