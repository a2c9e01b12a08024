//! The comparison of a repeated import with a stored key. The dry run, the state machine and the
//! description of a pending correction all use it.

use holdfast_core::domain::{
    DAY_MS, DeviceId, KeyVersion, Text, Timestamp, VolumeId, VolumeKind, may_be_same_domain,
};

use crate::query::controls::mode::{kinds_of, restriction_kinds};
use crate::query::controls::restrictions::{Restrictions, device_restrictions, restrictions};
use crate::query::{Source, device_from, device_of_key, key_record, user_domains_from};
use crate::records::KeyRecord;
use crate::{ImportAmendment, StateMeta, Store, StoreError};

holdfast_core::named_enum! {
    /// A part of an imported key's metadata.
    pub enum ImportField {
        /// The machine. Changing it moves the key to another device record.
        Computer = "computer",
        /// The full name of the same machine.
        HostName = "name",
        Serial = "serial",
        Id = "id",
        Kind = "kind",
        Volume = "volume",
        Time = "time",
        User = "user",
        Disclosed = "disclosed",
        Package = "package",
    }
}

/// A value of an import that is not stored. A value that the import lacks is no difference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportDifference {
    pub field: ImportField,
    /// Whether any importer may store the value, because it replaces none and changes no access.
    pub is_fillable: bool,
    /// The stored value, for display; empty if there is none.
    pub stored: String,
    /// The import's value, for display.
    pub imported: String,
}

/// Returns the device that has the amended key, and the differences from that key.
pub fn import_differences(
    store: &impl Store,
    new: &ImportAmendment,
) -> Result<(DeviceId, Vec<ImportDifference>), StoreError> {
    let key = key_record(store, new.protector, KeyVersion::IMPORTED)?.ok_or(StoreError::Deleted)?;
    Ok((key.device, differences_from(store, &key, new, StateMeta::load(store)?.time)?))
}

/// Returns true if a change to the device needs a second administrator in two-person mode.
pub fn is_device_restricted(store: &impl Store, id: DeviceId) -> Result<bool, StoreError> {
    Ok(!restriction_kinds(store, id)?.is_empty())
}

fn difference(field: ImportField, stored: Option<String>, imported: String) -> ImportDifference {
    let is_fillable = stored.is_none();
    ImportDifference { field, is_fillable, stored: stored.unwrap_or_default(), imported }
}

pub(crate) fn differences_from(
    source: &impl Source,
    key: &KeyRecord,
    new: &ImportAmendment,
    now: Timestamp,
) -> Result<Vec<ImportDifference>, StoreError> {
    let mut differences = computer_differences(source, key, new)?;
    let is_computer_disputed = differences.iter().any(|difference| !difference.is_fillable);
    differences.extend(volume_differences(key, new));

    let stored = key.source_time();
    // Sources state one time in different zones. A time in the future is not stored as it is.
    let is_same = |time: Timestamp| time.as_millis().abs_diff(new.created.as_millis()) < DAY_MS;
    if new.created != Timestamp::default() && new.created <= now && !stored.is_some_and(is_same) {
        let stored = stored.map(Timestamp::date);
        differences.push(difference(ImportField::Time, stored, new.created.date()));
    }

    if let Some(user) = &new.user {
        let domains = user_domains_from(source)?;
        if !key.users.iter().any(|known| domains.may_be_same_person(known, user)) {
            let stored = key.users.first().map(ToString::to_string);
            differences.push(difference(ImportField::User, stored, user.to_string()));
        }
    }

    // The values so far describe the import's computer, and those below describe the password.
    for difference in &mut differences {
        difference.is_fillable &= !is_computer_disputed;
    }

    if new.disclosed && key.disclosed_at.is_none() {
        differences.push(difference(ImportField::Disclosed, None, "yes".to_owned()));
    }
    if new.package.is_some() && !key.has_package {
        differences.push(difference(ImportField::Package, None, "a key package".to_owned()));
    }

    // The copy under the real id is the same password, so it replaces no disclosed key.
    if let Some(id) = new.real_id.filter(|_| !key.is_replaced && key.first_disclosed_at.is_none()) {
        differences.push(difference(ImportField::Id, None, id.to_string()));
    }

    Ok(differences)
}

