//! The rules: what each command does to the state.
//!
//! One file per area. Every rule is checked here again, whatever the node that proposed the command has checked before:
//! a permit given on a node is none. A refused command changes nothing but the log position, the clock and the audit
//! chain. Nothing here depends on how the log was cut into batches.

mod access;
mod admission;
mod approval;
mod audit;
mod backup;
mod compliance;
mod denial;
mod disclosure;
mod enrolment;
mod escrow;
mod facts;
mod find;
mod groups;
mod identity;
mod import;
mod installation;
mod keyring;
mod loosening;
mod mass_recovery;
mod own;
mod pending;
mod quota;
mod report;
mod requests;
mod reseal;
mod rotation;
mod seal;
mod session;
mod version;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::{Actor, AuditOutcome, DeviceId, NodeId, Right, User, limits};

use super::codec;
use super::machine::{Entry, RequestIndex};
use super::records::{Device, keys};
use super::txn::Txn;
use super::{
    Accepted, Applied, Command, CommandBody, Heads, Outcome, Position, Rejection, StateVersion,
    Store, StoreError, Table,
};
use facts::{Facts, action_of};

/// A batch at work.
pub(super) struct Batch<'a, S> {
    txn: Txn<'a, S>,
    /// Devices that the batch has read, as it has left them. Many entries of a batch may be about one device: it is
    /// decoded once, and encoded once at the end or before a rule reads devices from the transaction.
    devices: BTreeMap<DeviceId, CachedDevice>,
    heads: Heads,
    requests: &'a mut RequestIndex,
    remembered: u64,
    knows: StateVersion,
    /// Whether anybody gets the answers. If not they may be incomplete; the state comes out the same.
    is_awaited: bool,
}

/// A device in its decoded form.
struct CachedDevice {
    device: Arc<Device>,
    /// Whether the transaction holds an older form of it.
    changed: bool,
}

/// What is known of a request beside its body.
#[derive(Debug, Clone, Copy)]
struct Context<'a> {
    position: Position,
    command: &'a Command,
    body_digest: [u8; 32],
    /// Whether the command is a pending change that now takes effect.
    is_released: bool,
}

/// An error within a rule: a refusal, which is an answer, or a local fault, which stops the node.
enum Stop {
    Refused(Rejection),
    /// Something of this device is outside the groups that the actor's grants are limited to. The record names the device, the
    /// answer does not.
    Outside(DeviceId),
    Fault(StoreError),
}

impl From<Rejection> for Stop {
    fn from(rejection: Rejection) -> Self {
        Self::Refused(rejection)
    }
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        Self::Fault(error)
    }
}

type Ruled<T> = Result<T, Stop>;

impl<'a, S: Store> Batch<'a, S> {
    pub(super) fn new(
        store: &'a S,
        heads: Heads,
        requests: &'a mut RequestIndex,
        remembered: u64,
        knows: StateVersion,
        is_awaited: bool,
    ) -> Self {
        let (txn, devices) = (Txn::new(store), BTreeMap::new());
        Self { txn, devices, heads, requests, remembered, knows, is_awaited }
    }

    /// Commits all entries; gives the heads after them.
    pub(super) fn commit(mut self) -> Result<Heads, StoreError> {
        self.write_devices()?;
        self.txn.commit(&mut self.heads)?;
        Ok(self.heads)
    }

    /// Applies one entry.
    pub(super) fn entry(
        &mut self,
        position: Position,
        entry: Entry,
    ) -> Result<Applied, StoreError> {
        if let Some(last) = self.heads.position
            && (last.index.checked_add(1) != Some(position.index) || position.term < last.term)
        {
            return Err(StoreError::OutOfOrder { last: last.index, next: position.index });
        }
        self.heads.position = Some(position);
        let outcome = match entry {
            Entry::Blank => Ok(Accepted::Nothing),
            Entry::Membership { bytes, members } => {
                // A copy, because a slice would keep the whole read of the log in memory.
                self.heads.note_membership(Bytes::copy_from_slice(&bytes), members);
                Ok(Accepted::Nothing)
            }
            Entry::Command(bytes) => match self.read(&bytes) {
                Ok((command, body_digest)) => self.command(position, &command, body_digest)?,
                Err(error) => {
                    tracing::debug!(index = position.index, %error, "unreadable command");
                    self.record_unreadable(position);
                    Err(Rejection::Unreadable)
                }
            },
        };
        Ok(Applied { position, audit: self.heads.audit, outcome })
    }

