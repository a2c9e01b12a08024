//! Bindings for network unlock, and the planner that selects the next step for those of a volume.
//!
//! All state is kept in the volume's header and on the servers. The planner can therefore continue
//! after a crash between any two steps.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use holdfast_core::crypto::tang::token::TokenUrls;
use holdfast_core::domain::{
    BindingId, BindingStatus, DeviceId, Requirement, Rules, VolumeId, VolumeKind,
};
use holdfast_proto::v1;

use super::{ProtectorType, Volume};

/// Maximum number of URLs in a token.
pub(crate) const MAX_URLS: usize = holdfast_core::domain::limits::MAX_BINDING_SERVERS;

/// A binding that an agent has written to a header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    pub id: BindingId,
    /// The URLs of the token; `None` if the binding is only partly added or removed.
    pub urls: Option<TokenUrls>,
}

/// A binding that the servers have not revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListedBinding {
    pub(crate) id: BindingId,
    pub(crate) volume: VolumeId,
    pub(crate) status: BindingStatus,
    pub(crate) cause: String,
    pub(crate) replace: bool,
}

impl ListedBinding {
    /// Reads the order for one binding; `None` if an id is malformed.
    fn parse(order: &v1::BindingOrder) -> Option<Self> {
        Some(Self {
            id: order.binding_id.parse().ok()?,
            volume: order.volume_id.parse().ok()?,
            status: match order.status() {
                v1::BindingStatus::Ready => BindingStatus::Ready,
                v1::BindingStatus::Tested => BindingStatus::Tested,
                v1::BindingStatus::NotAtBoot => BindingStatus::NotAtBoot,
                _ => BindingStatus::Untested,
            },
            cause: order.cause.clone(),
            replace: order.replace,
        })
    }
}

/// The network unlock orders in the servers' response to a report, updated with the effects of the
/// calls that the agent has made since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnlockOrders {
    pub(crate) device: DeviceId,
    pub(crate) allowed: bool,
    pub(crate) addresses: Vec<String>,
    /// The device's bindings, oldest first.
    pub(crate) bindings: Vec<ListedBinding>,
}

impl UnlockOrders {
    /// Parses the orders for a device. Returns `None` if any id is malformed. Skipping only the
    /// malformed entry would be unsafe, because the agent removes a binding that is not listed.
    pub(crate) fn parse(device: &str, orders: &v1::NetworkUnlockOrders) -> Option<Self> {
        Some(Self {
            device: device.parse().ok()?,
            allowed: orders.allowed,
            addresses: orders.server_addresses.iter().take(MAX_URLS).cloned().collect(),
            bindings: orders.bindings.iter().map(ListedBinding::parse).collect::<Option<_>>()?,
        })
    }

    pub(crate) fn of_volume(&self, volume: VolumeId) -> impl Iterator<Item = &ListedBinding> {
        self.bindings.iter().filter(move |binding| binding.volume == volume)
    }

    /// Returns true if a binding is valid, and was created for a volume with another id.
    pub(crate) fn is_listed_elsewhere(&self, id: BindingId, volume: VolumeId) -> bool {
        self.bindings.iter().any(|binding| binding.id == id && binding.volume != volume)
    }

    pub(crate) fn record_creation(&mut self, volume: VolumeId, id: BindingId) {
        let status = BindingStatus::Untested;
        let cause = String::new();
        self.bindings.push(ListedBinding { id, volume, status, cause, replace: false });
    }

    /// Records a status that the servers have accepted, and drops the bindings that the status
    /// revokes. `Removed` revokes the binding itself. A passed test revokes the older bindings of
    /// the same volume.
    pub(crate) fn record_status(&mut self, id: BindingId, status: BindingStatus, cause: &str) {
        let mut tested_volume = None;

        // The loop goes from the newest binding to the oldest, so every binding that it visits
        // after `id` is older than `id`.
        for binding in self.bindings.iter_mut().rev() {
            if binding.id == id {
                binding.status = status;
                cause.clone_into(&mut binding.cause);
                tested_volume = status.is_tested().then_some(binding.volume);
            } else if tested_volume == Some(binding.volume) {
                binding.status = BindingStatus::Removed;
            }
        }

        self.bindings.retain(|binding| binding.status != BindingStatus::Removed);
    }
}

/// The reason why the agent neither creates nor replaces a binding of a volume. An existing binding
/// stays, because it may be the volume's only way to boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BindingBlocker {
    #[error(
        "the servers refuse network unlock to this device (holdfast device show has the reason)"
    )]
    NotAllowed,
    #[error("the volume is removable")]
    Removable,
    #[error("a key file opens the volume")]
    KeyFile,
    #[error("another unlock method needs several factors, which a binding bypasses")]
    SeveralFactors,
    #[error("the policy requires the TPM, which a binding bypasses")]
    PolicyRequiresTpm,
    #[error("the policy forbids data volumes to unlock automatically")]
    PolicyForbidsAutoUnlock,
}

