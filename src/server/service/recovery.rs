//! Recovery: the help desk finds a key and discloses it.
//!
//! A key is opened only after the record of its disclosure is committed and applied here; this node looks for itself, whatever
//! the leader says. The plaintext leaves in the answer and is kept nowhere.

use std::sync::Arc;

use holdfast_auth::Permit;
use holdfast_core::crypto::{CryptoError, Part, Secret};
use holdfast_core::domain::{
    AuditAction, AuditOutcome, DeviceId, KeyIdPrefix, KeyVersion, ProtectorId, ProtectorKind,
    Reason, RecoveryKey, RequestId, VolumeId,
};
use holdfast_core::planted::{self, Plant};
use holdfast_state::{
    Accepted, AuditPosition, CommandBody, Disclose, DiscloseOwn, DisclosureFailed, KeyRef,
    KeySummary, Position, query,
};

use super::context::new_request_id;
use super::rotation::binding_of;
use super::{Context, Opener, Sealing, ServiceError};

/// A disclosed key. Never printed.
pub struct Disclosure {
    /// The recovery key as it has to be typed. If it is not UTF-8, which only a faulty agent seals, `hex:` and its bytes
    /// in hexadecimal.
    pub recovery_key: Secret,
    /// The key package, if it was asked for and escrowed.
    pub package: Option<Secret>,
    /// The key version after the disclosure.
    pub key: KeySummary,
    /// Audit record of the disclosure.
    pub audit: AuditPosition,
    /// Entry that permitted it.
    pub position: Position,
    /// Whether what was opened is no well-formed key of its kind.
    pub malformed: bool,
    /// Whether this answers a retry.
    pub repeated: bool,
}

/// Use cases of the help desk.
pub struct RecoveryService {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
}

