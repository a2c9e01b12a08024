//! The state version, which determines what may be written during a rolling upgrade.

use std::fmt;

use super::StoreError;

/// The items that each version after the first has added. A command that contains an item needs its
/// version. The tests compare this list with those of the releases, and print what it lacks.
pub(crate) const ADDITIONS: &Additions = &[(
    StateVersion::SECOND,
    &[
        Item::Setting("network_unlock.groups"),
        Item::Setting("network_unlock.networks"),
        Item::Table(91),
        Item::Field("CommandBody.network_unlock"),
        Item::Field("Volume.is_bound"),
        Item::Field("NetworkUnlock.create"),
        Item::Field("NetworkUnlock.report"),
        Item::Field("NetworkUnlock.revoke"),
        Item::Field("NetworkUnlock.request"),
        Item::Field("NetworkUnlock.announce"),
        Item::Field("BindingKey.id"),
        Item::Field("BindingKey.volume_id"),
        Item::Field("BindingKey.epoch"),
        Item::Field("BindingKey.nonce"),
        Item::Field("NewBinding.device_id"),
        Item::Field("NewBinding.key"),
        Item::Field("BindingRef.device_id"),
        Item::Field("BindingRef.binding_id"),
        Item::Field("BindingReport.device_id"),
        Item::Field("BindingReport.binding_id"),
        Item::Field("BindingReport.status"),
        Item::Field("BindingReport.cause"),
        Item::Field("DeviceBindings.bindings"),
        Item::Field("NetworkBinding.key"),
        Item::Field("NetworkBinding.created_at_ms"),
        Item::Field("NetworkBinding.certificate"),
        Item::Field("NetworkBinding.agent_ca"),
        Item::Field("NetworkBinding.status"),
        Item::Field("NetworkBinding.cause"),
        Item::Field("NetworkBinding.expires_at_ms"),
        Item::Field("NetworkBinding.revoked_at_ms"),
        Item::Field("NetworkBinding.requests"),
        Item::Field("AuditedRequest.at_ms"),
        Item::Field("AuditedRequest.verified_ms"),
        Item::Field("AuditedRequest.address"),
        Item::Field("AuditedRequest.outcome"),
        Item::Field("AuditedRequest.audit_sequence"),
        Item::Field("UnlockAddresses.servers"),
        Item::Field("UnlockAddress.node_id"),
        Item::Field("UnlockAddress.address"),
        Item::Field("Rejection.network_unlock_off"),
        Item::Field("Rejection.device_restricted"),
        Item::Field("Rejection.device_inactive"),
        Item::Field("Rejection.outside_networks"),
        Item::Field("Rejection.not_bindable"),
        Item::Field("Rejection.unknown_binding"),
        Item::Field("Rejection.binding_revoked"),
        Item::Field("Rejection.binding_expired"),
        Item::Field("Rejection.too_many_bindings"),
        Item::Value("BINDING_STATUS_UNSPECIFIED"),
        Item::Value("BINDING_STATUS_UNTESTED"),
        Item::Value("BINDING_STATUS_NOT_AT_BOOT"),
        Item::Value("BINDING_STATUS_READY"),
        Item::Value("BINDING_STATUS_REMOVED"),
        Item::Value("AUDIT_ACTION_BINDING_CREATE"),
        Item::Value("AUDIT_ACTION_BINDING_TEST"),
        Item::Value("AUDIT_ACTION_BINDING_REVOKE"),
        Item::Value("AUDIT_ACTION_NETWORK_UNLOCK"),
        Item::Text("AuditDetail.name", "binding"),
        Item::Text("AuditDetail.name", "test_result"),
        Item::Code("unlock-address"),
        Item::Code("binding-removed"),
        Item::Code("binding-replaced"),
        Item::Code("device-lost"),
    ],
)];

/// State versions in ascending order, each with the items that it has added.
pub(crate) type Additions = [(StateVersion, &'static [Item<'static>])];

/// Something that a command or a record can contain, and that every server must therefore know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Item<'a> {
    /// A field of store.proto, such as `Device.model`. A command is a field of `CommandBody`.
    Field(&'a str),
    /// A value of an enum of store.proto, such as `ROLE_AUDITOR`.
    Value(&'a str),
    /// A field that stores an enum as a number, and one of those numbers.
    Number(&'a str, u64),
    /// A field that stores an enum as a name, and one of those names.
    Text(&'a str, &'a str),
    /// An audit code.
    Code(&'a str),
    /// A setting, or a table of settings with all its entries.
    Setting(&'a str),
    /// A rule of the compliance policy.
    PolicyRule(&'a str),
    /// A setting or a rule of the compliance policy, and one of the words that it allows.
    Choice(&'a str, &'a str),
    /// The tag of a table of the state.
    Table(u8),
}

impl Item<'_> {
    /// Returns the version that has added the item.
    pub(crate) fn version(self, additions: &Additions) -> StateVersion {
        let row = additions.iter().find(|(_, items)| items.contains(&self));
        row.map_or(StateVersion::FIRST, |(version, _)| *version)
    }
}

/// The version of the replicated state. It determines what a command may contain and what it does
/// (docs/develop/state-versions.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion(u32);

impl StateVersion {
    /// The state version of the release 0.2.0.
    pub const FIRST: Self = Self(1);
    /// The state version that adds network unlock.
    pub const SECOND: Self = Self(2);
    /// The newest version that this program supports. After a release, any change to the effect of
    /// a log entry on the state (a command, a field, an enum value, a limit, a rule, or a text in a
    /// record) must raise this by one, keep the old behaviour while the state has an older version,
    /// and list what is new in `ADDITIONS`.
    pub const NEWEST: Self = Self::SECOND;

    /// Creates a state version from its number. 0, the value of an absent field, means the first
    /// version.
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// Returns the version number, which starts at 1.
    pub const fn get(self) -> u32 {
        self.0
    }

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Checks that a program that supports versions up to `supported` can use a state of this
    /// version.
    ///
    /// # Errors
    /// Returns [`StoreError::NewerState`], which names the required version.
    pub fn check(self, supported: Self) -> Result<(), StoreError> {
        if self > supported {
            Err(StoreError::NewerState { needs: self, knows: supported })
        } else {
            Ok(())
        }
    }

    /// Returns the number that represents this state version in a protobuf field. The first version
    /// is stored as 0, which omits the field.
    pub(super) const fn stored(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }
}

impl Default for StateVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for StateVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
