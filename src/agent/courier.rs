//! Brings what waits in the spool to the servers, and does what their answers mean.
//!
//! An entry is sent with the same bytes until a receipt for exactly these bytes is durable, or until a server says that it
//! will never take them. What is no verdict on the bytes (no server, no certificate, a receipt that doesn't verify) leaves
//! the entry where it is.

#[cfg(test)]
mod tests;

use std::future::Future;
use std::time::Duration;

use holdfast_client::{
    Client, ClientError, ErrorKind, NewEscrow, Receipt, SealedEscrow, with_causes,
};
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{FieldError, KeyVersion, ProtectorId, RecoveryKey, VolumeId};
use holdfast_proto::v1;

use super::spool::{Spool, SpoolError, SpooledEscrow};
use super::volume::KeyName;

/// Reasons that are a verdict on the bytes: no repetition of them can end otherwise.
const FOR_GOOD: [&str; 4] =
    ["STALE_VERSION", "UNKNOWN_EPOCH", "FOREIGN_VOLUME", "REQUEST_ID_REUSED"];

/// Reasons for which a cluster takes nothing at all.
const OF_CLUSTER: [&str; 2] = ["CLUSTER_NOT_INITIALISED", "NOT_BOOTSTRAPPED"];

/// The servers, as the courier needs them.
pub trait Servers {
    /// Seals a recovery key, and BitLocker's key package if there is one, to the cluster's escrow key, whose chain to the pinned CA is
    /// checked. Nothing but that key is asked for.
    fn seal(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> impl Future<Output = Result<SealedEscrow, ClientError>> + Send;

    /// Sends a sealed key and checks the receipt.
    fn escrow(
        &self,
        sealed: &SealedEscrow,
    ) -> impl Future<Output = Result<Receipt, ClientError>> + Send;

    /// Sends a compliance report.
    fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> impl Future<Output = Result<v1::ReportComplianceResponse, ClientError>> + Send;
}

impl Servers for Client {
    async fn seal(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> Result<SealedEscrow, ClientError> {
        Self::seal(self, escrow, key, package.map(Secret::expose_secret)).await
    }

    async fn escrow(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        self.send(sealed).await
    }

    async fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        self.report_compliance(request.clone()).await
    }
}

/// Something that became of an entry.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A majority of the servers has the key, and its receipt is on this disk.
    Escrowed {
        /// The entry.
        number: u64,
        /// Its receipt.
        receipt: Box<Receipt>,
    },
    /// The servers will never take these bytes. The volume needs a new key.
    Refused {
        /// The entry.
        number: u64,
        /// Its volume.
        volume: VolumeId,
        /// The server's reason in UPPER_SNAKE.
        reason: String,
        /// The version of the volume's key that the servers have, where that was the reason.
        current: Option<KeyVersion>,
    },
    /// The report was taken.
    Reported {
        /// Volumes whose key is to be replaced by a new one.
        rotation_due: Vec<VolumeId>,
        /// The newest key that the servers have of each volume; `None` if they have none.
        newest: Vec<(VolumeId, Option<KeyName>)>,
        /// Recovery passwords that somebody else has made, and that were disclosed: to be removed.
        exposed: Vec<ProtectorId>,
    },
    /// The servers will never take the report; why, for a person.
    ReportRefused(String),
}

/// Why something still waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// What it means.
    pub kind: ErrorKind,
    /// For a person.
    pub what: String,
    /// When a server says that another attempt may help.
    pub retry_after: Option<Duration>,
    /// Whether it holds up single keys or a report alone, which `what` names: everything else was delivered.
    pub partial: bool,
}

impl Obstacle {
    fn of_all(error: &ClientError) -> Self {
        let (kind, what) = (error.kind(), with_causes(error));
        Self { kind, what, retry_after: error.retry_after(), partial: false }
    }

    fn of_one(name: &str, error: &ClientError) -> Self {
        let what = format!("{name}: {}", with_causes(error));
        Self { what, partial: true, ..Self::of_all(error) }
    }

    /// Adds what is in the way of another one.
    fn join(&mut self, other: Self) {
        self.what = format!("{}; {}", self.what, other.what);
        self.retry_after = self.retry_after.max(other.retry_after);
    }
}

/// What one round has done.
#[derive(Debug, Default)]
pub struct Round {
    /// What became of entries, in order.
    pub events: Vec<Event>,
    /// What was in the way; `None` if nothing waits any more.
    pub obstacle: Option<Obstacle>,
}

impl Round {
    /// What is in the way of everything says more than what is in the way of a part.
    fn hold_up(&mut self, found: Obstacle) {
        match &mut self.obstacle {
            Some(known) if known.partial && found.partial => known.join(found),
            known => *known = Some(found),
        }
    }
}

