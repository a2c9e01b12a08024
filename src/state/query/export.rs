//! Records of the state for whoever makes tables of all of it. Nothing here is secret.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{
    AuditRecord, DeviceId, Epoch, GroupName, KeyVersion, OperatorName, ProtectorId, ProtectorKind,
    Timestamp, VolumeId,
};

use super::{codec, corrupt};
use crate::records::{Device, Enrolment, ExemptionRecord, KeyRecord, PolicyVersion};
use crate::{DayTotal, StoreError, Table};

/// What a record says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exported {
    /// A device.
    Device(Box<Device>),
    /// A version of a key.
    Key(ExportedKey),
    /// A record of the audit chain.
    Audit(Box<AuditRecord>),
    /// Groups that a device is in; there may be more in another record.
    Groups(DeviceId, BTreeSet<GroupName>),
    /// A version of the compliance policy.
    Policy(PolicyVersion),
    /// An exemption from it.
    Exemption(ExemptionRecord),
    /// How many devices complied on a day.
    Total(DayTotal),
}

/// A version of a key, without the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedKey {
    /// Its id.
    pub protector: ProtectorId,
    /// Its version.
    pub version: KeyVersion,
    /// The device.
    pub device: DeviceId,
    /// The volume.
    pub volume: VolumeId,
    /// What kind of secret it is.
    pub kind: ProtectorKind,
    /// The epoch of the escrow key that it is sealed to.
    pub epoch: Epoch,
    /// When it was stored.
    pub escrowed_at: Timestamp,
    /// When it was last disclosed.
    pub disclosed_at: Option<Timestamp>,
    /// Who imported it; none if the device escrowed it itself.
    pub imported_by: Option<OperatorName>,
}

/// What a record says; `None` for one that is in no table for others.
///
/// # Errors
/// If it is damaged.
pub fn exported(table: Table, key: &[u8], value: &Bytes) -> Result<Option<Exported>, StoreError> {
    let read = || {
        Ok(Some(match table {
            Table::Devices => Exported::Device(Box::new(codec::decode(key, value)?)),
            Table::Keys => Exported::Key(codec::decode::<KeyRecord>(key, value)?.exported()),
            Table::Audit => Exported::Audit(Box::new(codec::decode(key, value)?)),
            Table::Enrolments => {
                let enrolment: Enrolment = codec::decode(key, value)?;
                Exported::Groups(enrolment.device, enrolment.groups().collect())
            }
            Table::DeviceGroups => {
                Exported::Groups(DeviceId::from_slice(key)?, codec::decode(key, value)?)
            }
            Table::Policies => Exported::Policy(codec::decode(key, value)?),
            Table::Exemptions => Exported::Exemption(codec::decode(key, value)?),
            Table::Totals => Exported::Total(codec::decode(key, value)?),
            Table::Meta
            | Table::Packages
            | Table::Requests
            | Table::Grants
            | Table::Keyring
            | Table::Denials
            | Table::Tokens
            | Table::Approvals
            | Table::Tallies
            | Table::Controls
            | Table::Sessions
            | Table::Imports
            | Table::Installations
            | Table::Claims => return Ok(None),
        }))
    };
    read().map_err(corrupt(table))
}

impl KeyRecord {
    fn exported(self) -> ExportedKey {
        ExportedKey {
            protector: self.at.protector,
            version: self.at.version,
            device: self.device,
            volume: self.volume,
            kind: self.protector_kind,
            epoch: self.sealed.epoch,
            escrowed_at: self.escrowed_at,
            disclosed_at: self.disclosed_at,
            imported_by: self.imported_by,
        }
    }
}
