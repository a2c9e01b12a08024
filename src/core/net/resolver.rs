//! Name resolution through the system's resolver, with the last good addresses as a fallback.
//!
//! `getaddrinfo` blocks and cannot be cancelled. Each lookup therefore has a detached thread, which
//! outlives the caller's deadline and does not delay the exit of the process. A name has at most
//! one lookup at a time, and the number of names is limited, so the number of threads is limited
//! too.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::host::without_brackets;
use super::step::{ConnectError, Step};

/// Maximum number of names whose addresses are kept, and so of threads for lookups.
pub(super) const MAX_NAMES: usize = 64;
/// Maximum number of addresses that are kept for one name.
pub(super) const MAX_ADDRESSES: usize = 16;
/// How long the result of a lookup is used without asking again.
const REUSE_PERIOD: Duration = Duration::from_secs(1);
/// Time after which a lookup counts as slow, and the last good addresses are used instead.
pub(super) const SLOW_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between the lookups of [`check_names`].
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long lookups must be slow or fail before that is a fault. It is longer than the 5 s by which
/// a single lost packet delays a lookup.
const FAULT_DELAY: Duration = Duration::from_secs(10);
/// How long [`check_names`] includes a name after a connection has needed it.
const IN_USE_PERIOD: Duration = Duration::from_secs(60);

/// The resolver of the process. All connections share what it knows, as they share the name
/// servers.
pub(super) static SYSTEM: LazyLock<Resolver> = LazyLock::new(system_resolver);
/// The resolver for names that are expected to disappear, which [`check_names`] must not report.
pub(super) static UNCHECKED: LazyLock<Resolver> = LazyLock::new(system_resolver);

fn system_resolver() -> Resolver {
    Resolver::new(|name| Ok((name, 0).to_socket_addrs()?.collect::<Vec<SocketAddr>>()))
}

/// Returns the addresses of a DNS name or an IP address, with port 0, in the system's order of
/// preference. If the lookup fails or takes more than a second, returns the last good addresses.
///
/// # Errors
/// Fails only if the name has never been resolved.
pub async fn resolve(host: &str) -> Result<Vec<SocketAddr>, ConnectError> {
    SYSTEM.resolve(host).await
}

/// Starts a lookup of `host` if none of its addresses is known, and returns at once.
pub fn prefetch(host: &str) {
    if parse_ip_literal(host).is_none()
        && let Ok(name) = SYSTEM.use_name(host)
        && name.borrow().addresses.is_empty()
    {
        SYSTEM.look_up(host, &name, REUSE_PERIOD);
    }
}

/// Keeps the addresses of the `required` and `optional` hosts current, and those of the names that
/// connections have recently needed. Returns at once; call it every second.
///
/// Describes each name whose lookups fail or are slow. A name that has never been resolved counts
/// only if it is required. For any other name, the component that uses it reports the failure.
/// only if it is required, because otherwise the component that uses it reports the failure.
pub fn check_names(required: &[&str], optional: &[&str]) -> Result<(), String> {
    SYSTEM.check(required, optional)
}

/// What is known about one name.
#[derive(Debug, Default)]
struct NameState {
    /// The last good addresses.
    addresses: Vec<SocketAddr>,
    /// The start of the running lookup.
    running_since: Option<Instant>,
    /// The end of the last lookup.
    finished_at: Option<Instant>,
    /// The error of the last lookup.
    error: Option<String>,
    /// When the current series of slow or failed lookups began: the start of the first lookup after
    /// the last quick and successful one.
    waiting_since: Option<Instant>,
    /// The last time at which a connection or a check asked for the name.
    used_at: Option<Instant>,
}

impl NameState {
    fn is_in_use(&self) -> bool {
        self.used_at.is_some_and(|used_at| used_at.elapsed() < IN_USE_PERIOD)
    }

    fn finish_lookup(&mut self, result: io::Result<Vec<SocketAddr>>, now: Instant) {
        let duration = self.running_since.take().map(|since| now.duration_since(since));
        self.finished_at = Some(now);
        self.error = match result {
            Ok(addresses) if addresses.is_empty() => Some("the name has no address".to_owned()),
            Ok(addresses) => {
                self.addresses = interleave(addresses);
                if duration < Some(SLOW_LOOKUP_TIMEOUT) {
                    self.waiting_since = None;
                }
                None
            }
            Err(error) => Some(error.to_string()),
        };
    }