/// Delivers what waits, until nothing does or no server takes anything. The keys of one volume are delivered in order; what is
/// wrong with one of them holds up those behind it, and neither other volumes nor the report.
///
/// # Errors
/// If the spool can't keep what it was told. What happened before that stands in no round, but in the spool.
pub async fn deliver(
    spool: &mut Spool,
    servers: &(impl Servers + Sync),
) -> Result<Round, SpoolError> {
    let mut round = Round::default();
    let mut passed_over = Vec::new();
    while let Some(entry) = next(spool, &passed_over) {
        match servers.escrow(&entry.sealed).await {
            Ok(receipt) => {
                spool.delivered(entry.number, &receipt)?;
                let number = entry.number;
                round.events.push(Event::Escrowed { number, receipt: Box::new(receipt) });
            }
            Err(error) if is_final(&error) => {
                spool.set_aside(entry.number)?;
                round.events.push(refused(&entry, &error));
            }
            Err(error) if is_of_one(&error) => {
                let (version, volume) = (entry.sealed.version(), entry.sealed.volume());
                let key = format!("version {version} of the key of volume {volume}");
                round.hold_up(Obstacle::of_one(&key, &error));
                passed_over.push(volume);
            }
            Err(error) => {
                round.hold_up(Obstacle::of_all(&error));
                return Ok(round);
            }
        }
    }
    report(spool, servers, &mut round).await;
    Ok(round)
}

fn next(spool: &Spool, passed_over: &[VolumeId]) -> Option<SpooledEscrow> {
    spool.next_escrows().find(|entry| !passed_over.contains(&entry.sealed.volume())).cloned()
}

async fn report(spool: &mut Spool, servers: &(impl Servers + Sync), round: &mut Round) {
    let Some(waiting) = spool.report().cloned() else { return };
    match servers.report(&waiting.request).await {
        Ok(answer) => {
            spool.report_delivered(waiting.number);
            let due = answer.rotation_due_volume_ids.iter().filter_map(|id| match id.parse() {
                Ok(volume) => Some(volume),
                Err(error) => {
                    tracing::warn!(%error, "a server ordered a key rotation for an invalid volume id");
                    None
                }
            });
            let rotation_due = due.collect();
            let newest = answer.newest_keys.iter().filter_map(|newest| match newest_key(newest) {
                Ok(newest) => Some(newest),
                Err(error) => {
                    tracing::warn!(%error, "a server named an invalid key id");
                    None
                }
            });
            let newest = newest.collect();
            let exposed = answer.exposed_key_ids.iter().filter_map(|id| match id.parse() {
                Ok(key) => Some(key),
                Err(error) => {
                    tracing::warn!(%error, "a server named an invalid id of a disclosed recovery password");
                    None
                }
            });
            let exposed = exposed.collect();
            round.events.push(Event::Reported { rotation_due, newest, exposed });
        }
        // The next one says everything anew.
        Err(error) if error.kind() == ErrorKind::Invalid => {
            spool.report_delivered(waiting.number);
            round.events.push(Event::ReportRefused(with_causes(&error)));
        }
        Err(error) if is_of_one(&error) => {
            round.hold_up(Obstacle::of_one("the compliance report", &error));
        }
        Err(error) => round.hold_up(Obstacle::of_all(&error)),
    }
}

fn newest_key(newest: &v1::NewestKey) -> Result<(VolumeId, Option<KeyName>), FieldError> {
    let volume = newest.volume_id.parse()?;
    if newest.version == 0 {
        return Ok((volume, None));
    }
    let name =
        KeyName { id: newest.protector_id.parse()?, version: KeyVersion::new(newest.version) };
    Ok((volume, Some(name)))
}

fn is_final(error: &ClientError) -> bool {
    // A field that is not well-formed stays so; only a server's word counts, not one of this client.
    let of_server = matches!(error, ClientError::Refused(_));
    of_server && (error.kind() == ErrorKind::Invalid || FOR_GOOD.contains(&error.reason()))
}

/// Whether it is a matter of the one key or report that was sent, so that others may well be taken; and not of the servers, the network
/// or this device.
fn is_of_one(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(refusal) => match refusal.kind {
            ErrorKind::Unavailable | ErrorKind::Denied => false,
            ErrorKind::Conflict => !OF_CLUSTER.contains(&refusal.reason.as_str()),
            ErrorKind::NotFound
            | ErrorKind::Invalid
            | ErrorKind::Exhausted
            | ErrorKind::Integrity
            | ErrorKind::Internal => true,
        },
        ClientError::Unreachable { .. }
        | ClientError::IdentityRefused { .. }
        | ClientError::ServerNotTrusted { .. }
        | ClientError::NotYet(_)
        | ClientError::File { .. } => false,
        ClientError::Field(_)
        | ClientError::Format(_)
        | ClientError::Seal(_)
        | ClientError::EscrowKey(_)
        | ClientError::Receipt(_)
        | ClientError::AuditChain(_)
        | ClientError::Answer(_) => true,
    }
}

fn refused(entry: &SpooledEscrow, error: &ClientError) -> Event {
    let volume = entry.sealed.volume();
    tracing::warn!(%volume, version = %entry.sealed.version(), %error, "the servers refused a sealed key permanently");
    let current = match error {
        ClientError::Refused(refusal) => refusal.current_version,
        _ => None,
    };
    Event::Refused { number: entry.number, volume, reason: error.reason().to_owned(), current }
}
