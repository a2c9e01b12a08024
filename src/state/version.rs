//! The state version, which determines what may be written during a rolling upgrade.

use std::fmt;

use super::StoreError;

/// The items that each version after [`StateVersion::OLDEST`] has added. A command that contains an
/// item needs its version. The tests compare this list with that of each release, and print what it
/// lacks.
pub(crate) const ADDITIONS: &Additions = &[(
    StateVersion::FOURTH,
    &[
        Item::Field("CommandBody.continue_migration"),
        Item::Field("StateMeta.migration"),
        Item::Field("Migration.version"),
        Item::Field("Migration.pass"),
        Item::Field("Migration.next_key"),
        Item::Field("Migration.records"),
        Item::Field("CommandBody.resume_backups"),
        Item::Field("StateMeta.backups_paused"),
        Item::Field("StoredFile.epoch"),
        Item::Code("backups-resumed"),
        Item::Field("CommandBody.verify_root_key_copy"),
        Item::Field("VerifyRootKeyCopy.root_check"),
        Item::Field("StateMeta.verified_copy"),
        Item::Code("root-key-copy-verified"),
        Item::Field("CommandBody.resolve_grant"),
        Item::Field("ResolveGrant.group"),
        Item::Field("ResolveGrant.role"),
        Item::Field("ResolveGrant.sid"),
        Item::Field("Grant.is_unresolved"),
        Item::Field("CommandBody.resolve_users"),
        Item::Field("ResolveUsers.users"),
        Item::Field("CommandBody.sync_inventory"),
        Item::Field("InventorySync.computers"),
        Item::Field("InventorySync.exported_at_ms"),
        Item::Field("InventorySync.is_last"),
        Item::Field("ListedComputer.device_id"),
        Item::Field("ListedComputer.users"),
        Item::Field("Account.user"),
        Item::Field("Account.sid"),
        Item::Field("UserChange.sid"),
        Item::Field("KeyAssignment.sid"),
        Item::Field("UserRemoval.sid"),
        Item::Field("RemovedUser.sid"),
        Item::Field("DeviceUser.sid"),
        Item::Field("DeviceUser.former_keys"),
        Item::Field("DeviceUsers.listed"),
        Item::Field("DeviceUsers.was_listed"),
        Item::Field("DeviceUsers.waiting_as_of_ms"),
        Item::Field("KeySummary.has_other_users"),
        Item::Field("KeySummary.is_from_envelope"),
        Item::Field("StateMeta.inventory_exported_at_ms"),
        Item::Field("StateMeta.inventory_completed_at_ms"),
        Item::Value("ROLE_INVENTORY"),
        Item::Code("inventory-synced"),
        Item::Code("not-in-inventory"),
        Item::Code("newer-key"),
        Item::Code("accounts-resolved"),
        Item::Field("CommandBody.import_holders"),
        Item::Field("ImportHolders.holders"),
        Item::Field("ImportedHolder.key"),
        Item::Field("ImportedHolder.device_id"),
        Item::Field("ImportedHolder.host_name"),
        Item::Field("ImportedHolder.serial_number"),
        Item::Field("ImportedHolder.created_ms"),
        Item::Field("DeviceClaims.listed_key_ids"),
        Item::Field("CommandBody.update_computers"),
        Item::Field("UpdateComputers.changed"),
        Item::Field("UpdateComputers.removed_ids"),
        Item::Field("Computer.computer_id"),
        Item::Field("Computer.host_name"),
        Item::Field("Computer.operating_system"),
        Item::Field("Computer.last_logon_ms"),
        Item::Field("Computer.is_disabled"),
        Item::Field("Computer.is_stale"),
        Item::Field("Computer.are_keys_stored"),
        Item::Field("Computer.named_index"),
        Item::Field("Device.renamed_with_id"),
        Item::Field("SyncReport.domain"),
        Item::Code("computer-renamed"),
        Item::Table(98),
        Item::Field("CommandBody.reuse_name"),
        Item::Field("ReuseName.device_id"),
        Item::Field("ReuseName.since_ms"),
        Item::Field("NameHistory.reuses"),
        Item::Field("NameReuse.since_ms"),
        Item::Field("NameReuse.domain"),
        Item::Field("NameReuse.earlier_ids"),
        Item::Field("Key.has_reused_name"),
        Item::Field("Key.listed_dates"),
        Item::Field("ListedDates.name"),
        Item::Field("ListedDates.first_ms"),
        Item::Field("ListedDates.last_ms"),
        Item::Field("Device.dns_domain"),
        Item::Field("Rejection.name_still_in_use"),
        Item::Field("Rejection.implausible_reuse_time"),
        Item::Field("Rejection.name_not_reusable"),
        Item::Field("Rejection.proposal_waiting"),
        Item::Field("ExemptionRecord.is_ended"),
        Item::Field("DataSubject.reviewed_records"),
        Item::Text("AuditDetail.name", "reviewed_records"),
        Item::Field("Device.losses"),
        Item::Field("Loss.lost"),
        Item::Field("Loss.found"),
        Item::Field("Loss.calls"),
        Item::Field("Loss.first_call_at_ms"),
        Item::Field("Loss.last_call_at_ms"),
        Item::Field("Loss.address"),
        Item::Value("AUDIT_ACTION_NAME_REUSE"),
        Item::Value("AUDIT_ACTION_CLAIM_LIMIT"),
        Item::Code("holder-added"),
        Item::Value("PROTECTOR_KIND_FILE_VAULT_RECOVERY_KEY"),
        Item::Field("ImportedKey.is_from_envelope"),
        Item::Field("Key.is_from_envelope"),
        Item::Field("Rejection.key_not_assignable"),
        Item::Choice("encrypt_operating_system", "optional"),
        Item::Choice("encrypt_fixed_data", "optional"),
        Item::Choice("encrypt_removable_data", "optional"),
        Item::Choice("password", "optional"),
        Item::Choice("auto_unlock", "optional"),
        Item::Text("AuditDetail.name", "since_ms"),
        Item::Text("AuditDetail.name", "found_keys"),
        Item::Text("AuditDetail.name", "ended"),
        Item::Text("AuditDetail.name", "lost_device_called"),
        Item::Field("CommandBody.order_lock"),
        Item::Field("OrderLock.order"),
        Item::Field("OrderLock.reason"),
        Item::Field("CommandBody.report_lock"),
        Item::Field("ReportLock.device_id"),
        Item::Field("ReportLock.order_id"),
        Item::Field("ReportLock.report"),
        Item::Field("LockReport.locked"),
        Item::Field("LockReport.problems"),
        Item::Field("VolumeKey.volume_id"),
        Item::Field("VolumeKey.protector_id"),
        Item::Field("Loss.locks"),
        Item::Field("RemoteLock.ordered"),
        Item::Field("RemoteLock.order"),
        Item::Field("RemoteLock.is_void"),
        Item::Field("RemoteLock.has_disclosed_key"),
        Item::Field("RemoteLock.report"),
        Item::Field("RemoteLock.reported_at_ms"),
        Item::Field("Rejection.lock_needs_lost_mark"),
        Item::Field("Rejection.not_lockable"),
        Item::Field("Rejection.lock_order_outdated"),
        Item::Field("Rejection.lock_quota_exceeded"),
        Item::Field("LockQuotaExceeded.until"),
        Item::Field("Rejection.unknown_lock_order"),
        Item::Field("Rejection.deletion_locked"),
        Item::Value("AUDIT_ACTION_LOCK_ORDER"),
        Item::Value("AUDIT_ACTION_LOCK_REPORT"),
        Item::Code("volumes-locked"),
        Item::Code("nothing-locked"),
    ],
)];