    /// Applies a command: an answer, or a refusal and its audit record.
    fn command(
        &mut self,
        position: Position,
        command: &Command,
        body_digest: [u8; 32],
    ) -> Result<Outcome, StoreError> {
        self.heads.time = self.heads.time.max(command.time);
        let context = Context { position, command, body_digest, is_released: false };
        match self.rule(&context) {
            Ok(accepted) => Ok(Ok(accepted)),
            Err(Stop::Refused(rejection)) => {
                let facts = self.facts_about(&command.body)?;
                Ok(Err(self.refused(&context, rejection, facts)))
            }
            Err(Stop::Outside(device)) => {
                let facts = Facts { device: Some(device), ..Facts::of_body(&command.body) };
                Ok(Err(self.refused(&context, Rejection::OutsideGroups, facts)))
            }
            Err(Stop::Fault(error)) => Err(error),
        }
    }

    /// Writes the record of a refusal.
    fn refused(&mut self, context: &Context<'_>, rejection: Rejection, facts: Facts) -> Rejection {
        let outcome = AuditOutcome::Refused(Cow::Borrowed(rejection.reason()));
        self.record(context, action_of(&context.command.body), outcome, facts);
        rejection
    }

    /// The rule of each command. A rule makes all its checks before its first change.
    fn rule(&mut self, context: &Context<'_>) -> Ruled<Accepted> {
        let command = context.command;
        let early = matches!(command.body, CommandBody::Bootstrap(_) | CommandBody::Refusals(_));
        if self.heads.cluster.is_none() && !early {
            return Err(Rejection::NotBootstrapped.into());
        }
        self.refuse_denied(context)?;
        if !knows_devices_by_batch(&command.body) {
            self.write_devices()?;
        }
        self.dispatch(context)
    }

    /// Calls the rule for the command's body.
    fn dispatch(&mut self, context: &Context<'_>) -> Ruled<Accepted> {
        match &context.command.body {
            CommandBody::Bootstrap(bootstrap) => self.bootstrap(context, bootstrap),
            CommandBody::Escrow(escrow) => self.escrow(context, escrow),
            CommandBody::ReportCompliance(report) => self.report(context, report),
            CommandBody::FindKeys(query) => self.find(context, query),
            CommandBody::Disclose(disclose) => self.disclose(context, disclose),
            CommandBody::DisclosureFailed(failed) => self.disclosure_failed(context, failed),
            CommandBody::Grant { operator, role, reach } => {
                self.grant(context, operator, *role, reach)
            }
            CommandBody::Revoke { operator, role } => self.revoke(context, operator, *role),
            CommandBody::AuditRead { .. } => self.note(context, Right::ReadAudit),
            CommandBody::ClusterChange { .. } => self.note(context, Right::ChangeCluster),
            CommandBody::AdmitNode { node, host, certificate } => {
                self.admit_node(context, *node, host, *certificate)
            }
            CommandBody::RaiseVersion(to) => self.raise_version(context, *to),
            CommandBody::BeginBackup => self.begin_backup(context),
            CommandBody::FinishBackup(stored) => self.finish_backup(context, stored),
            CommandBody::Restore { state_time, devices, .. } => {
                self.restore(context, *state_time, *devices)
            }
            CommandBody::ConfirmRestore => self.confirm_restore(context),
            CommandBody::Deny { subject, reason } => self.deny(context, subject, reason),
            CommandBody::Allow { subject } => self.allow(context, subject),
            CommandBody::Seal { reason } => self.seal(context, reason),
            CommandBody::Unseal(unseal) => self.unseal(context, unseal),
            CommandBody::Rotate(rotate) => self.rotate(context, rotate),
            CommandBody::Reseal(reseal) => self.reseal(context, reseal),
            CommandBody::Rekey(rekey) => self.rekey(context, rekey),
            CommandBody::RenewSigner(renew) => self.renew_signer(context, renew),
            CommandBody::CreateAgentCa(ca) => self.create_agent_ca(context, ca),
            CommandBody::IssueToken(issue) => self.issue_token(context, issue),
            CommandBody::RevokeToken(token) => self.revoke_token(context, *token),
            CommandBody::Enrol(enrol) => self.enrol(context, enrol),
            CommandBody::Renew(renew) => self.renew(context, renew),
            CommandBody::AddToGroup { device, group } => self.add_to_group(context, *device, group),
            CommandBody::RemoveFromGroup { device, group } => {
                self.remove_from_group(context, *device, group)
            }
            CommandBody::OrderRotation { device, volume } => {
                self.order_rotation(context, *device, *volume)
            }
            CommandBody::SetDisclosurePolicy(set) => self.set_policy(context, set),
            CommandBody::RequestApproval(wanted) => self.request_approval(context, wanted),
            CommandBody::DecideApproval(decide) => self.decide_approval(context, decide),
            CommandBody::ProposeMassRecovery(wanted) => self.propose_mass_recovery(context, wanted),
            CommandBody::ConfirmMassRecovery(number) => {
                self.confirm_mass_recovery(context, *number)
            }
            CommandBody::EndMassRecovery(number) => self.end_mass_recovery(context, *number),
            CommandBody::ApproveChange(id) => self.approve_change(context, *id),
            CommandBody::CancelChange(id) => self.cancel_change(context, *id),
            CommandBody::ApplyDueChanges => self.apply_due_changes(context),
            CommandBody::SetCompliancePolicy(set) => self.set_compliance_policy(context, set),
            CommandBody::RequestExemption(request) => self.request_exemption(context, request),
            CommandBody::DecideExemption(decide) => self.decide_exemption(context, decide),
            CommandBody::NoteTotal(total) => self.note_total(context, total),
            CommandBody::NoteForwarded(forwarded) => self.note_forwarded(context, forwarded),
            CommandBody::KeepSession(keep) => self.keep_session(context, keep),
            CommandBody::EndSession(number) => self.end_session(context, *number),
            CommandBody::DiscloseOwn(own) => self.disclose_own(context, own),
            CommandBody::ImportKeys(keys) => self.import(context, keys),
            CommandBody::JoinDevice { imported, device } => self.join(context, *imported, *device),
            CommandBody::UnjoinDevice { imported } => self.unjoin(context, *imported),
            CommandBody::Refusals(counts) => self.refusals(context, counts),
        }
    }

