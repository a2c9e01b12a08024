//! Escrow: stores a volume's next key, using compare-and-set on the key version.

mod computers;
mod import;
mod import_amendment;
mod imported_holders;
pub(super) mod listed_keys;
mod name_reuse;
mod rotation;
mod sync;

use std::sync::Arc;

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, DeviceId, Grantee, KeyVersion, Right, Timestamp, limits,
    sealed_digest,
};

use super::audit::fields::{AuditFields, kinds};
use super::{Batch, Context, RuleError, RuleResult, check_users, require_own_device};
use crate::query::{deleted_key_from, foreign_copies, key_record, owning_key, volume_from};
use crate::records::{Device, KeyRecord, KeyRef, RememberedResponse, Volume, keys};
use crate::{Accepted, Escrow, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    /// Stores a key that a device escrows for its own volume, or that an operator imports for the
    /// device.
    ///
    /// Escrow is idempotent. An escrow that is identical to an accepted one (same device, volume,
    /// key id, expected version and ciphertext) always gets the same receipt, regardless of its age
    /// and request id, because the key record itself identifies it. No second audit record is
    /// written.
    pub(super) fn escrow(
        &mut self,
        context: &Context<'_>,
        escrow: &Escrow,
    ) -> RuleResult<Accepted> {
        let imported_by = self.authorize_escrow(context, escrow.device)?;
        let digest = sealed_digest(&escrow.key, escrow.package.as_ref());
        if imported_by.is_none()
            && let Some(version) = escrow.expected_version.next()
            && version.is_foreign()
        {
            return self.escrow_foreign(context, escrow, version, digest);
        }

        let newest_of_id = owning_key(&self.txn, escrow.protector)?;
        if let Some(newest) = &newest_of_id
            && let Some(key) = self.find_identical_escrow(escrow, &digest, newest)?
        {
            if !self.is_remembered(context) {
                self.remember(context, RememberedResponse::Key(key.at))?;
            }
            return Ok(Accepted::Escrowed(key.receipt()));
        }

        if self.earlier_request(context)?.is_some() {
            // This request was accepted before, so its key should have been found above. Either the
            // key has been deleted since, or the state is corrupt.
            if let Some(deleted_key) = deleted_key_from(&self.txn, escrow.protector)? {
                return Err(Rejection::KeyDeleted(deleted_key.audit_sequence).into());
            }

            let table = Table::Keys;
            let problem = format!("key {} of a request is missing", escrow.protector.prefix());
            return Err(RuleError::Fault(StoreError::Corrupt { table, problem }));
        }

        self.check_escrow_epochs(escrow)?;
        let is_own = imported_by.is_none();
        if let Some(key) = newest_of_id
            && !is_same_volume(&key, escrow)
        {
            return Err(Rejection::ForeignVolume.into());
        }
        check_users(&escrow.users)?;

        let device = match self.device(escrow.device)? {
            Some(device) => device,
            None => Arc::new(Device::new(escrow.device, self.meta.time)),
        };
        let volume = volume_from(&self.txn, &device, escrow.volume)?;
        // An imported key is older than any key that the device escrows, and must not supersede it.
        if !is_own && volume.as_deref().is_some_and(Volume::has_own_key) {
            return Err(Rejection::EscrowedByDevice.into());
        }

        // A restore may have lost versions, so the device's own key may skip some.
        let may_skip = is_own && self.meta.restored.is_some();
        let key_ref = next_key(&device, volume.as_deref(), escrow, may_skip)?;

        self.mark_if_unknown(context, escrow.device)?;
        let device = if is_own {
            self.end_retirement(context, device)
        } else {
            self.admit_key(context, escrow.device, AuditCode::KeyImported)?;
            self.device(escrow.device)?.unwrap_or(device)
        };
        self.store_key(context, escrow, device, KeyToStore { key_ref, digest, imported_by })
    }

    /// Stores a recovery password that another tool has added to a known volume of the device. If
    /// the device has already escrowed this password, the first copy is kept and its receipt is
    /// returned.
    fn escrow_foreign(
        &mut self,
        context: &Context<'_>,
        escrow: &Escrow,
        version: KeyVersion,
        digest: [u8; 32],
    ) -> RuleResult<Accepted> {
        let key_ref = KeyRef { protector: escrow.protector, version };
        let copies = foreign_copies(&self.txn, key_ref.protector)?;
        if let Some(key) = copies.iter().find(|key| key.device == escrow.device) {
            return Ok(Accepted::Escrowed(key.receipt()));
        }

        // Another device has stored this key id under the same version. The agent will retry with a
        // different version.
        if copies.iter().any(|key| key.at == key_ref) {
            return Err(Rejection::ForeignVolume.into());
        }
        // This request was accepted before, but the device has no copy, so its key has been deleted
        // since.
        if self.earlier_request(context)?.is_some() {
            return Err(Rejection::UnknownKey.into());
        }

        self.check_escrow_epochs(escrow)?;
        check_users(&escrow.users)?;

        let device = self
            .device(escrow.device)?
            .filter(|device| device.volume(escrow.volume).is_some())
            .ok_or(Rejection::UnknownVolume)?;

        self.mark_if_unknown(context, escrow.device)?;
        let device = self.end_retirement(context, device);
        self.store_key(context, escrow, device, KeyToStore { key_ref, digest, imported_by: None })
    }

    /// Checks the epochs of an escrow's key and of its key package.
    fn check_escrow_epochs(&mut self, escrow: &Escrow) -> RuleResult<()> {
        self.check_epoch(&escrow.key)?;
        if let Some(package) = &escrow.package {
            self.check_epoch(package)?;
        }
        Ok(())
    }

    /// Authorises an escrow, which only the device itself or an operator who may import keys for it
    /// can send. Returns the importer, or `None` for the device.
    fn authorize_escrow(
        &self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> RuleResult<Option<Grantee>> {
        let Some(importer) = Grantee::of(&context.command.actor) else {
            require_own_device(context, device)?;
            return Ok(None);
        };

        let authorization = self.authorize(context, Right::ImportKeys)?;
        self.check_device_scope(&authorization, device)?;
        Ok(Some(importer))
    }

    /// Returns the key record that an identical earlier escrow created, if any.
    fn find_identical_escrow(
        &self,
        escrow: &Escrow,
        digest: &[u8; 32],
        newest: &KeyRecord,
    ) -> Result<Option<KeyRecord>, StoreError> {
        let Some(version) = escrow.expected_version.next() else {
            return Ok(None);
        };

        let key = if newest.at.version == version {
            Some(newest.clone())
        } else if newest.at.version > version {
            key_record(&self.txn, escrow.protector, version)?
        } else {
            None
        };
        Ok(key.filter(|key| is_same_volume(key, escrow) && key.sealed_digest == *digest))
    }

    /// Commits a validated escrow: stores the device, the key, the key package, the audit record
    /// and the request record, and returns the receipt.
    fn store_key(
        &mut self,
        context: &Context<'_>,
        escrow: &Escrow,
        device: Arc<Device>,
        new_key: KeyToStore,
    ) -> RuleResult<Accepted> {
        let KeyToStore { key_ref, digest, imported_by } = new_key;

        // Write the audit record before the key, because the key record stores the audit record's
        // position.
        let is_own = imported_by.is_none();
        let has_checked_in = device.has_agent();
        let describes =
            (is_own || !has_checked_in) && !self.may_be_other_machine(context, &device)?;
        let renames = !escrow.host_name.is_empty() && describes;
        let audit_fields = AuditFields {
            device: Some(escrow.device),
            host_name: renames.then(|| escrow.host_name.clone()),
            volume: Some(escrow.volume),
            protector: Some(escrow.protector),
            version: key_ref.version,
            // To repeat an operator's escrow after a restore, a person needs the kinds of the key
            // and the volume. An agent knows them itself.
            details: if is_own { Default::default() } else { kinds(escrow) },
            ..AuditFields::default()
        };

        // Handle the claims first, because that may write audit records. The receipt refers to the
        // last audit record, which must be the escrow's.
        if is_own {
            self.count_escrowed_claims(context, &device, escrow)?;
        }
        self.claim_volume(context, &device, escrow.volume, escrow.volume_kind)?;
        self.record(context, AuditAction::Escrow, AuditOutcome::Ok, audit_fields);

        if is_own && describes {
            self.count_check_in_after_restore(&device);
        }
        if is_own && !key_ref.version.is_foreign() {
            self.count_new_key_after_restore(&device)?;
        }

        let mut device = self.take_device(device);
        let is_due = is_own && self.may_precede_order(&device, escrow)?;
        // An import does not update the description of a device that has checked in itself.
        if describes {
            update_device_description(&mut device, escrow, is_own, self.meta.time);
            self.update_users_before_first_report(&mut device, escrow, is_own)?;
        }

        let host_name = device.host_name.clone();
        let users = device.users.clone();
        self.restore_volume(&mut device, escrow.volume)?;
        let previous = link_key(&mut device, escrow, key_ref, is_own, is_due);

        let certificate = match context.command.certificate {
            Some(presented) if is_own => Some(presented.fingerprint),
            _ => None,
        };
        let key = KeyRecord {
            at: key_ref,
            device: escrow.device,
            volume: escrow.volume,
            protector_kind: escrow.protector_kind,
            volume_kind: escrow.volume_kind,
            sealed: escrow.key.clone(),
            has_package: escrow.package.is_some(),
            sealed_digest: digest,
            position: context.position,
            audit: self.meta.audit,
            escrowed_at: self.meta.time,
            request_id: context.command.request_id,
            first_disclosed_at: None,
            disclosed_at: None,
            previous,
            imported_by,
            sealed_for: None,
            has_reused_name: false,
            is_from_envelope: false,
            corrected_to: None,
            former_devices: Default::default(),
            former_host_names: Vec::new(),
            former_volumes: Default::default(),
            listed_dates: Vec::new(),
            other_id: None,
            is_replaced: false,
            is_undated: false,
            source_volume: None,
            certificate,
            host_name,
            users,
        };
        self.put_device(device);

        // `insert` requires a new record. That is guaranteed, because the version is later than the
        // volume's current one, and no other volume has this key id.
        self.txn.insert(Table::Keys, keys::key(key_ref), codec::encode(&key));
        if let Some(package) = &escrow.package {
            self.txn.insert(Table::Packages, keys::key(key_ref), codec::encode(package));
        }

        self.remember(context, RememberedResponse::Key(key_ref))?;
        Ok(Accepted::Escrowed(key.receipt()))
    }
}

/// The values computed while validating an escrow that are needed to store its key.
struct KeyToStore {
    key_ref: KeyRef,
    digest: [u8; 32],
    imported_by: Option<Grantee>,
}

/// Makes a key the newest of its volume, or of the device's foreign keys, and returns its
/// predecessor.
fn link_key(
    device: &mut Device,
    escrow: &Escrow,
    key_ref: KeyRef,
    is_own: bool,
    is_due: bool,
) -> Option<KeyRef> {
    if key_ref.version.is_foreign() {
        return device.foreign_key.replace(key_ref);
    }

    let volume =
        device.volume_or_insert(escrow.volume, || Volume::new(escrow.volume, escrow.volume_kind));
    // Only the device changes the kind of a known volume, because restrictions follow built-in
    // disks.
    if is_own {
        volume.kind = escrow.volume_kind;
    }
    // An import must not overwrite what the device has reported about the volume, because the
    // signed evidence quotes it.
    if is_own || volume.compliance.is_none() {
        volume.gone = false;
    }

    volume.set_rotation_due(is_due);
    volume.key_imported = !is_own;
    volume.key_missing = false;
    volume.key.replace(key_ref)
}

/// Updates the device's host name from an escrow. An escrow is mainly about a key, so
/// fields that it omits keep their values. An import only fills empty fields and does not count as
/// contact with the device.
fn update_device_description(device: &mut Device, escrow: &Escrow, is_own: bool, now: Timestamp) {
    if !escrow.host_name.is_empty() && (is_own || device.host_name.is_empty()) {
        device.rename(&escrow.host_name);
    }
    if is_own {
        device.last_contact = now;
    }
}

/// Returns true if a key is one of the versions of the escrow's volume.
fn is_same_volume(key: &KeyRecord, escrow: &Escrow) -> bool {
    key.device == escrow.device && key.volume == escrow.volume && !key.at.version.is_foreign()
}

/// Returns the reference of the key that an escrow creates. Rejects the escrow if its expected
/// version is not the volume's current version, or if the device has too many present volumes.
///
/// With `may_skip`, the expected version may be ahead of the current one. After a restore, a device
/// sends its key again, but it no longer has the lost keys in between, and it cannot change the
/// version, which the encryption authenticates. The gap is limited, so that one request cannot use
/// up a volume's versions.
fn next_key(
    device: &Device,
    volume: Option<&Volume>,
    escrow: &Escrow,
    may_skip: bool,
) -> RuleResult<KeyRef> {
    let current = volume.map_or(KeyVersion::NONE, Volume::key_version);
    let expected = escrow.expected_version;
    let max_skipped = if may_skip { limits::MAX_SKIPPED_KEY_VERSIONS } else { 0 };
    let is_acceptable_gap =
        expected.get().checked_sub(current.get()).is_some_and(|gap| gap <= max_skipped);
    let version = match expected.next() {
        Some(next) if is_acceptable_gap && next.get() < KeyVersion::FOREIGN.start => next,
        _ => return Err(Rejection::StaleVersion { expected, current }.into()),
    };

    let other_volumes = device
        .volumes
        .iter()
        .filter(|other| other.key.is_some() && !other.gone && other.id != escrow.volume)
        .count();
    if other_volumes >= limits::MAX_DEVICE_VOLUMES {
        return Err(Rejection::TooManyVolumes(limits::MAX_DEVICE_VOLUMES + 1).into());
    }

    Ok(KeyRef { protector: escrow.protector, version })
}