/// The corrected rules that protect a key or a record, each with the version that activates it. The
/// status lists those that are waiting, and the upgrade checklist has the same sentences.
pub(crate) const PROTECTIONS: &[(StateVersion, &str)] = &[
    (StateVersion::FOURTH, "Backups are paused after a rollback to disk copies."),
    (StateVersion::FOURTH, "A backup follows each rotation of the escrow key."),
    (
        StateVersion::FOURTH,
        "A key has the restrictions of every computer under which a source lists it.",
    ),
    (
        StateVersion::FOURTH,
        "An erasure keeps the records that have the person's name only without a domain.",
    ),
    (
        StateVersion::FOURTH,
        "Clones, and a device that claims many keys, cannot block unrelated keys.",
    ),
    (
        StateVersion::FOURTH,
        "The calls of a lost device are recorded, reported as a fault and mailed.",
    ),
    (StateVersion::FOURTH, "A user whom a device reports without a domain has no self-service."),
    (
        StateVersion::FOURTH,
        "A record that has got a key since its retirement is no longer retired.",
    ),
    (StateVersion::FOURTH, "A grant to a group's name is moved to its SID in Active Directory."),
    (StateVersion::FOURTH, "A new account does not get the keys that were assigned to its name."),
    (StateVersion::FOURTH, "The help desk sees the users of an imported key, not of its record."),
    #[cfg(any(test, feature = "testing"))]
    (StateVersion::TEST, "Groups whose names differ only in hyphens are refused."),
];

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
    /// Returns the version that has added the item, or the first one if the item is not listed.
    pub(crate) fn version(self, additions: &Additions) -> StateVersion {
        additions
            .iter()
            .find(|(_, items)| items.contains(&self))
            .map_or(StateVersion::FIRST, |(version, _)| *version)
    }
}

