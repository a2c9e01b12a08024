//! The stranded machines: those that should boot unattended with network unlock, and will not.
//! Applying the log depends on nothing in this file.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

use holdfast_core::domain::{
    BindingStatus, EncryptionState, GroupName, NetworkUnlockScope, ProtectorKind, Text, Timestamp,
    UnlockMethod, VolumeId, VolumeKind,
};

use super::overview::refusal_phrase;
use super::{
    binding_refusal, bindings, device_unlock_refusal, unlock_addresses, unlock_scope_from,
};
use crate::query::{groups_of, key};
use crate::{
    Device, DeviceState, NetworkBinding, Rejection, Store, StoreError, UnlockAddress, Volume,
};

/// The settings and the server addresses on which every binding depends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnlockEnvironment {
    scope: NetworkUnlockScope,
    servers: Vec<UnlockAddress>,
}

/// A volume that should unlock at boot with the help of the servers, and will not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StrandedVolume {
    pub volume: VolumeId,
    pub cause: StrandingCause,
}

/// The reason why a volume will not unlock at boot. It is displayed as a clause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StrandingCause {
    /// The volume has never had a binding, or all its bindings are revoked.
    NoBinding,
    /// The servers refuse the device or the binding.
    Refused(Rejection),
    /// The binding expires because the key was disclosed, and the agent has not replaced it.
    Expiring,
    /// None of the binding's servers is known to be at its address any more.
    ServersMoved,
    /// The address of the last answered request is no longer in the permitted networks.
    OutsideNetworks,
    /// The agent has reported a failed test, or that the boot cannot use the binding.
    NotReady { status: BindingStatus, explanation: Text },
}

impl fmt::Display for StrandingCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoBinding => f.write_str("the volume has no valid binding"),
            Self::Refused(refusal) => f.write_str(refusal_phrase(refusal)),
            Self::Expiring => f.write_str(
                "the binding will expire after a disclosure, and the agent has not replaced it",
            ),
            Self::ServersMoved => f.write_str("all servers of the binding were replaced or moved"),
            Self::OutsideNetworks => {
                f.write_str("the machine's last address is outside network_unlock.networks")
            }
            Self::NotReady { status, explanation } => {
                write!(f, "the binding is {}", status.phrase())?;
                match explanation.as_str() {
                    "" => Ok(()),
                    text => write!(f, " (the agent reports: {text})"),
                }
            }
        }
    }
}

impl UnlockEnvironment {
    /// Reads the environment from the state.
    pub fn load(store: &impl Store) -> Result<Self, StoreError> {
        Ok(Self { scope: unlock_scope_from(store)?, servers: unlock_addresses(store)? })
    }

    /// Returns true if one of these groups has network unlock.
    pub fn covers(&self, groups: &BTreeSet<GroupName>) -> bool {
        !self.scope.groups.is_disjoint(groups)
    }

    /// Returns the stranded volumes of a device at `now`.
    ///
    /// A volume should unlock if it has a binding that is not revoked, or if the device is in a
    /// group with network unlock. The machines of a group that is omitted from the setting by
    /// mistake still have bindings, and are therefore reported. A machine with neither a binding
    /// nor a group with network unlock is not reported.
    pub fn stranded_volumes(
        &self,
        store: &impl Store,
        device: &Device,
        now: Timestamp,
    ) -> Result<Vec<StrandedVolume>, StoreError> {
        if device.state() != DeviceState::Active || device.lost.is_some() {
            return Ok(Vec::new());
        }

        let device_bindings = bindings(store, device.id)?;
        let mut stranded = Vec::new();
        for volume in device.volumes.iter().filter(|volume| depends_on_binding(volume)) {
            let mut causes = Vec::new();
            for binding in &device_bindings {
                if binding.key.volume == volume.id && binding.revoked_at.is_none() {
                    causes.push(self.binding_cause(store, device, binding, now)?);
                }
            }

            // One working binding suffices. Otherwise, the newest one explains the failure.
            if causes.iter().any(Option::is_none) {
                continue;
            }
            let cause = match causes.pop() {
                None => self.unbound_cause(store, device, volume)?,
                Some(newest) => newest,
            };
            if let Some(cause) = cause {
                stranded.push(StrandedVolume { volume: volume.id, cause });
            }
        }

        Ok(stranded)
    }