    /// A device, kept in the batch because it will be written.
    fn device(&mut self, id: DeviceId) -> Result<Option<Arc<Device>>, StoreError> {
        if let Some(cached) = self.devices.get(&id) {
            return Ok(Some(Arc::clone(&cached.device)));
        }
        let key = keys::device(id);
        let Some(device) = self.txn.record(Table::Devices, &key)? else { return Ok(None) };
        let device = Arc::new(device);
        let cached = CachedDevice { device: Arc::clone(&device), changed: false };
        self.devices.insert(id, cached);
        Ok(Some(device))
    }

    /// Makes a device one's own to change it, without a copy if nobody else holds it. It has to be put back.
    fn take_device(&mut self, device: Arc<Device>) -> Device {
        self.devices.remove(&device.id);
        Arc::unwrap_or_clone(device)
    }

    fn put_device(&mut self, device: Device) -> Arc<Device> {
        let device = Arc::new(device);
        let cached = CachedDevice { device: Arc::clone(&device), changed: true };
        self.devices.insert(device.id, cached);
        device
    }

    /// Brings the transaction up to date with the changed devices.
    fn write_devices(&mut self) -> Result<(), StoreError> {
        for (id, cached) in &mut self.devices {
            if std::mem::take(&mut cached.changed) {
                let value = codec::encode(&*cached.device);
                self.txn.put(Table::Devices, &keys::device(*id), value)?;
            }
        }
        Ok(())
    }

    /// A device as it is before its first write.
    fn new_device(&self, id: DeviceId) -> Result<Device, StoreError> {
        Ok(Device {
            id,
            host_name: Default::default(),
            operating_system: Default::default(),
            manufacturer: Default::default(),
            model: Default::default(),
            users: Vec::new(),
            volumes: Vec::new(),
            first_seen: self.heads.time,
            last_contact: self.heads.time,
            identity: self.first_identity(id)?,
            has_tpm: None,
            is_portable: None,
            joined: None,
            joined_membership: None,
            installation: None,
        })
    }
}

/// Whether a rule reads devices through the batch only; all others may read them from the transaction.
const fn knows_devices_by_batch(body: &CommandBody) -> bool {
    use CommandBody::{Disclose, Escrow, ReportCompliance};
    matches!(body, Escrow(_) | ReportCompliance(_) | Disclose(_))
}

/// What only nodes do, by themselves.
fn own_node(context: &Context<'_>) -> Ruled<NodeId> {
    match &context.command.actor {
        Actor::Node(node) => Ok(*node),
        actor @ (Actor::Agent(_) | Actor::Operator(_) | Actor::Oidc(_)) => {
            let action = action_of(&context.command.body);
            Err(Rejection::NotGranted { actor: actor.clone(), action }.into())
        }
    }
}

/// Agents write their own device only.
fn own_device(context: &Context<'_>, device: DeviceId) -> Ruled<()> {
    match &context.command.actor {
        // The configured CA can issue a certificate for any id.
        Actor::Agent(id) if id.is_name_derived() => Err(Rejection::DeviceIdTaken.into()),
        Actor::Agent(id) if *id == device => Ok(()),
        Actor::Agent(_) => Err(Rejection::ForeignDevice.into()),
        actor @ (Actor::Node(_) | Actor::Operator(_) | Actor::Oidc(_)) => {
            let action = action_of(&context.command.body);
            Err(Rejection::NotGranted { actor: actor.clone(), action }.into())
        }
    }
}

fn check_users(users: &[User]) -> Ruled<()> {
    if users.len() > limits::DEVICE_USERS {
        return Err(Rejection::TooManyUsers(users.len()).into());
    }
    Ok(())
}