/// The version of the replicated state. It determines what a command may contain and what it does
/// (docs/develop/state-versions.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion(u32);

impl StateVersion {
    /// The version of an empty state. The preview releases used this version and the next one.
    pub const FIRST: Self = Self(1);
    /// The version of 0.3.0.
    pub const THIRD: Self = Self(3);
    /// The version of 0.4.0.
    pub const FOURTH: Self = Self(4);
    /// The oldest version whose rules this program has. It never rises, so that the data directory
    /// of every release opens in every later one.
    pub const OLDEST: Self = Self::THIRD;
    /// The newest version that this program supports. After a release, any change to the effect of
    /// a log entry on the state (a command, a field, an enum value, a limit, a rule, or a text in a
    /// record) must raise this by one, keep the old behaviour while the state has an older version,
    /// and list what is new in `ADDITIONS`.
    pub const NEWEST: Self = Self::FOURTH;
    /// A stand-in for the next release, with which tests try an upgrade. Its migration indexes the
    /// groups, and its rule for similar group names reads that index.
    #[cfg(any(test, feature = "testing"))]
    pub const TEST: Self = Self::NEWEST.next();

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

    pub(crate) const fn previous(self) -> Self {
        Self::new(self.0.saturating_sub(1))
    }

    /// Returns the protections that a program which supports `supported` withholds while this
    /// version is active.
    pub fn waiting_protections(self, supported: Self) -> Vec<&'static str> {
        let waiting =
            PROTECTIONS.iter().filter(|(version, _)| self < *version && *version <= supported);
        waiting.map(|(_, protection)| *protection).collect()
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

    /// Checks that this is not a preview's version, whose rules this program lacks.
    ///
    /// # Errors
    /// Returns [`StoreError::OlderState`], which names the way to upgrade.
    pub fn check_not_obsolete(self) -> Result<(), StoreError> {
        if self < Self::OLDEST { Err(StoreError::OlderState { version: self }) } else { Ok(()) }
    }

    /// Returns the number that represents this state version in a protobuf field. The first version
    /// is stored as 0, which omits the field.
    pub(super) const fn stored(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }
}

/// The two versions of a state, which differ only during a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The version whose rules apply.
    pub active: StateVersion,
    /// The version that a program must support to use the state.
    pub required: StateVersion,
}

impl From<StateVersion> for Versions {
    fn from(version: StateVersion) -> Self {
        Self { active: version, required: version }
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
