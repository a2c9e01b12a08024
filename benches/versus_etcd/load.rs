//! Closed-loop load against etcd, measured in the same way as by `holdfast bench`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::etcd::{Etcd, unary};
use crate::wire::{self, PutResponse, RangeRequest, RangeResponse, TxnResponse};

const MAX_LATENCY_MICROS: u64 = 120_000_000;
/// The size of an escrow's encrypted key and its envelope.
const VALUE_BYTES: usize = 600;
const RECORD_BYTES: usize = 200;
/// Number of distinct keys that the gets request.
const KEYS: u64 = 256;
/// The rate of check-ins, which is about that of a million devices.
pub(crate) const CHECK_INS_PER_SECOND: u64 = 200;
/// Timeout for a write while a server is down.
const FAILOVER_CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The operation that all clients perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A put of 600 bytes under a new key.
    Put,
    /// The same put over a new connection, at a fixed rate.
    CheckIn,
    /// A transaction equivalent to an escrow.
    Txn,
    /// A linearizable get of one key.
    Get,
}

/// The servers that receive the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// All servers, round-robin by connection.
    All,
    Leader,
    Follower,
}

/// The intensity and duration of a load.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// Number of requests in flight.
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    pub(crate) through: Target,
    pub(crate) time: Duration,
}

/// The results of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Measurement {
    /// Operations per second.
    pub(crate) rate: f64,
    /// Median latency in milliseconds.
    pub(crate) p50: f64,
    /// 99th percentile latency in milliseconds.
    pub(crate) p99: f64,
    /// CPU time of all servers per operation in microseconds, if known.
    pub(crate) cpu: Option<f64>,
    /// Number of failed operations.
    pub(crate) errors: u64,
}

async fn step(
    kind: Operation,
    channel: &Channel,
    number: u64,
    value: &Bytes,
    record: &Bytes,
) -> Result<()> {
    match kind {
        Operation::Put | Operation::CheckIn => {
            let key = Bytes::from(format!("/key/{number:032x}"));
            let request = wire::put(key, value.clone());
            let _: PutResponse = unary(channel, "/etcdserverpb.KV/Put", request).await?;
        }
        Operation::Txn => {
            let request = wire::escrow(number, value.clone(), record.clone());
            let answer: TxnResponse = unary(channel, "/etcdserverpb.KV/Txn", request).await?;
            if !answer.succeeded {
                bail!("a new key was there already");
            }
        }
        Operation::Get => {
            let key = Bytes::from(format!("/key/{:032x}", number % KEYS));
            let request = RangeRequest { key };
            let answer: RangeResponse = unary(channel, "/etcdserverpb.KV/Range", request).await?;
            if answer.count != 1 {
                bail!("a key is missing");
            }
        }
    }
    Ok(())
}

fn random(length: usize) -> Bytes {
    (0..length).map(|_| rand::random::<u8>()).collect()
}

/// Runs a load and returns its results. All loads except check-ins are closed-loop.
pub(crate) async fn run(etcd: &Etcd, kind: Operation, load: Load) -> Result<Measurement> {
    let Load { clients, connections, through, time } = load;
    if kind == Operation::CheckIn {
        return check_ins(etcd, time).await;
    }
    let channels = etcd.connect(connections, through).await?;
    let (value, record) = (random(VALUE_BYTES), random(RECORD_BYTES));
    let first = channels.first().ok_or_else(|| anyhow::anyhow!("no connection"))?;
    for number in 0..KEYS {
        step(Operation::Put, first, number, &value, &record).await?;
    }
    for channel in &channels {
        step(Operation::Get, channel, 0, &value, &record).await?;
    }
    let next = Arc::new(AtomicU64::new(KEYS));
    let begun = Instant::now();
    let tasks: Vec<_> = channels
        .iter()
        .cycle()
        .take(clients)
        .map(|channel| {
            let (channel, next) = (channel.clone(), Arc::clone(&next));
            let (value, record) = (value.clone(), record.clone());
            tokio::spawn(async move {
                let mut latency = Histogram::<u64>::new_with_bounds(1, MAX_LATENCY_MICROS, 3)?;
                let mut errors = 0_u64;
                while begun.elapsed() < time {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let from = Instant::now();
                    match step(kind, &channel, number, &value, &record).await {
                        Ok(()) => latency.saturating_record(micros(from.elapsed())),
                        Err(_) => errors += 1,
                    }
                }
                anyhow::Ok((latency, errors))
            })
        })
        .collect();
    let mut all = Histogram::<u64>::new_with_bounds(1, MAX_LATENCY_MICROS, 3)?;
    let mut errors = 0;
    for task in tasks {
        let (latency, failed) = task.await??;
        all += latency;
        errors += failed;
    }
    Ok(measurement(&all, begun, errors))
}