    /// Returns the time until which a connection waits for the lookup; `None` if it need not wait.
    fn deadline(&self) -> Option<Instant> {
        // Both deadlines count from the start of the lookups, and not from this call. Later
        // connections therefore do not wait again for name servers that are already known to be
        // silent.
        if self.addresses.is_empty() {
            self.running_since.map(|since| since + Step::NameResolution.timeout())
        } else {
            self.waiting_since.map(|since| since + SLOW_LOOKUP_TIMEOUT)
        }
    }

    /// Describes the name's fault, or returns `None` if there is none yet. If no address is known,
    /// connections cannot fall back to anything, so the fault is reported after a shorter delay.
    fn fault(&self) -> Option<String> {
        let (delay, consequence) = match self.addresses.as_slice() {
            [] => (SLOW_LOOKUP_TIMEOUT, "no address is known"),
            _ => (FAULT_DELAY, "the last good addresses are used"),
        };
        if self.waiting_since?.elapsed() < delay {
            return None;
        }

        let problem =
            self.error.as_deref().unwrap_or("the name servers respond slowly or not at all");
        Some(format!("{problem} ({consequence})"))
    }
}

type Name = Arc<watch::Sender<NameState>>;
type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A cache of names in front of a blocking lookup function.
pub(super) struct Resolver {
    lookup: Arc<Lookup>,
    names: Mutex<BTreeMap<String, Name>>,
}

impl Resolver {
    pub(super) fn new(
        lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self { lookup: Arc::new(lookup), names: Mutex::default() }
    }

    pub(super) async fn resolve(&self, host: &str) -> Result<Vec<SocketAddr>, ConnectError> {
        if let Some(address) = parse_ip_literal(host) {
            return Ok(vec![address]);
        }

        let resolution_error = |cause| ConnectError::new(Step::NameResolution, cause);
        let name = self.use_name(host).map_err(resolution_error)?;
        self.look_up(host, &name, REUSE_PERIOD);

        let deadline = name.borrow().deadline();
        let is_finished = match deadline {
            Some(deadline) => timeout_at(deadline, wait_for_lookup(&name)).await.is_ok(),
            None => true,
        };

        let state = name.borrow();
        if !state.addresses.is_empty() {
            return Ok(state.addresses.clone());
        }

        match &state.error {
            Some(error) if is_finished => Err(resolution_error(io::Error::other(error.clone()))),
            _ => Err(ConnectError::timed_out(Step::NameResolution)),
        }
    }

    /// Waits for the running lookup of `host`, if there is one, and returns the addresses that are
    /// then known.
    pub(super) async fn newest(&self, host: &str) -> Vec<SocketAddr> {
        let Some(name) = self.names.lock().get(host).cloned() else { return Vec::new() };
        wait_for_lookup(&name).await;
        name.borrow().addresses.clone()
    }

    pub(super) fn check(&self, required: &[&str], optional: &[&str]) -> Result<(), String> {
        // Usually all names have the same fault, which is then described once.
        let mut faults = BTreeMap::<String, Vec<&str>>::new();
        for host in required.iter().chain(optional).filter(|host| parse_ip_literal(host).is_none())
        {
            if let Err(error) = self.use_name(host) {
                faults.entry(error.to_string()).or_default().push(host);
            }
        }

        let names = self.names.lock().clone();
        for (host, name) in names.iter().filter(|(_, name)| name.borrow().is_in_use()) {
            self.look_up(host, name, CHECK_INTERVAL);
            let state = name.borrow();
            if let Some(fault) = state.fault()
                && (required.contains(&host.as_str()) || !state.addresses.is_empty())
            {
                faults.entry(fault).or_default().push(host);
            }
        }

        if faults.is_empty() {
            return Ok(());
        }

        let descriptions: Vec<_> =
            faults.iter().map(|(fault, hosts)| format!("{}: {fault}", hosts.join(", "))).collect();
        Err(format!("check the name servers in /etc/resolv.conf: {}", descriptions.join("; ")))
    }

    /// Returns the last good addresses of all names.
    pub(super) fn known(&self) -> BTreeMap<String, Vec<IpAddr>> {
        let mut addresses_by_host = BTreeMap::new();
        for (host, name) in self.names.lock().iter() {
            let addresses: Vec<_> = name.borrow().addresses.iter().map(SocketAddr::ip).collect();
            if !addresses.is_empty() {
                addresses_by_host.insert(host.clone(), addresses);
            }
        }

        addresses_by_host
    }

