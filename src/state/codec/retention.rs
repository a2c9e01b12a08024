//! Encoding of the settings, of device deletions and of the audit log's retention.

use bytes::Bytes;
use holdfast_core::domain::{
    DeviceId, FieldError, ProtectorId, REMOVED_SETTING, SettingEdit, SettingEdits, limits,
};
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::records::{DeletedKey, Deletion, GroupSettings, SettingHistory, keys};
use crate::{ArchivedAudit, AuditArchive, Destination, RetentionStep};

keyless! {
    GroupSettings = Settings;
    SettingHistory = SettingHistory;
}

keyed! {
    Deletion[device: parse_deletion_key] = Deletion {
        administrators, certificate, reason, due_day;
        scheduled_at: scheduled_at_ms,
    };
    DeletedKey[protector: ProtectorId::from_slice] = DeletedKey {
        audit_sequence, groups;
        deleted_at: deleted_at_ms,
    };
}

message! {
    SettingHistory = SettingHistory { sequences };
    ArchivedAudit = ArchivedAudit { last };
    AuditArchive = AuditArchive { first, last, file, feeds };
}

choice! { RetentionStep = retention_step::Step in RetentionStep.step {
    CountDay = CountDay,
    AdvanceDeletion(device) = AdvanceDeletion,
    DropAudit(archive) = DropAudit,
} }

fn parse_deletion_key(key: &[u8]) -> Result<DeviceId, FieldError> {
    // A key without the prefix yields an empty slice, which `from_slice` rejects.
    DeviceId::from_slice(key.strip_prefix(keys::DELETION_PREFIX).unwrap_or_default())
}

/// Returns whether the record of a group of settings contains [`REMOVED_SETTING`].
pub(crate) fn has_removed_setting(record: &Bytes) -> Result<bool, CodecError> {
    let stored = from_bytes::<pb::Settings>(record)?;
    Ok(stored.values.iter().any(|setting| setting.key == REMOVED_SETTING))
}

/// Decodes settings, and drops [`REMOVED_SETTING`]. A backup from a preview release may contain
/// that setting, either in force or in a pending change. The result may therefore be empty.
fn decode_current_settings(
    stored: Vec<pb::Setting>,
    field: &'static str,
) -> Result<Vec<SettingEdit>, CodecError> {
    stored
        .into_iter()
        .filter(|setting| setting.key != REMOVED_SETTING)
        .map(|setting| Codec::from_stored(setting, field))
        .collect()
}

by_hand! {
    Destination = String {
        to |destination| destination.as_str().to_owned(),
        from |name, field| {
            Ok(Self::parse(&name).ok_or(FieldError::new(field, "is not a destination"))?)
        },
    }
    SettingEdit = pb::Setting {
        to |edit| pb::Setting { key: edit.key().to_owned(), value: edit.value().to_owned() },
        from |stored, _| Ok(Self::new(&stored.key, &stored.value)?),
    }
    GroupSettings = pb::Settings {
        to |group| pb::Settings { values: group.values.iter().map(Codec::to_stored).collect() },
        from |stored, field| Ok(Self { values: decode_current_settings(stored.values, field)? }),
    }
    SettingEdits = pb::EditSettings {
        to |edits| pb::EditSettings {
            values: edits.iter().map(Codec::to_stored).collect(),
            based_on: edits.based_on.to_string(),
        },
        from |stored, field| {
            ensure(stored.values.len() <= limits::MAX_SETTING_EDITS, field, "are too many")?;
            let values = decode_current_settings(stored.values, field)?;
            Ok(Self { values, based_on: stored.based_on.parse()? })
        },
    }
}