/// Sends [`CHECK_INS_PER_SECOND`] puts a second, each over a new connection. The client resumes TLS
/// sessions where etcd accepts its tickets.
async fn check_ins(etcd: &Etcd, time: Duration) -> Result<Measurement> {
    let value = random(VALUE_BYTES);
    let count = CHECK_INS_PER_SECOND * time.as_secs();
    let mut schedule = tokio::time::interval(time / u32::try_from(count)?);
    let (begun, cpu_before) = (Instant::now(), etcd.cpu_seconds()?);
    let mut tasks = Vec::new();
    for number in 0..count {
        schedule.tick().await;
        let (channel, value) = (etcd.new_channel(tasks.len()).await?, value.clone());
        tasks.push(tokio::spawn(async move {
            let from = Instant::now();
            step(Operation::Put, &channel, number, &value, &value).await.map(|()| from.elapsed())
        }));
    }
    let mut latency = Histogram::<u64>::new_with_bounds(1, MAX_LATENCY_MICROS, 3)?;
    for task in tasks {
        if let Ok(took) = task.await? {
            latency.saturating_record(micros(took));
        }
    }
    let cpu = (etcd.cpu_seconds()? - cpu_before) * 1e6 / count as f64;
    Ok(Measurement { cpu: Some(cpu), ..measurement(&latency, begun, count - latency.len()) })
}

fn measurement(latency: &Histogram<u64>, begun: Instant, errors: u64) -> Measurement {
    let milliseconds =
        |quantile| Duration::from_micros(latency.value_at_quantile(quantile)).as_secs_f64() * 1e3;
    let rate = latency.len() as f64 / begun.elapsed().as_secs_f64();
    Measurement { rate, p50: milliseconds(0.5), p99: milliseconds(0.99), cpu: None, errors }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(MAX_LATENCY_MICROS)
}

/// Writes through all members while the leader is killed. Returns the longest time without an
/// acknowledged put.
pub(crate) async fn failover_gap(etcd: &mut Etcd, clients: usize) -> Result<Duration> {
    let channels = etcd.connect(3, Target::All).await?;
    let value = random(VALUE_BYTES);
    let (stop, acknowledged) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(Vec::new())));
    let unique: u64 = rand::random();
    let tasks: Vec<_> = (0..clients)
        .map(|client| {
            let (channels, value) = (channels.clone(), value.clone());
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            tokio::spawn(async move {
                let mut number = unique.wrapping_add((client as u64) << 32);
                let mut server = client;
                while stop.load(Ordering::Relaxed) == 0 {
                    let Some(channel) = channels.get(server % channels.len().max(1)) else {
                        return;
                    };
                    number = number.wrapping_add(1);
                    let call = step(Operation::Put, channel, number, &value, &value);
                    match tokio::time::timeout(FAILOVER_CALL_TIMEOUT, call).await {
                        Ok(Ok(())) => acknowledged.lock().push(Instant::now()),
                        // Fail over to the next server, as any client would.
                        Ok(Err(_)) | Err(_) => {
                            server += 1;
                            tokio::time::sleep(Duration::from_millis(10)).await;
                        }
                    }
                }
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_secs(2)).await;
    etcd.kill_leader().await?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    stop.store(1, Ordering::Relaxed);
    for task in tasks {
        task.await?;
    }
    let mut times = std::mem::take(&mut *acknowledged.lock());
    times.sort_unstable();
    let gaps = times.windows(2).filter_map(|pair| match pair {
        [earlier, later] => Some(later.saturating_duration_since(*earlier)),
        _ => None,
    });
    Ok(gaps.max().unwrap_or_default())
}
