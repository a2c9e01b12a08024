//! Encoding of the settings, of device deletions and of the audit log's retention.

use bytes::Bytes;
use holdfast_core::domain::{DeviceId, FieldError, ProtectorId, SettingEdit, SettingEdits, limits};
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::records::{
    CancelledDeletion, DeletedKey, Deletion, GroupSettings, SettingHistory, keys,
};
use crate::{ArchivedAudit, AuditArchive, Destination, RetentionStep};

keyless! {
    GroupSettings = Settings;
    SettingHistory = SettingHistory;
    CancelledDeletion = CancelledDeletion;
}

keyed! {
    Deletion[device: deleted_device] = Deletion {
        administrators, certificate, reason, due_day;
        scheduled_at: scheduled_at_ms,
    };
    DeletedKey[protector: ProtectorId::from_slice] = DeletedKey {
        audit_sequence, groups;
        deleted_at: deleted_at_ms,
    };
}

message! {
    CancelledDeletion = CancelledDeletion { ; at: at_ms };
    GroupSettings = Settings { values };
    SettingHistory = SettingHistory { sequences };
    ArchivedAudit = ArchivedAudit { last; time: time_ms };
    AuditArchive = AuditArchive { first, last, file, feeds };
}

choice! { RetentionStep = retention_step::Step in RetentionStep.step {
    ScheduleDeletion(device) = ScheduleDeletion,
    CountDay = CountDay,
    AdvanceDeletion(device) = AdvanceDeletion,
    DropAudit(archive) = DropAudit,
} }

fn deleted_device(key: &[u8]) -> Result<DeviceId, FieldError> {
    DeviceId::from_slice(key.strip_prefix(keys::DELETION_PREFIX).unwrap_or_default())
}

by_hand! {
    Destination = String {
        to |to| to.as_str().to_owned(),
        from |name, field| {
            Ok(Self::parse(&name).ok_or(FieldError::new(field, "is not a destination"))?)
        },
    }
    SettingEdit = pb::Setting {
        to |edit| pb::Setting { key: edit.key().to_owned(), value: edit.value().to_owned() },
        from |stored, _| Ok(Self::new(&stored.key, &stored.value)?),
    }
    SettingEdits = pb::EditSettings {
        to |edits| pb::EditSettings {
            values: edits.iter().map(Codec::to_stored).collect(),
            based_on: edits.based_on.to_string(),
        },
        from |stored, field| {
            let count = stored.values.len();
            ensure((1..=limits::MAX_SETTING_EDITS).contains(&count), field, "are none or too many")?;
            let values = stored.values.into_iter().map(|edit| Codec::from_stored(edit, field));
            Ok(Self { values: values.collect::<Result<_, _>>()?, based_on: stored.based_on.parse()? })
        },
    }
}
