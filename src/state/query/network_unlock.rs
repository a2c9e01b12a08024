//! The decision whether a request for network unlock is answered. The state machine audits by this
//! decision, the servers answer by it, and the device's page shows it.

pub(super) mod overview;
pub(super) mod stranded;

use std::net::IpAddr;

use holdfast_core::domain::{
    Actor, AuditOutcome, BindingId, DeviceId, Fingerprint, GroupName, NetworkUnlockScope,
    PresentedCertificate, SettingGroup, Settings, Timestamp, limits,
};

use super::{
    Source, denied_by, device_restrictions, enrolment_from, groups_from, keyring_from, keys,
    needs_approval, pending_changes_from, read_record, settings_from,
};
use crate::records::{DeviceBindings, UnlockAddresses};
use crate::{
    BindingKey, CommandBody, DeviceState, NetworkBinding, Rejection, StateMeta, Store, StoreError,
    Table, UnlockAddress,
};

/// The decision about a request for a known binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlockDecision {
    /// The key with which to answer, or the reason for the refusal.
    pub result: Result<BindingKey, Rejection>,
    /// Whether the audit log already has a record that covers this request and this result.
    pub is_audited: bool,
}

/// Decides a request from `address` at the time of `meta`. Returns `None` for an unknown binding.
pub fn unlock_decision(
    store: &impl Store,
    meta: &StateMeta,
    device: DeviceId,
    binding: BindingId,
    address: IpAddr,
) -> Result<Option<UnlockDecision>, StoreError> {
    let device_bindings = bindings_from(store, device)?;
    let Some(binding) = device_bindings.get(binding) else { return Ok(None) };
    decide_unlock(store, meta, device, &device_bindings, binding, Some(address)).map(Some)
}

pub(crate) fn decide_unlock(
    source: &impl Source,
    meta: &StateMeta,
    device: DeviceId,
    device_bindings: &DeviceBindings,
    binding: &NetworkBinding,
    address: Option<IpAddr>,
) -> Result<UnlockDecision, StoreError> {
    let scope = unlock_scope_from(source)?;
    let is_inside = address.is_some_and(|address| scope.admits(address));

    // The seal is checked last, because the servers keep a request waiting if the seal is its only
    // obstacle. A restore needs no separate check: it seals the cluster until it is confirmed.
    let result = if let Some(refusal) = binding_refusal(source, meta.time, &scope, device, binding)?
    {
        Err(refusal)
    } else if !is_inside {
        Err(Rejection::OutsideNetworks)
    } else if meta.sealed {
        Err(Rejection::Sealed)
    } else {
        Ok(binding.key)
    };

    let mut decision = UnlockDecision { result, is_audited: false };
    decision.is_audited = is_audited(meta, device_bindings, binding, address, &decision.outcome());
    Ok(decision)
}

/// Returns true if an earlier audit record with the same outcome covers this request. Normally that
/// must be a recent record of the same binding and address. Once the device has reached
/// [`limits::MAX_UNLOCK_RECORDS`] recent records, the address is no longer compared.
fn is_audited(
    meta: &StateMeta,
    device_bindings: &DeviceBindings,
    binding: &NetworkBinding,
    address: Option<IpAddr>,
    outcome: &AuditOutcome,
) -> bool {
    let recent_count = device_bindings
        .bindings
        .iter()
        .flat_map(|other| &other.requests)
        .filter(|request| request.outcome == *outcome && request.is_recent(meta))
        .count();
    let mut binding_requests =
        binding.requests.iter().filter(|request| request.outcome == *outcome);

    if recent_count < limits::MAX_UNLOCK_RECORDS {
        binding_requests.any(|request| request.address == address && request.is_recent(meta))
    } else {
        // Each binding still gets a record, so that the evidence shows which volumes were unlocked.
        binding_requests
            .any(|request| request.is_younger_than(limits::UNLOCK_BINDING_WINDOW_MS, meta))
    }
}

impl UnlockDecision {
    pub(crate) fn outcome(&self) -> AuditOutcome {
        match &self.result {
            Ok(_) => AuditOutcome::Ok,
            Err(refusal) => AuditOutcome::Refused(refusal.reason().into()),
        }
    }
}

/// Returns why a device may not use network unlock, or `None` if it may.
pub(crate) fn device_unlock_refusal(
    source: &impl Source,
    scope: &NetworkUnlockScope,
    device: DeviceId,
) -> Result<Option<Rejection>, StoreError> {
    if !scope.is_enabled() || scope.groups.is_disjoint(&groups_from(source, device)?) {
        return Ok(Some(Rejection::NetworkUnlockOff));
    }
    if needs_approval(source, &device_restrictions(source, device)?)? {
        return Ok(Some(Rejection::DeviceRestricted));
    }
    if source.device(device)?.is_none_or(|record| record.state() != DeviceState::Active) {
        return Ok(Some(Rejection::DeviceInactive));
    }
    Ok(None)
}

/// Returns why a binding gets no answer from any address, even while the cluster is unsealed.
fn binding_refusal(
    source: &impl Source,
    now: Timestamp,
    scope: &NetworkUnlockScope,
    device: DeviceId,
    binding: &NetworkBinding,
) -> Result<Option<Rejection>, StoreError> {
    if binding.revoked_at.is_some() {
        return Ok(Some(Rejection::BindingRevoked));
    }
    if binding.expires_at.is_some_and(|end| end <= now) {
        return Ok(Some(Rejection::BindingExpired));
    }

    // Check the device's newest certificate rather than the one that created the binding.
    // Otherwise, withdrawing a CA that has been replaced would stop machines from booting.
    let agent = Actor::Agent(device);
    let newest = issued_certificate(source, device)?;
    if denied_by(source, &agent, newest.or(binding.certificate))?.is_some() {
        return Ok(Some(Rejection::CertificateDenied(agent)));
    }

    device_unlock_refusal(source, scope, device)
}

