//! Where calls come from, also through a proxy, and how many of one address there may be.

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
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

use super::PortCounters;
use super::answer::Failure;

/// Most calls of one address in a minute, where anybody may come: a household or an office behind one takes a few pages each.
const CALLS: u32 = 300;

/// Whether the connection of a request comes from one of `portal.proxies`.
#[derive(Debug, Clone, Copy)]
pub(super) struct ViaProxy(pub(super) bool);

/// The address of whoever calls. What `X-Forwarded-For` says counts as far as known proxies have written it.
pub(super) fn place(headers: &HeaderMap, remote: SocketAddr, proxies: &[IpAddr]) -> SocketAddr {
    let mut place = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let all = headers.get_all("x-forwarded-for").iter().filter_map(|value| value.to_str().ok());
    let all: Vec<_> = all.flat_map(|value| value.split(',')).map(str::trim).collect();
    for said in all.into_iter().rev() {
        if !proxies.contains(&place.ip()) {
            break;
        }
        // Some write the port as well.
        let address = said.parse().or_else(|_| said.parse().map(|at: SocketAddr| at.ip()));
        let Ok(address) = address else { break };
        place.set_ip(address.to_canonical());
    }
    place
}

/// Calls in this minute, by their address.
#[derive(Debug, Default)]
pub(super) struct Calls(Mutex<(u64, BTreeMap<IpAddr, u32>)>);

impl Calls {
    /// Counts one more; false if there are too many.
    pub(super) fn count(&self, address: IpAddr, now: Timestamp) -> bool {
        let minute = now.as_millis() / 60_000;
        let (counted, calls) = &mut *self.0.lock();
        if *counted != minute {
            (*counted, *calls) = (minute, BTreeMap::new());
        }
        let count = calls.entry(address).or_default();
        *count = count.saturating_add(1);
        *count <= CALLS
    }
}

/// Refuses who calls too often.
pub(super) async fn bound(
    State((calls, counters)): State<(Arc<Calls>, Arc<PortCounters>)>,
    Extension(peer): Extension<PeerCertificates>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    if calls.count(origin(peer.remote()), SystemClock.now()) {
        return Ok(next.run(request).await);
    }
    counters.rate_limited.fetch_add(1, Ordering::Relaxed);
    let message = "Too many pages were asked for from your address. Wait a minute.";
    let failure = Failure::new(StatusCode::TOO_MANY_REQUESTS, "OVERLOADED", message);
    Err(Failure { retry_after_s: Some(60), ..failure })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_proxies_say_where_a_call_comes_from() {
        let proxies: Vec<IpAddr> = ["10.0.0.5", "10.0.0.6"].map(|ip| ip.parse().unwrap()).to_vec();
        let said = |remote: &str, said: &'static str| {
            let header = (
                http::HeaderName::from_static("x-forwarded-for"),
                http::HeaderValue::from_static(said),
            );
            let remote = SocketAddr::new(remote.parse().unwrap(), 7);
            place(&[header].into_iter().collect(), remote, &proxies).ip().to_string()
        };
        assert_eq!(said("192.0.2.9", "203.0.113.7"), "192.0.2.9");
        assert_eq!(said("10.0.0.5", "198.51.100.1, 203.0.113.7"), "203.0.113.7");
        assert_eq!(said("10.0.0.5", "203.0.113.7, 10.0.0.6"), "203.0.113.7");
        assert_eq!(said("::ffff:10.0.0.5", "2001:db8::7"), "2001:db8::7");
        assert_eq!(said("10.0.0.5", "203.0.113.7:40312"), "203.0.113.7");
        assert_eq!(said("10.0.0.5", "[2001:db8::7]:40312"), "2001:db8::7");
        assert_eq!(said("10.0.0.5", "unknown"), "10.0.0.5");
    }

    #[test]
    fn an_address_that_calls_too_often_waits_for_the_next_minute() {
        let (calls, address) = (Calls::default(), IpAddr::from([203, 0, 113, 7]));
        let at = |second: u64| Timestamp::from_millis(second * 1000);
        assert!((0..CALLS).all(|_| calls.count(address, at(1))));
        assert!(!calls.count(address, at(59)));
        assert!(calls.count(IpAddr::from([203, 0, 113, 8]), at(59)));
        assert!(calls.count(address, at(60)));
    }
}