impl BindingBlocker {
    /// Returns the blocker of a discovered volume on a device that may use network unlock.
    pub(crate) fn of(volume: &Volume, rules: &Rules, needs_several_factors: bool) -> Option<Self> {
        let has_key_file =
            volume.protectors.iter().any(|protector| protector.kind == ProtectorType::ExternalKey);

        let forbids_auto_unlock = rules.auto_unlock == Some(Requirement::Forbidden);

        match volume.kind {
            VolumeKind::RemovableData => Some(Self::Removable),
            VolumeKind::OperatingSystem | VolumeKind::FixedData if needs_several_factors => {
                Some(Self::SeveralFactors)
            }
            VolumeKind::OperatingSystem if rules.tpm.is_some() => Some(Self::PolicyRequiresTpm),
            VolumeKind::FixedData if has_key_file => Some(Self::KeyFile),
            VolumeKind::FixedData if forbids_auto_unlock => Some(Self::PolicyForbidsAutoUnlock),
            VolumeKind::OperatingSystem | VolumeKind::FixedData => None,
        }
    }
}

/// The state that the bindings of a volume should reach.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BindingGoal<'a> {
    /// No binding, because the machine does not consent or hosts a server.
    Unbound,
    /// One tested binding. Contains the addresses of each server, which are empty if its lookup has
    /// failed. Without any server, an existing binding is kept and none is created.
    Bound(&'a [Vec<SocketAddr>]),
}

/// The next change to the bindings of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BindingStep {
    /// Reports the binding as removed, which revokes it.
    Revoke(BindingId),
    /// Removes the binding's slot and token.
    Remove(BindingId),
    /// Creates a binding for these servers, and adds it to the header.
    Create(BTreeSet<SocketAddr>),
    /// Tests the binding if that is due, and reports a changed status.
    Assess(ListedBinding),
}

/// Returns the next step for a volume whose header has the bindings `present`.
pub(crate) fn next_step(
    volume: VolumeId,
    present: &[&Binding],
    orders: &UnlockOrders,
    goal: BindingGoal<'_>,
) -> Option<BindingStep> {
    // Collect the listed bindings that are wanted and complete in the header, oldest first. Any
    // other listed binding has to be revoked.
    let mut live = Vec::new();
    for listed in orders.of_volume(volume) {
        let urls = present
            .iter()
            .find(|binding| binding.id == listed.id)
            .and_then(|binding| binding.urls.as_ref());
        match (urls, goal) {
            (Some(urls), BindingGoal::Bound(_)) if urls.device == orders.device => {
                live.push((listed, &urls.servers));
            }
            _ => return Some(BindingStep::Revoke(listed.id)),
        }
    }

    let BindingGoal::Bound(servers) = goal else {
        return present.first().map(|binding| BindingStep::Remove(binding.id));
    };

    // A binding from an earlier device id or volume id may still be needed to boot. Remove it only
    // after a binding of the current ids has passed a test. The binding of another volume id is not
    // revoked, because this volume may be a copy whose original still needs that binding.
    let has_successor = live.iter().any(|(listed, _)| listed.status.is_tested());
    for binding in present {
        let is_obsolete = match &binding.urls {
            Some(urls) if urls.device != orders.device => has_successor,
            Some(_) if orders.is_listed_elsewhere(binding.id, volume) => has_successor,
            _ => live.iter().all(|(listed, _)| listed.id != binding.id),
        };
        if is_obsolete {
            return Some(BindingStep::Remove(binding.id));
        }
    }

    // Do not test a binding while the servers refuse network unlock. The test would fail, and the
    // failure would stay on record after the refusal has ended.
    if !orders.allowed {
        return None;
    }

    let Some(&(newest, current)) = live.last() else {
        let wanted = choose_addresses(servers, &BTreeSet::new());
        return if wanted.is_empty() { None } else { Some(BindingStep::Create(wanted)) };
    };

    let wanted = choose_addresses(servers, current);
    Some(if wanted.is_empty() || (!newest.replace && wanted == *current) {
        BindingStep::Assess(newest.clone())
    } else if present.len() > 1 {
        // The newest binding has to be replaced, but the header has space for only two tokens.
        // Revoke the newest binding to make space: it has never passed a test, or the older binding
        // would have been revoked.
        BindingStep::Revoke(newest.id)
    } else {
        BindingStep::Create(wanted)
    })
}

/// Returns one address per server. Prefers the address in the `current` token, and then an IPv4
/// address, because an initramfs configures only IPv4 by default.
fn choose_addresses(
    servers: &[Vec<SocketAddr>],
    current: &BTreeSet<SocketAddr>,
) -> BTreeSet<SocketAddr> {
    // If the lookup of a server has failed, any address in the token may belong to that server. So
    // keep all of the token's addresses, unless another server has moved to a new address.
    let has_failed_lookup = servers.iter().any(Vec::is_empty);
    let has_moved_server = servers.iter().any(|addresses| {
        !addresses.is_empty() && addresses.iter().all(|address| !current.contains(address))
    });
    if has_failed_lookup && !has_moved_server {
        return current.clone();
    }

    // `false` sorts before `true`, and an IPv4 address sorts before an IPv6 address.
    servers
        .iter()
        .filter_map(|addresses| {
            addresses.iter().copied().min_by_key(|address| (!current.contains(address), *address))
        })
        .collect()
}
