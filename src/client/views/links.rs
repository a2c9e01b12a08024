//! Output types for the links between a device and other devices.

use std::fmt;

use holdfast_proto::v1;
use serde::Serialize;

/// Returns a warning if a device has earlier records that are not merged with it. A mark or a
/// removal covers only those of their keys that the device has reported.
pub fn earlier_records_warning(links: &v1::DeviceLinks) -> Option<String> {
    let earlier = links
        .restricted_by
        .iter()
        .filter(|source| !source.volume_id.is_empty() && !source.volume_only);
    let named = earlier
        .filter_map(|source| source.device.as_ref())
        .filter(|device| !device.device_id.is_empty());
    let names: Vec<_> =
        named.map(|device| format!("{} ({})", device.host_name, device.device_id)).collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "Of the keys of the machine's earlier records, this covers only those that this device has \
         reported: {}. To cover all, merge them into this device.",
        names.join(", ")
    ))
}

/// Another device. Both fields are empty if it is outside the caller's scope or was deleted.
#[derive(Debug, Clone, Default, Serialize)]
struct LinkedDeviceView {
    device_id: String,
    host_name: String,
}

impl From<v1::LinkedDevice> for LinkedDeviceView {
    fn from(v1::LinkedDevice { device_id, host_name }: v1::LinkedDevice) -> Self {
        Self { device_id, host_name }
    }
}

impl fmt::Display for LinkedDeviceView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.device_id.as_str(), self.host_name.as_str()) {
            ("", _) => f.write_str("another device"),
            (id, "") => write!(f, "device {id}"),
            (id, name) => write!(f, "device {id} ({name})"),
        }
    }
}

/// Another device whose restrictions apply to a device.
#[derive(Debug, Clone, Serialize)]
struct RestrictionSourceView {
    #[serde(flatten)]
    device: LinkedDeviceView,
    /// The kind of link: `merge`, `disk`, `firmware`, `removable-drive` or `key`.
    link: &'static str,
    /// The volume through which the restrictions are inherited; empty for a merge or a key.
    volume_id: String,
    /// The first restricted key; empty unless the link is a key.
    key_id: String,
    /// The device that holds that key.
    holder: LinkedDeviceView,
    groups: Vec<String>,
    dual_control: bool,
    lost: bool,
    hold: bool,
}

const KEY: &str = "key";
const MERGE: &str = "merge";
const DISK: &str = "disk";
const FIRMWARE: &str = "firmware";
const REMOVABLE_DRIVE: &str = "removable-drive";

impl From<v1::RestrictionSource> for RestrictionSourceView {
    fn from(source: v1::RestrictionSource) -> Self {
        let v1::RestrictionSource { volume_id, key_id, groups, dual_control, lost, hold, .. } =
            source;
        let link = match (volume_id.is_empty(), source.volume_only) {
            _ if !key_id.is_empty() => KEY,
            (true, _) => MERGE,
            _ if source.firmware => FIRMWARE,
            (false, false) => DISK,
            (false, true) => REMOVABLE_DRIVE,
        };

        let device = source.device.unwrap_or_default().into();
        let holder = source.holder.unwrap_or_default().into();
        Self { device, link, volume_id, key_id, holder, groups, dual_control, lost, hold }
    }
}

impl fmt::Display for RestrictionSourceView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { device, volume_id, key_id, holder, .. } = self;
        match self.link {
            KEY if holder.device_id == device.device_id => {
                write!(f, "Key {key_id:.8} has the restrictions of {device}, which also holds it")?
            }
            KEY => write!(
                f,
                "Key {key_id:.8} has the restrictions of {device}, because {holder} holds it"
            )?,
            MERGE => write!(f, "Has the restrictions of {device} through a merge")?,
            DISK => write!(f, "Has the restrictions of {device} through volume {volume_id}")?,
            FIRMWARE => {
                write!(f, "Has the restrictions of {device} through firmware UUID {volume_id}")?
            }
            _ => write!(f, "Removable volume {volume_id} has the restrictions of {device}")?,
        }

        let groups = format!("groups {}", self.groups.join(", "));
        let restrictions = [
            (self.dual_control, "dual control"),
            (self.lost, "lost"),
            (self.hold, "legal hold"),
            (!self.groups.is_empty(), groups.as_str()),
        ];

        let active: Vec<_> = restrictions
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, text)| text)
            .collect();
        match active.is_empty() {
            true => f.write_str(": none at present"),
            false => write!(f, ": {}", active.join("; ")),
        }
    }
}

