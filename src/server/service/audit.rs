//! Audit: reading the chain of records.
//!
//! A linearizable listing is itself recorded, once; a stale one can't be, since there may be no quorum to record it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::{CheckpointFacts, NodeSigner};
use holdfast_core::domain::{
    Actor, AuditAction, AuditRecord, ClusterId, DeviceId, NodeId, ProtectorId, Text, Timestamp,
    limits,
};
use holdfast_replication::storage::view::View;
use holdfast_state::{Accepted, AuditPosition, CommandBody, Heads, StoreError, query};
use tokio::sync::watch;

use super::context::{ReadPoint, new_request_id};
use super::{Context, ServiceError};

/// How far ahead of this node's clock a checkpoint may be dated: half of what verifiers take, whose clocks differ too.
const LITTLE_AHEAD_MS: u64 = 300_000;

/// Which records to list; all that are set must match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Filter {
    /// First number; 0 for the first record.
    pub first: u64,
    /// Last number, itself included; 0 for the newest when the listing begins.
    pub last: u64,
    /// Only this actor.
    pub actor: Option<Actor>,
    /// Only this action.
    pub action: Option<AuditAction>,
    /// Only this device.
    pub device: Option<DeviceId>,
    /// Only this key id.
    pub protector: Option<ProtectorId>,
    /// Only at or after this time.
    pub since: Option<Timestamp>,
    /// Only before this time; a record of this very time is not listed.
    pub until: Option<Timestamp>,
}

impl Filter {
    /// Whether a record is wanted, its number apart.
    pub fn matches(&self, record: &AuditRecord) -> bool {
        let wanted = |set: bool, equal: bool| !set || equal;
        wanted(self.actor.is_some(), record.actor == self.actor)
            && wanted(self.action.is_some(), Some(record.action) == self.action)
            && wanted(self.device.is_some(), record.device == self.device)
            && wanted(self.protector.is_some(), record.protector == self.protector)
            && self.since.is_none_or(|bound| record.time >= bound)
            && self.until.is_none_or(|bound| record.time < bound)
    }

    /// What was asked for, in words, as the record of the listing has it.
    fn describe(&self) -> Text {
        let mut parts = Vec::new();
        let mut add = |name: &str, value: Option<String>| {
            parts.extend(value.map(|value| format!("{name} {value}")));
        };
        add("from", (self.first > 0).then(|| self.first.to_string()));
        add("to", (self.last > 0).then(|| self.last.to_string()));
        add("actor", self.actor.as_ref().map(ToString::to_string));
        add("action", self.action.map(|action| action.to_string()));
        add("device", self.device.map(|device| device.to_string()));
        add("key", self.protector.map(|protector| protector.to_string()));
        add("since", self.since.map(|time| time.to_string()));
        add("until", self.until.map(|time| time.to_string()));
        let text = if parts.is_empty() { "all".to_owned() } else { parts.join(", ") };
        // Every part is bounded: all of them together stay far below the limit.
        Text::free("detail", text).unwrap_or_default()
    }
}

/// Head of the chain, and where it was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Number and hash of the newest record.
    pub audit: AuditPosition,
    /// Where it was read.
    pub read: ReadPoint,
}

/// A head of the chain, signed by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedCheckpoint {
    /// The cluster.
    pub cluster: ClusterId,
    /// What is signed.
    pub facts: CheckpointFacts,
    /// This node.
    pub node: NodeId,
    /// Its signature.
    pub signature: Bytes,
    /// Its certificate and its issuers, DER, the node first.
    pub signer_chain: Vec<Bytes>,
}

impl SignedCheckpoint {
    /// Signs where the chain stands; `None` while it has no record.
    fn sign(
        heads: &Heads,
        now: Timestamp,
        signer: &NodeSigner,
    ) -> Result<Option<Self>, ServiceError> {
        let Some(position) = heads.position.filter(|_| heads.audit.sequence > 0) else {
            return Ok(None);
        };
        // It is not older than what it vouches for. But a clock that was far ahead has moved that time for good, and nobody believes what is
        // signed in the future.
        let soon = Timestamp::from_millis(now.as_millis().saturating_add(LITTLE_AHEAD_MS));
        let time = now.max(heads.time.min(soon));
        let facts =
            CheckpointFacts { head: heads.audit, term: position.term, index: position.index, time };
        let signature = signer.sign_checkpoint(&facts);
        Ok(Some(Self {
            cluster: signer.cluster(),
            facts,
            node: signer.node(),
            signature: signature
                .map_err(|_| ServiceError::Unexpected("a checkpoint can't be signed"))?,
            signer_chain: signer.chain().to_vec(),
        }))
    }
}

