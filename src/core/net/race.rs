//! Races the addresses of a host against each other ("Happy Eyeballs", RFC 8305).

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::resolver::{Resolver, SYSTEM, UNCHECKED, parse_ip_literal};
use super::step::{ConnectError, Progress, Step};

/// Delay before the next address is tried while the earlier ones are silent (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Delay before the next address is tried while one has accepted the TCP connection but has not
/// finished the handshake, as happens with a frozen process or a path that drops large packets.
const HANDSHAKE_DELAY: Duration = Duration::from_secs(1);
/// Interval between further attempts at an address while the race is undecided.
const REDIAL_INTERVAL: Duration = Duration::from_millis(500);

/// Opens a TCP connection to a DNS name or an IP address, with or without brackets.
///
/// # Errors
/// Fails if the name cannot be resolved, or if all of its addresses fail.
pub async fn connect(host: &str, port: u16) -> Result<TcpStream, ConnectError> {
    connect_with(host, port, &Progress::default(), |tcp| std::future::ready(Ok(tcp))).await
}

/// Like [`connect`], but an address wins only when `handshake` has succeeded on its connection.
///
/// # Errors
/// Also fails at once if a handshake fails with [`io::ErrorKind::InvalidData`], as for an untrusted
/// certificate, so that a silent second address does not hide the reason.
pub async fn connect_with<T, F>(
    host: &str,
    port: u16,
    progress: &Progress,
    handshake: impl Fn(TcpStream) -> F,
) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    connect_rotated(host, port, 0, progress, handshake).await
}

/// Like [`connect_with`], but rotates the list of the host's addresses by `rotation` places. A
/// caller can thereby move on from a server that accepts connections but cannot serve its requests.
pub async fn connect_rotated<T, F>(
    host: &str,
    port: u16,
    rotation: usize,
    progress: &Progress,
    handshake: impl Fn(TcpStream) -> F,
) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    race(&SYSTEM, host, port, rotation, progress, dial, handshake).await
}

/// Like [`connect_with`], but notices within half a second that a silent host is back, whereas the
/// kernel would wait for up to four seconds before it sends the next SYN. It is meant only for the
/// few connections between servers, because the repeated attempts of a whole fleet would overload a
/// server.
pub async fn reconnect<T, F>(
    host: &str,
    port: u16,
    progress: &Progress,
    handshake: impl Fn(TcpStream) -> F,
) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    race(&SYSTEM, host, port, 0, progress, dial_repeatedly, handshake).await
}

/// Like [`reconnect`], for a host that may no longer exist. If its name does not resolve, that is
/// not reported as a fault of the name servers.
pub async fn probe<T, F>(
    host: &str,
    port: u16,
    progress: &Progress,
    handshake: impl Fn(TcpStream) -> F,
) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    race(&UNCHECKED, host, port, 0, progress, dial_repeatedly, handshake).await
}

async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects with one long attempt, which a slow link needs, and in parallel with a series of short
/// attempts, which notice quickly that the host is back. The first result wins.
async fn dial_repeatedly(address: SocketAddr) -> io::Result<TcpStream> {
    let short_attempts = async {
        sleep(REDIAL_INTERVAL).await;
        loop {
            if let Ok(result) = timeout(REDIAL_INTERVAL, dial(address)).await {
                return result;
            }
        }
    };

    tokio::select! {
        biased;
        result = dial(address) => result,
        result = short_attempts => result,
    }
}

/// Connects to the addresses of `host` with staggered starts, and returns the first connection whose
/// handshake succeeds.
pub(super) async fn race<S, T, D, F>(
    resolver: &Resolver,
    host: &str,
    port: u16,
    rotation: usize,
    progress: &Progress,
    dial: impl Fn(SocketAddr) -> D,
    handshake: impl Fn(S) -> F,
) -> Result<T, ConnectError>
where
    D: Future<Output = io::Result<S>>,
    F: Future<Output = Result<T, ConnectError>>,
{
    let known_addresses = resolver.resolve(host).await?;
    let mut untried = VecDeque::from(known_addresses.clone());
    untried.rotate_left(rotation.checked_rem(known_addresses.len()).unwrap_or(0));
    // If the lookup was slow, `resolve` returned the last good addresses. Keep waiting for that
    // lookup, because it may find that the host has moved; any new addresses are then tried first.
    let mut newest = pin!(resolver.newest(host).fuse());

    let mut dials = FuturesUnordered::new();
    let mut handshakes = FuturesUnordered::new();
    let mut failures = Vec::new();
    let started_at = Instant::now();
    let mut next_dial_at = started_at;

    // An address that refuses the connection is tried again while another address is still silent.
    // Otherwise a restart of the server would go unnoticed until a filtered address timed out.
    let mut refused = Vec::new();
    let mut redial_at = started_at;
    let last_redial = started_at + Step::Tcp.timeout() - REDIAL_INTERVAL;

    loop {
        if next_dial_at <= Instant::now()
            && let Some(mut address) = untried.pop_front()
        {
            address.set_port(port);
            let attempt = progress.run(Step::Tcp, dial(address));
            dials.push(attempt.map(move |result| (address, result)));
            next_dial_at = Instant::now() + ATTEMPT_DELAY;
        }

        if untried.is_empty() && dials.is_empty() && handshakes.is_empty() {
            return Err(summarise(host, failures));
        }

        let (address, error): (SocketAddr, ConnectError) = tokio::select! {
            biased;
            addresses = &mut newest => {
                let new_addresses =
                    addresses.into_iter().filter(|address| !known_addresses.contains(address));
                untried = new_addresses.chain(untried).collect();
                continue;
            }
            Some((address, result)) = handshakes.next() => match result {
                Ok(connection) => return Ok(connection),
                Err(error) if ConnectError::kind(&error) == io::ErrorKind::InvalidData => {
                    return Err(error);
                }
                Err(error) => (address, error),
            },
            Some((address, result)) = dials.next() => match result {
                Ok(stream) => {
                    handshakes.push(with_address(address, handshake(stream)));
                    next_dial_at = Instant::now() + HANDSHAKE_DELAY;
                    continue;
                }
                Err(error) => (address, error),
            },
            () = sleep_until(redial_at), if !refused.is_empty() => {
                untried.extend(refused.drain(..));
                continue;
            }
            () = sleep_until(next_dial_at), if !untried.is_empty() => continue,
        };

        // This address has failed, so the next one is tried at once.
        let now = Instant::now();
        next_dial_at = now;
        if error.kind() == io::ErrorKind::ConnectionRefused && now < last_redial {
            refused.push(address);
            redial_at = now + REDIAL_INTERVAL;
        }
        failures.push((address, error));
    }
}

async fn with_address<T>(address: SocketAddr, work: impl Future<Output = T>) -> (SocketAddr, T) {
    (address, work.await)
}

/// Returns the error of the address that got furthest. A refusal counts as further than silence or
/// a missing route, because the host itself has responded.
fn summarise(host: &str, failures: Vec<(SocketAddr, ConnectError)>) -> ConnectError {
    let furthest = failures
        .into_iter()
        .max_by_key(|(_, error)| (error.step(), error.kind() == io::ErrorKind::ConnectionRefused));
    match furthest {
        Some((_, error)) if parse_ip_literal(host).is_some() => error,
        Some((address, error)) => error.context(address.ip()),
        None => ConnectError::new(Step::NameResolution, io::ErrorKind::NotFound.into()),
    }
}