    /// Returns why a binding that is not revoked will not unlock its volume at boot.
    fn binding_cause(
        &self,
        store: &impl Store,
        device: &Device,
        binding: &NetworkBinding,
        now: Timestamp,
    ) -> Result<Option<StrandingCause>, StoreError> {
        if let Some(refusal) = binding_refusal(store, now, &self.scope, device.id, binding)? {
            return Ok(Some(StrandingCause::Refused(refusal)));
        }

        if binding.expires_at.is_some() {
            return Ok(Some(StrandingCause::Expiring));
        }

        // Earlier releases did not store a binding's servers. The list is then empty until the
        // binding's next answer, and an empty list does not mean that the servers have moved.
        if !binding.servers.is_empty()
            && !binding.servers.iter().any(|bound| self.is_current(bound))
        {
            return Ok(Some(StrandingCause::ServersMoved));
        }

        let last_address = binding.last_answer().and_then(|answer| answer.address);
        if let Some(address) = last_address
            && !self.scope.admits(address)
        {
            return Ok(Some(StrandingCause::OutsideNetworks));
        }

        if matches!(binding.status, BindingStatus::Ready | BindingStatus::Tested) {
            return Ok(None);
        }
        Ok(Some(StrandingCause::NotReady {
            status: binding.status,
            explanation: binding.cause.clone(),
        }))
    }

    /// Returns the cause for a volume without a valid binding; `None` if it is not meant to have
    /// one.
    fn unbound_cause(
        &self,
        store: &impl Store,
        device: &Device,
        volume: &Volume,
    ) -> Result<Option<StrandingCause>, StoreError> {
        let is_needed_at_boot = volume.kind == VolumeKind::OperatingSystem
            || volume.compliance.as_ref().is_some_and(|(report, _)| report.boot_order > 0);
        if !is_needed_at_boot || !self.covers(&groups_of(store, device.id)?) {
            return Ok(None);
        }

        // A group may also contain machines with BitLocker or snapd, which are never bound.
        let Some(newest) = volume.key else { return Ok(None) };
        let stored_key = key(store, newest.protector, newest.version)?;
        if stored_key
            .is_none_or(|key| key.summary.protector_kind != ProtectorKind::Luks2RecoveryKey)
        {
            return Ok(None);
        }

        let refusal = device_unlock_refusal(store, &self.scope, device.id)?;
        Ok(Some(refusal.map_or(StrandingCause::NoBinding, StrandingCause::Refused)))
    }

    /// Returns true if a member still answers at the IP address to which `bound` has led.
    ///
    /// The volume's header stores IP addresses. A new server that has the host name of a former
    /// server may have another IP address, so a matching host name counts only if the node is the
    /// same.
    fn is_current(&self, bound: &UnlockAddress) -> bool {
        let is_ip_address = bound.address.as_str().parse::<SocketAddr>().is_ok();
        self.servers.iter().any(|server| {
            server.address == bound.address && (is_ip_address || server.node == bound.node)
        })
    }
}

/// Returns true if a volume is built in and encrypted, and has no local way to unlock unattended.
/// A binding to another Tang server does not count as an alternative, because the agent does not
/// test it.
fn depends_on_binding(volume: &Volume) -> bool {
    let Some((report, _)) = &volume.compliance else { return false };
    let has_key_file =
        volume.kind == VolumeKind::FixedData && report.unlocks.contains(&UnlockMethod::ExternalKey);

    !volume.gone
        && volume.kind != VolumeKind::RemovableData
        && report.encryption != EncryptionState::NotEncrypted
        && !report.unlocks.contains(&UnlockMethod::Tpm)
        && !has_key_file
}
