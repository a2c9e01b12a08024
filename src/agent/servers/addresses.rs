//! The addresses at which the agent calls the servers: those that it has learned from the response
//! to a report, and the configured ones.
//!
//! An address is only a hint. A server at any address needs a certificate from the pinned CA that
//! names the address's host.

use holdfast_client::Address;
use rand::seq::SliceRandom as _;
use rand::{Rng, RngExt as _};
use serde::{Deserialize, Serialize};

/// Maximum number of addresses that the agent learns.
const MAX_LEARNED_ADDRESSES: usize = 16;
/// One in this many clients tries the configured addresses first, even if the learned ones are
/// preferred. Otherwise a compromised server could keep a device permanently by offering only its
/// own address.
const CONFIGURED_FIRST_ONE_IN: u32 = 10;

/// The addresses that the cluster gives to devices, as of the last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LearnedAddresses {
    /// The learned addresses, as `host:port`.
    pub(crate) addresses: Vec<String>,
    /// True if the server responded at one of the learned addresses. Otherwise the device reaches
    /// the cluster by another route, such as a load balancer, and may be unable to reach them.
    is_preferred: bool,
    /// The previously learned addresses at which the cluster last responded; empty once it has
    /// responded at the current ones. They are a fallback for a mistyped public address, which
    /// would otherwise cut off every device whose configured servers no longer exist.
    last_working: Vec<String>,
    /// The configured addresses at the time of learning. If an administrator changes them, the
    /// learned addresses no longer apply.
    configured: Vec<String>,
}

impl LearnedAddresses {
    /// Returns the usable addresses among those that the server at `responder` has `offered`;
    /// `None` if there are none. `previous` has the addresses that were learned before.
    pub(crate) fn new(
        offered: &[String],
        responder: Option<&Address>,
        configured: &[String],
        previous: Option<Self>,
    ) -> Option<Self> {
        // Addresses with an invalid host are dropped. A client cannot be opened with one, so saving
        // it would cut the device off.
        let mut usable_addresses: Vec<Address> =
            parse(offered).filter(Address::has_valid_host).take(MAX_LEARNED_ADDRESSES).collect();
        usable_addresses.sort();
        usable_addresses.dedup();
        if usable_addresses.is_empty() {
            return None;
        }

        let is_preferred = responder.is_some_and(|responder| usable_addresses.contains(responder));
        let last_working = match previous {
            Some(previous) if !is_preferred => previous.into_working_addresses(responder),
            _ => Vec::new(),
        };

        Some(Self {
            is_preferred,
            last_working,
            addresses: usable_addresses.iter().map(ToString::to_string).collect(),
            configured: configured.to_vec(),
        })
    }

    /// Returns the addresses that are known to work. These are the learned addresses if a server
    /// has responded at one of them, earlier or just now as `responder`. Otherwise the fallback is
    /// kept.
    fn into_working_addresses(self, responder: Option<&Address>) -> Vec<String> {
        let has_responded = parse(&self.addresses).any(|address| Some(&address) == responder);
        if self.is_preferred || has_responded { self.addresses } else { self.last_working }
    }

    /// Returns true if the addresses were learned with these configured addresses.
    pub(crate) fn applies_to(&self, configured: &[String]) -> bool {
        self.configured == configured
    }
}

fn parse(addresses: &[String]) -> impl Iterator<Item = Address> {
    addresses.iter().filter_map(|address| address.parse().ok())
}

/// Returns the lists of addresses in the order in which a new client tries them. Each list is
/// shuffled, because a fleet would otherwise send everything to the first server.
pub(crate) fn in_call_order(
    configured: &[String],
    learned: Option<&LearnedAddresses>,
    rng: &mut impl Rng,
) -> Vec<Vec<Address>> {
    let mut lists = vec![configured];
    if let Some(learned) = learned {
        let working = if learned.is_preferred { &learned.addresses } else { &learned.last_working };
        let is_configured_first = rng.random_ratio(1, CONFIGURED_FIRST_ONE_IN);
        let working_position = if is_configured_first { 1 } else { 0 };
        lists.insert(working_position, working);
        lists.push(&learned.addresses);
    }

    let mut ordered_lists = Vec::new();
    for list in lists.into_iter().filter(|list| !list.is_empty()) {
        let mut addresses: Vec<Address> = parse(list).collect();
        addresses.shuffle(rng);
        ordered_lists.push(addresses);
    }
    ordered_lists
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(hosts: &str) -> Vec<String> {
        hosts.split(' ').map(|host| format!("{host}:1")).collect()
    }

    /// Returns 300 call orders, each as the concatenation of its distinct hosts.
    fn orders(configured: &str, offered: &str, responder: &str) -> Vec<String> {
        let configured = list(configured);
        let responder = format!("{responder}:1").parse().unwrap();
        let learned = LearnedAddresses::new(&list(offered), Some(&responder), &configured, None);

        let order = |_| {
            let order = in_call_order(&configured, learned.as_ref(), &mut rand::rng());
            let mut seen = std::collections::BTreeSet::new();
            let hosts = order.iter().flatten().map(Address::host);
            hosts.filter(|host| seen.insert(*host)).collect::<String>()
        };

        (0..300).map(order).collect()
    }

    #[test]
    fn members_usually_come_first_and_the_configured_addresses_remain() {
        let orders = orders("a b c", "b c d", "b");

        assert!(orders.iter().all(|order| order.len() == 4 && order.contains('a')));
        let members_first = orders.iter().filter(|order| order.ends_with('a')).count();
        assert!((200..300).contains(&members_first), "{members_first}");
        assert!(orders.iter().filter(|order| order.starts_with('d')).count() > 40);
    }

    #[test]
    fn device_behind_a_load_balancer_tries_other_addresses_only_after_it() {
        assert!(orders("p", "a b c", "p").iter().all(|order| order.starts_with('p')));
        assert!(orders("p", "p", "p").iter().all(|order| order == "p"));
    }

    #[test]
    fn addresses_that_worked_are_kept_until_the_new_ones_respond() {
        let configured = list("a");
        let mut learned = None;
        for (offered, responder, known) in
            [("b c", "b", "abc"), ("x", "b", "abcx"), ("y", "c", "abcy"), ("y", "y", "ay")]
        {
            let responder = format!("{responder}:1").parse().unwrap();
            learned = LearnedAddresses::new(&list(offered), Some(&responder), &configured, learned);

            let order = in_call_order(&configured, learned.as_ref(), &mut rand::rng());
            let hosts: std::collections::BTreeSet<_> =
                order.iter().flatten().map(Address::host).collect();
            assert_eq!(hosts.into_iter().collect::<String>(), known);
        }
    }

    #[test]
    fn invalid_addresses_are_dropped_and_the_number_is_limited() {
        let learn = |offered: &[String]| LearnedAddresses::new(offered, None, &[], None);
        let long = "a".repeat(300);
        assert_eq!(learn(&list(&format!("a..b - a/b [:::] {long}"))), None);
        assert_eq!(learn(&list("a..b [::1] a a")).unwrap().addresses, list("[::1] a"));

        let many: Vec<String> = (1..1000).map(|port| format!("a:{port}")).collect();
        assert_eq!(learn(&many).unwrap().addresses.len(), 16);
    }
}