fn volume_differences(key: &KeyRecord, new: &ImportAmendment) -> Vec<ImportDifference> {
    let is_label = |id: VolumeId| DeviceId::new(id.uuid()).is_name_derived();
    // The id of a drive letter depends on the device's id, and cannot be compared with a GUID.
    let contradicts = |stored: VolumeId, id: VolumeId| {
        let is_comparable = !is_label(id) || key.imported_as() == Some(new.device);
        stored != id && is_label(stored) == is_label(id) && is_comparable
    };
    let stored = key.source_volume.map(|volume| volume.id);
    let volume = new.source_volume.filter(|id| stored.is_none_or(|old| contradicts(old, *id)));

    // "Operating system" is also the default of a source that records no kind.
    let is_known = |kind: &VolumeKind| *kind != VolumeKind::OperatingSystem;
    let name = |kind: VolumeKind| kind.phrase().to_owned();

    let mut differences = Vec::new();
    if new.volume_kind != key.volume_kind
        && (is_known(&new.volume_kind) || volume.is_some_and(is_label))
    {
        let stored = Some(key.volume_kind).filter(is_known).map(name);
        differences.push(difference(ImportField::Kind, stored, name(new.volume_kind)));
    }

    if let Some(id) = volume {
        differences.push(difference(
            ImportField::Volume,
            stored.map(|id| id.to_string()),
            id.to_string(),
        ));
    }

    differences
}

/// Returns the short name and the domain; `None` for no name, or a GUID in place of one.
fn name_parts(name: &Text) -> Option<(&str, &str)> {
    let name = name.as_str();
    let is_name = !name.is_empty() && name.parse::<DeviceId>().is_err();
    is_name.then(|| name.split_once('.').unwrap_or((name, "")))
}

fn computer_differences(
    source: &impl Source,
    key: &KeyRecord,
    new: &ImportAmendment,
) -> Result<Vec<ImportDifference>, StoreError> {
    let holder = device_of_key(source, key)?;
    let record = device_from(source, key.imported_as().unwrap_or(key.device))?;
    let record = record.filter(|device| device.last_contact == Timestamp::default());
    let serial = record.as_ref().map_or("", |device| device.serial_number.as_str());
    let old_name = name_parts(&key.host_name);

    let new_serial = new.serial_number.as_str();
    let has_other_serial =
        !serial.is_empty() && !new_serial.is_empty() && !serial.eq_ignore_ascii_case(new_serial);

    // An administrator may have merged a record without a name into its machine.
    let known_name = old_name.or_else(|| name_parts(&holder.host_name));
    let has_other_name = match (known_name, name_parts(&new.host_name)) {
        (Some((old_host, old_domain)), Some((new_host, new_domain))) => {
            !old_host.eq_ignore_ascii_case(new_host) || !may_be_same_domain(old_domain, new_domain)
        }
        (None, Some(_)) => true,
        (None, None) => key.host_name.is_empty() && !new.host_name.is_empty(),
        (Some(_), None) => false,
    };

    if has_other_name || has_other_serial {
        let describe = |name: &Text, serial: &str| match serial {
            "" => name.to_string(),
            serial => format!("{name} (serial number {serial})"),
        };
        let is_fillable = old_name.is_none()
            && !has_other_serial
            && is_unassigned(source, key.device)?
            && is_unassigned(source, new.device)?
            && kinds_of(source, [restrictions(source, key)?])?.is_empty();

        return Ok(vec![ImportDifference {
            field: ImportField::Computer,
            is_fillable,
            stored: describe(&key.host_name, serial),
            imported: describe(&new.host_name, new_serial),
        }]);
    }

    let mut differences = Vec::new();
    if let Some((_, domain)) = name_parts(&new.host_name)
        && old_name.is_none_or(|(_, old)| old.is_empty() && !domain.is_empty())
    {
        differences.push(difference(ImportField::HostName, None, new.host_name.to_string()));
    }

    if record.is_some() && serial.is_empty() && !new_serial.is_empty() {
        differences.push(difference(ImportField::Serial, None, new_serial.to_owned()));
    }

    Ok(differences)
}

/// Returns true if only imports can write to a device record, and it has no group, mark or merge.
/// Moving a key between two such records neither changes its readers nor allows its deletion.
fn is_unassigned(source: &impl Source, id: DeviceId) -> Result<bool, StoreError> {
    let is_alone = device_from(source, id)?.is_none_or(|record| {
        record.merged_into.is_none() && record.merged_from.is_empty() && record.retired.is_none()
    });
    Ok(id.is_name_derived()
        && is_alone
        && device_restrictions(source, id)? == Restrictions::default())
}