impl RecoveryService {
    /// Over the shared context and the keyring of this node.
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>) -> Self {
        Self { context, sealing }
    }

    /// Discloses one key: records it, waits for the record to be applied here, and only then opens the key.
    ///
    /// # Errors
    /// [`ServiceError::ChainConflict`] or [`ServiceError::Sealed`] before anything is recorded, if this node may not or can't
    /// open keys. Otherwise if it was refused,
    /// nobody knows whether it was recorded, or what is stored does not open.
    pub async fn disclose(
        &self,
        permit: &Permit,
        request_id: RequestId,
        disclose: Disclose,
    ) -> Result<Disclosure, ServiceError> {
        let with_package = disclose.with_package;
        let wanted = (disclose.protector, disclose.version);
        let by_approval = disclose.approval.is_some();
        let body = CommandBody::Disclose(disclose);
        let disclosed = self.open_for(permit, (request_id, body), wanted, with_package).await?;
        self.context.counters().disclosed(by_approval);
        Ok(disclosed)
    }

    /// Discloses a key of the caller's own device, likewise.
    ///
    /// # Errors
    /// As [`RecoveryService::disclose`]; a key of anybody else is not known.
    pub async fn disclose_own(
        &self,
        permit: &Permit,
        request_id: RequestId,
        (protector, reason): (ProtectorId, Reason),
    ) -> Result<Disclosure, ServiceError> {
        let accounts = permit.caller().accounts().to_vec();
        let without = self.context.without_self_service().to_vec();
        let body = CommandBody::DiscloseOwn(DiscloseOwn { protector, reason, accounts, without });
        let wanted = (protector, KeyVersion::NONE);
        let disclosed = self.open_for(permit, (request_id, body), wanted, false).await?;
        self.context.counters().disclosed(false);
        Ok(disclosed)
    }

    /// Returns the keys that the caller may obtain through self-service. The read is linearizable.
    ///
    /// # Errors
    /// If no majority answers, or the local store fails.
    pub async fn own_keys(&self, permit: &Permit) -> Result<Vec<KeySummary>, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        let accounts = permit.caller().accounts().to_vec();
        let without = self.context.without_self_service().to_vec();
        self.context.scan(move |view| query::own_keys(view, &accounts, &without)).await
    }

    /// Returns at most `limit` key versions of a device that the caller's grants cover, in the order
    /// of [`query::key_history`].
    ///
    /// # Errors
    /// If the caller's grants do not cover the device, or no majority answers.
    pub async fn key_history(
        &self,
        permit: &Permit,
        (device, volume): (DeviceId, Option<VolumeId>),
        after: Option<KeyRef>,
        limit: usize,
    ) -> Result<Vec<KeySummary>, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.check_reach(permit, device)?;
        let scope = self.context.reach(permit)?;
        let read = move |view: &_| query::key_history(view, device, volume, after, limit, &scope);
        self.context.scan(read).await
    }

    /// Has the command recorded, and opens the key that it permits.
    async fn open_for(
        &self,
        permit: &Permit,
        (request_id, body): (RequestId, CommandBody),
        wanted: (ProtectorId, KeyVersion),
        with_package: bool,
    ) -> Result<Disclosure, ServiceError> {
        // Before anything else: the seal is the cluster's, so that no other node would do.
        let heads = self.context.heads()?;
        if heads.sealed {
            return Err(self.refused_by_seal(permit, request_id, body).await);
        }
        // Its record would stand in a chain that nobody can believe. Another node's may be sound.
        self.context.check_chain()?;
        let opener = self.sealing.opener()?;
        self.check_epoch(opener.as_ref(), wanted)?;
        let answer = self.context.propose(permit, request_id, body).await;
        let answer = answer.inspect_err(|error| {
            if let ServiceError::Rejected(why) = error {
                self.context.counters().disclosure_refused(why);
            }
        })?;
        let Accepted::Disclosed { key, repeated } = answer.accepted else {
            return Err(ServiceError::Unexpected("a disclosure has another answer"));
        };
        if !planted::is(Plant::DiscloseBeforeAudit) {
            self.context.wait_applied(answer.position).await?;
            let outcome = if repeated { AuditOutcome::Repeated } else { AuditOutcome::Ok };
            // Of this very request, and of the key that is opened now.
            self.context.check_recorded(heads.audit.sequence, answer.audit, |record| {
                record.action == AuditAction::Disclose
                    && record.outcome == outcome
                    && record.actor.as_ref() == Some(permit.actor())
                    && record.request_id == Some(request_id)
                    && record.protector == Some(key.protector)
                    && record.version == key.version
            })?;
        }
        let (opened, package) = match self.open(opener.as_ref(), &key, with_package) {
            Ok(opened) => opened,
            Err(error) => {
                let for_good = matches!(error, ServiceError::Integrity(_));
                if for_good {
                    self.record_failure(permit, request_id, &key, answer.audit.sequence).await;
                }
                return Err(error);
            }
        };
        let (recovery_key, malformed) = check_format(key.protector_kind, opened);
        Ok(Disclosure {
            recovery_key,
            package,
            key,
            audit: answer.audit,
            position: answer.position,
            malformed,
            repeated,
        })
    }

    /// Beginnings of key ids for which one may have been misheard that nobody has, among those that the search was permitted for.
    ///
    /// # Errors
    /// If the search is permitted no more, or the local store fails.
    pub async fn sound_alike(
        &self,
        permit: &Permit,
        prefix: KeyIdPrefix,
    ) -> Result<Vec<KeyIdPrefix>, ServiceError> {
        let reach = self.context.reach(permit)?;
        self.context.scan(move |view| query::sound_alike(view, prefix, &reach)).await
    }

    /// Refuses to record the disclosure of a key that this node lacks the epoch of; another one may have it. What is unknown here is for the
    /// state machine to judge.
    fn check_epoch(
        &self,
        opener: &dyn Opener,
        (protector, version): (ProtectorId, KeyVersion),
    ) -> Result<(), ServiceError> {
        let view = self.context.consensus().view();
        match query::sealed_key(view, KeyRef { protector, version })? {
            Some(key) if !opener.has_epoch(key.sealed.epoch) => {
                Err(opening_failed(CryptoError::UnknownEpoch(key.sealed.epoch)))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Has the state machine refuse a disclosure, so that it is on record who tried while the cluster was sealed.
    async fn refused_by_seal(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> ServiceError {
        match self.context.propose(permit, request_id, body).await {
            Err(error) => {
                if let ServiceError::Rejected(why) = &error {
                    self.context.counters().disclosure_refused(why);
                }
                error
            }
            // Recorded, and not opened: this node has no keys yet. The client's next try gets the answer, as any repeat does.
            Ok(_) => ServiceError::Sealed("the seal has ended just now".to_owned()),
        }
    }

    /// Has the audit chain say that nobody got a key whose disclosure is on record. Where that can't be done now, it is counted among
    /// the refusals, which are recorded as soon as a majority answers.
    async fn record_failure(
        &self,
        permit: &Permit,
        request: RequestId,
        key: &KeySummary,
        record: u64,
    ) {
        let (requester, version) = (permit.actor().clone(), key.version);
        let key = KeyRef { protector: key.protector, version };
        let body =
            CommandBody::DisclosureFailed(DisclosureFailed { requester, request, key, record });
        let recorded = self.context.propose_as(self.context.own(), new_request_id(), body).await;
        if let Err(error) = recorded {
            tracing::error!(%error, record, "the failure of this disclosure can't be recorded yet: the audit record says that the key was disclosed, and nobody got it");
            let what = permit.operation().name();
            self.context.count_denied(permit.caller().origin(), what, "INTEGRITY_CHECK_FAILED");
        }
    }

    fn open(
        &self,
        opener: &dyn Opener,
        key: &KeySummary,
        with_package: bool,
    ) -> Result<(Secret, Option<Secret>), ServiceError> {
        let view = self.context.consensus().view();
        let at = KeyRef { protector: key.protector, version: key.version };
        let stored = query::sealed_key(view, at)?.ok_or_else(|| missing("the key"))?;
        let binding = binding_of(&stored, self.context.cluster());
        let recovery_key =
            opener.open(&binding, Part::Key, &stored.sealed).map_err(opening_failed)?;
        let package = stored.package.filter(|_| with_package);
        let open = |package| opener.open(&binding, Part::Package, &package).map_err(opening_failed);
        Ok((recovery_key, package.map(open).transpose()?))
    }
}

fn missing(what: &str) -> ServiceError {
    ServiceError::Integrity(format!("{what} was disclosed and is not in the state"))
}

pub(super) fn opening_failed(error: CryptoError) -> ServiceError {
    match error {
        CryptoError::UnknownEpoch(epoch) => {
            ServiceError::Sealed(format!("epoch {epoch} of the escrow key is not unlocked here"))
        }
        other => ServiceError::Integrity(format!(
            "the key does not open ({other}), and nobody got it: most likely the agent of its device has sealed it wrongly. If it is the volume's newest, the device is asked for another one with its next report"
        )),
    }
}

/// The key in its canonical form, or as it was sealed with a flag that it is none.
fn check_format(kind: ProtectorKind, opened: Secret) -> (Secret, bool) {
    match std::str::from_utf8(opened.expose_secret()) {
        Ok(text) => match RecoveryKey::parse(kind, text) {
            Ok(key) => (Secret::new(key.expose_secret().as_bytes().to_vec()), false),
            Err(_) => (opened, true),
        },
        Err(_) => {
            let digits = format!("hex:{}", hex::encode(opened.expose_secret()));
            (Secret::new(digits.into_bytes()), true)
        }
    }
}