/// A volume that is now in another device.
#[derive(Debug, Clone, Serialize)]
struct MovedVolumeView {
    volume_id: String,
    #[serde(flatten)]
    device: LinkedDeviceView,
}

/// The links between a device and other devices: merges, and volumes that both have had.
#[derive(Debug, Clone, Serialize)]
pub struct LinksView {
    merged_into: Option<LinkedDeviceView>,
    moved: Vec<MovedVolumeView>,
    restricted_by: Vec<RestrictionSourceView>,
    /// Whether too many devices are linked, so that every restriction in use applies.
    truncated: bool,
    /// The volume that too many devices have had; empty if there is none or it is not known.
    truncated_volume_id: String,
    /// The key that too many devices hold; empty if the whole device or a volume is affected.
    truncated_key_id: String,
}

impl From<v1::DeviceLinks> for LinksView {
    fn from(links: v1::DeviceLinks) -> Self {
        let moved = links.moved.into_iter().map(|moved| MovedVolumeView {
            volume_id: moved.volume_id,
            device: moved.device.unwrap_or_default().into(),
        });
        Self {
            merged_into: links.merged_into.map(Into::into),
            moved: moved.collect(),
            restricted_by: links.restricted_by.into_iter().map(Into::into).collect(),
            truncated: links.truncated,
            truncated_volume_id: links.truncated_volume_id,
            truncated_key_id: links.truncated_key_id,
        }
    }
}

impl LinksView {
    /// Returns one line of text for each link.
    pub fn lines(&self) -> Vec<String> {
        let merged = self.merged_into.iter().map(|target| format!("Merged into {target}"));
        let moved = self.moved.iter().map(|MovedVolumeView { volume_id, device }| {
            format!("Volume {volume_id} is now in {device}, which replaces its keys")
        });
        let truncated = self.truncated.then(|| {
            let subject = match self.truncated_key_id.as_str() {
                "" => "this one".to_owned(),
                id => format!("key {id:.8}"),
            };
            format!(
                "Too many devices are linked to {subject}, so every restriction in use applies."
            )
        });
        let restricted = self.restricted_by.iter().map(ToString::to_string);

        merged.chain(moved).chain(restricted).chain(truncated).collect()
    }

    /// Returns the command that helps if too many devices are linked, or if a claim is false.
    pub(super) fn remedy(&self) -> Option<String> {
        if !self.truncated || !self.truncated_key_id.is_empty() {
            let remedy = "If a holder does not have the disk: `holdfast device end-claim HOLDER \
                 --device DEVICE`";
            return self
                .restricted_by
                .iter()
                .any(|source| source.link == KEY)
                .then(|| remedy.to_owned());
        }

        let volume = match self.truncated_volume_id.as_str() {
            "" => "VOLUME",
            id => id,
        };
        Some(format!(
            "If they are clones of one image: `holdfast device end-inheritance {volume} \
             --all-devices`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_link_has_a_line_that_names_only_visible_devices() {
        let old = v1::LinkedDevice { device_id: "A".to_owned(), host_name: "pc".to_owned() };
        let hidden = v1::RestrictionSource {
            volume_id: "V".to_owned(),
            dual_control: true,
            lost: true,
            ..Default::default()
        };
        let links = LinksView::from(v1::DeviceLinks {
            moved: vec![v1::MovedVolume { volume_id: "V".to_owned(), device: Some(old.clone()) }],
            restricted_by: vec![
                v1::RestrictionSource { device: Some(old), ..Default::default() },
                hidden.clone(),
                v1::RestrictionSource { volume_only: true, ..hidden },
            ],
            ..Default::default()
        });

        let expected = [
            "Volume V is now in device A (pc), which replaces its keys",
            "Has the restrictions of device A (pc) through a merge: none at present",
            "Has the restrictions of another device through volume V: dual control; lost",
            "Removable volume V has the restrictions of another device: dual control; lost",
        ];
        assert_eq!(links.lines(), expected);
    }
}