/// Returns the newest certificate that the cluster has issued to a device, if there is one.
fn issued_certificate(
    source: &impl Source,
    device: DeviceId,
) -> Result<Option<PresentedCertificate>, StoreError> {
    Ok(enrolment_from(source, device)?.map(|enrolment| PresentedCertificate {
        fingerprint: Fingerprint::of(&enrolment.certificate.der),
        agent_ca: Some(enrolment.certificate.agent_ca),
    }))
}

/// The state of network unlock for one device, without regard to the seal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceUnlock {
    /// Why the device may not use network unlock; `None` if it may.
    pub refusal: Option<Rejection>,
    /// The bindings, oldest first, each with the reason for which it gets no answer, if any.
    pub bindings: Vec<(NetworkBinding, Option<Rejection>)>,
}

/// Returns the state of network unlock for a device at the time of `meta`; `None` if it is off for
/// the device and there is no binding, so that there is nothing to show.
pub fn device_unlock(
    store: &impl Store,
    meta: &StateMeta,
    device: DeviceId,
) -> Result<Option<DeviceUnlock>, StoreError> {
    let scope = unlock_scope_from(store)?;
    let mut bindings = Vec::new();
    for binding in bindings_from(store, device)?.bindings {
        let refusal = binding_refusal(store, meta.time, &scope, device, &binding)?;
        bindings.push((binding, refusal));
    }

    let refusal = device_unlock_refusal(store, &scope, device)?;
    let is_off = bindings.is_empty() && refusal == Some(Rejection::NetworkUnlockOff);
    if is_off { Ok(None) } else { Ok(Some(DeviceUnlock { refusal, bindings })) }
}

/// A binding that an agent has to keep or to replace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BindingOrder {
    pub binding: NetworkBinding,
    /// Whether the agent must replace the binding.
    pub is_outdated: bool,
}

/// What an agent needs in order to maintain its bindings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnlockOrders {
    /// Whether the device may use network unlock.
    pub is_allowed: bool,
    /// The servers' addresses; empty unless the device may use network unlock.
    pub servers: Vec<UnlockAddress>,
    /// The bindings that are not revoked, oldest first.
    pub bindings: Vec<BindingOrder>,
}

/// Returns the orders for the agent of `device`, which has presented `certificate`.
pub fn unlock_orders(
    store: &impl Store,
    device: DeviceId,
    certificate: Option<PresentedCertificate>,
) -> Result<UnlockOrders, StoreError> {
    let is_allowed = device_unlock_refusal(store, &unlock_scope_from(store)?, device)?.is_none();
    let servers = if is_allowed { unlock_addresses(store)? } else { Vec::new() };

    let mut bindings = Vec::new();
    for binding in bindings_from(store, device)?.bindings {
        if binding.revoked_at.is_some() {
            continue;
        }

        let newest = keyring_from(store)?.and_then(|mut keyring| keyring.epochs.pop());
        // A device without an enrolment has a certificate of the configured CA, which the deny-list
        // check knows only from the binding. Its binding must therefore be replaced when the
        // certificate changes.
        let is_outdated = binding.expires_at.is_some()
            || newest.is_some_and(|newest| binding.key.epoch < newest.epoch)
            || (binding.certificate != certificate && enrolment_from(store, device)?.is_none());
        bindings.push(BindingOrder { binding, is_outdated });
    }

    Ok(UnlockOrders { is_allowed, servers, bindings })
}

/// Returns the addresses that the current members have published, ordered by node id.
pub fn unlock_addresses(store: &impl Store) -> Result<Vec<UnlockAddress>, StoreError> {
    unlock_addresses_from(store, &StateMeta::load(store)?)
}

pub(crate) fn unlock_addresses_from(
    source: &impl Source,
    meta: &StateMeta,
) -> Result<Vec<UnlockAddress>, StoreError> {
    let UnlockAddresses { mut servers } =
        read_record(source, Table::Controls, keys::UNLOCK_ADDRESSES)?.unwrap_or_default();
    servers.retain(|server| meta.members.contains(&server.node));
    Ok(servers)
}

pub(crate) fn unlock_scope_from(source: &impl Source) -> Result<NetworkUnlockScope, StoreError> {
    Ok(NetworkUnlockScope::of(&settings_from(source, &[SettingGroup::NetworkUnlock])?))
}

/// Returns the bindings of a device, oldest first, including the most recent revoked ones.
pub fn bindings(store: &impl Store, device: DeviceId) -> Result<Vec<NetworkBinding>, StoreError> {
    Ok(bindings_from(store, device)?.bindings)
}

pub(crate) fn bindings_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<DeviceBindings, StoreError> {
    read_record(source, Table::Bindings, &keys::device(device)).map(Option::unwrap_or_default)
}

/// Returns true if a group has network unlock, or if a pending change would enable it for the
/// group. Pending changes count because their approver judges the group by its present devices.
pub(crate) fn is_unlock_group(source: &impl Source, group: &GroupName) -> Result<bool, StoreError> {
    let mut groups = unlock_scope_from(source)?.groups;
    for change in pending_changes_from(source, 0, usize::MAX)? {
        if let CommandBody::EditSettings(edits) = &change.command.body {
            groups.extend(NetworkUnlockScope::of(&Settings::default().with(edits)).groups);
        }
    }
    Ok(groups.contains(group))
}