    /// Adds last good addresses from an earlier process, for the names that are not known yet.
    pub(super) fn seed(&self, saved_addresses: &BTreeMap<String, Vec<IpAddr>>) {
        let mut names = self.names.lock();
        for (host, addresses) in saved_addresses.iter().take(MAX_NAMES.saturating_sub(names.len()))
        {
            let addresses = interleave(addresses.iter().map(|ip| (*ip, 0).into()).collect());
            let state = NameState { addresses, ..NameState::default() };
            names.entry(host.clone()).or_insert_with(|| Arc::new(watch::Sender::new(state)));
        }
    }

    /// Returns the entry of a name, creating it if necessary, and marks it as used. If the cache is
    /// full, the least recently used entry without a running lookup is evicted.
    fn use_name(&self, host: &str) -> io::Result<Name> {
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES && !names.contains_key(host) {
            let oldest_idle_host = names
                .iter()
                .filter(|(_, name)| name.borrow().running_since.is_none())
                .min_by_key(|(_, name)| name.borrow().used_at)
                .map(|(host, _)| host.clone())
                .ok_or_else(|| {
                    io::Error::other(format!("{MAX_NAMES} other lookups are running"))
                })?;
            names.remove(&oldest_idle_host);
        }

        let name = Arc::clone(names.entry(host.to_owned()).or_default());
        name.send_modify(|state| {
            // If the name has not been in use recently, forget its earlier slow or failed lookups.
            // They say nothing about the name servers now.
            if !state.is_in_use() {
                state.waiting_since = state.running_since;
            }
            state.used_at = Some(Instant::now());
        });

        Ok(name)
    }

    /// Starts a lookup, unless one is running or the last one has ended less than `pause` ago.
    /// After a slow or failed lookup the pause is short, so that a recovery is noticed soon.
    fn look_up(&self, host: &str, name: &Name, pause: Duration) {
        let is_due = name.send_if_modified(|state| {
            let pause = if state.waiting_since.is_some() { REUSE_PERIOD } else { pause };
            let is_recent =
                state.finished_at.is_some_and(|finished_at| finished_at.elapsed() < pause);
            if state.running_since.is_some() || is_recent {
                return false;
            }

            state.running_since = Some(Instant::now());
            state.waiting_since = state.waiting_since.or(state.running_since);
            true
        });
        if !is_due {
            return;
        }

        let lookup = Arc::clone(&self.lookup);
        let host = host.to_owned();
        let entry = Arc::clone(name);
        // The thread enters the runtime's context, so that it reads Tokio's clock, which tests can
        // pause.
        let runtime = tokio::runtime::Handle::try_current().ok();

        let spawn_result =
            std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
                let result = lookup(&host);
                let _context = runtime.as_ref().map(tokio::runtime::Handle::enter);
                entry.send_modify(|state| state.finish_lookup(result, Instant::now()));
            });
        if let Err(error) = spawn_result {
            name.send_modify(|state| state.finish_lookup(Err(error), Instant::now()));
        }
    }
}

/// Waits until no lookup of the name is running.
async fn wait_for_lookup(name: &Name) {
    // The wait fails only if the sender is dropped. That cannot happen, because `name` is the
    // sender.
    drop(name.subscribe().wait_for(|state| state.running_since.is_none()).await);
}

/// Returns the address if `host` is an IP address, which needs no lookup.
pub(super) fn parse_ip_literal(host: &str) -> Option<SocketAddr> {
    without_brackets(host).parse::<IpAddr>().ok().map(|address| (address, 0).into())
}

/// Alternates between the address families, and otherwise keeps the order (RFC 8305, section 4).
fn interleave(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let mut others: Vec<_> =
        addresses.extract_if(.., |address| address.is_ipv6() != prefers_ipv6).collect();

    // Reversed, so that `pop` returns the addresses of the other family in their original order.
    others.reverse();

    let mut interleaved_addresses = Vec::new();
    for address in addresses {
        interleaved_addresses.push(address);
        interleaved_addresses.extend(others.pop());
    }
    interleaved_addresses.extend(others.into_iter().rev());

    interleaved_addresses.truncate(MAX_ADDRESSES);
    interleaved_addresses
}