/// Signs the head of the chain as this node has applied it, without asking anybody: what is applied is committed, so that
/// every later chain must contain it. `None` while the chain has no record.
///
/// # Errors
/// If the local store fails.
pub fn local_checkpoint(
    context: &Context,
    signer: &NodeSigner,
) -> Result<Option<SignedCheckpoint>, ServiceError> {
    SignedCheckpoint::sign(&context.heads()?, context.now(), signer)
}

/// A listing that has begun. Records never change, so it stays right while the chain grows.
pub struct Listing {
    context: Arc<Context>,
    filter: Filter,
    next: u64,
    last: u64,
    /// Head of the chain when it began, and where that was read.
    pub head: Head,
}

/// Use cases of auditors.
pub struct AuditService {
    context: Arc<Context>,
    signer: watch::Receiver<Arc<NodeSigner>>,
}

impl AuditService {
    /// With the node's own key for checkpoints, the newest one.
    pub fn new(context: Arc<Context>, signer: watch::Receiver<Arc<NodeSigner>>) -> Self {
        Self { context, signer }
    }

    /// Head of the chain, and the same signed; the latter is `None` while the chain has no record.
    ///
    /// # Errors
    /// If no quorum answers, unless `stale`.
    pub async fn head(
        &self,
        permit: &Permit,
        stale: bool,
    ) -> Result<(Head, Option<SignedCheckpoint>), ServiceError> {
        let read = self.context.read_permitted(permit, stale).await?;
        let heads = self.context.heads()?;
        let checkpoint = SignedCheckpoint::sign(&heads, self.context.now(), &self.signer.borrow())?;
        Ok((Head { audit: heads.audit, read }, checkpoint))
    }

    /// Begins a listing, and records that, unless it is `stale`.
    ///
    /// # Errors
    /// If no quorum answers or records it, unless `stale`.
    pub async fn list(
        &self,
        permit: &Permit,
        filter: Filter,
        stale: bool,
    ) -> Result<Listing, ServiceError> {
        let read = self.context.read_permitted(permit, stale).await?;
        let head = Head { audit: self.context.heads()?.audit, read };
        if !stale {
            let body = CommandBody::AuditRead { detail: filter.describe() };
            let answer = self.context.propose(permit, new_request_id(), body).await?;
            let Accepted::Recorded = answer.accepted else {
                return Err(ServiceError::Unexpected("a listing's record has another answer"));
            };
        }
        let newest = head.audit.sequence;
        let last = if filter.last == 0 { newest } else { filter.last.min(newest) };
        // Their places are looked up: a long chain is not read from its beginning for its last hour.
        let (since, until) = (filter.since, filter.until);
        let between = self.context.scan(move |view| {
            let first = |time| query::first_audit_record_since(view, time, newest);
            Ok((since.map(first).transpose()?, until.map(first).transpose()?))
        });
        let (since, until) = between.await?;
        let next = filter.first.max(1).max(since.unwrap_or_default());
        let last = until.map_or(last, |end| last.min(end.saturating_sub(1)));
        Ok(Listing { context: Arc::clone(&self.context), filter, next, last, head })
    }
}

impl Listing {
    /// The next records that match, at most a page of them and possibly none; `None` at the end.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn next_page(&mut self) -> Result<Option<Vec<AuditRecord>>, ServiceError> {
        if self.next > self.last {
            return Ok(None);
        }
        let (from, to) = (self.next, self.last);
        let page = self
            .context
            .scan(move |view| query::audit_records(view, from, to, limits::PAGE_ITEMS))
            .await?;
        let Some(newest) = page.last() else {
            return Err(ServiceError::Integrity(format!("audit record {from} is missing")));
        };
        self.next = newest.sequence.saturating_add(1);
        Ok(Some(page.into_iter().filter(|record| self.filter.matches(record)).collect()))
    }

    /// What the devices of these records call themselves now; nothing of those that have not called.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn host_names(
        &self,
        records: &[AuditRecord],
    ) -> Result<BTreeMap<DeviceId, Text>, ServiceError> {
        let records = records.to_vec();
        self.context.scan(move |view| host_names(view, &records)).await
    }
}

/// What the devices of these records call themselves now; nothing of those that have not called.
pub(super) fn host_names(
    view: &View,
    records: &[AuditRecord],
) -> Result<BTreeMap<DeviceId, Text>, StoreError> {
    let devices: BTreeSet<_> = records.iter().filter_map(|record| record.device).collect();
    let mut names = BTreeMap::new();
    for id in devices {
        let name = query::device(view, id)?.map(|device| device.host_name);
        names.extend(name.filter(|name| !name.as_str().is_empty()).map(|name| (id, name)));
    }
    Ok(names)
}
