//! Output types for the links between a device and other devices.

use std::fmt;

use holdfast_proto::v1;
use serde::Serialize;

/// Returns a warning if a device has earlier records that are not merged with it. Restrictions pass
/// only from earlier to later records, so a mark or a removal does not cover their keys.
pub fn earlier_records_warning(links: &v1::DeviceLinks) -> Option<String> {
    let earlier =
        links.restricted_by.iter().filter(|one| !one.volume_id.is_empty() && !one.volume_only);
    let named =
        earlier.filter_map(|one| one.device.as_ref()).filter(|one| !one.device_id.is_empty());
    let names: Vec<_> = named.map(|one| format!("{} ({})", one.host_name, one.device_id)).collect();
    (!names.is_empty()).then(|| format!(
        "This does not cover the keys of the machine's earlier records, which may still open its drives: {}. Repeat it for each, or merge them into this device.",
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
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.device_id.as_str(), self.host_name.as_str()) {
            ("", _) => out.write_str("another device"),
            (id, "") => write!(out, "device {id}"),
            (id, name) => write!(out, "device {id} ({name})"),
        }
    }
}

/// Another device whose restrictions apply to a device.
#[derive(Debug, Clone, Serialize)]
struct RestrictionSourceView {
    #[serde(flatten)]
    device: LinkedDeviceView,
    /// The kind of link: `merge`, `disk`, `firmware` or `removable-drive`.
    link: &'static str,
    /// The volume through which the restrictions are inherited; empty for a merge.
    volume_id: String,
    groups: Vec<String>,
    dual_control: bool,
    lost: bool,
    hold: bool,
}

const MERGE: &str = "merge";
const DISK: &str = "disk";
const FIRMWARE: &str = "firmware";
const REMOVABLE_DRIVE: &str = "removable-drive";

impl From<v1::RestrictionSource> for RestrictionSourceView {
    fn from(source: v1::RestrictionSource) -> Self {
        let v1::RestrictionSource { volume_id, groups, dual_control, lost, hold, .. } = source;
        let link = match (volume_id.is_empty(), source.volume_only) {
            (true, _) => MERGE,
            _ if source.firmware => FIRMWARE,
            (false, false) => DISK,
            (false, true) => REMOVABLE_DRIVE,
        };
        let device = source.device.unwrap_or_default().into();
        Self { device, link, volume_id, groups, dual_control, lost, hold }
    }
}

impl fmt::Display for RestrictionSourceView {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { device, volume_id, .. } = self;
        match self.link {
            MERGE => write!(out, "Has the restrictions of {device} through a merge")?,
            DISK => write!(out, "Has the restrictions of {device} through volume {volume_id}")?,
            FIRMWARE => {
                write!(out, "Has the restrictions of {device} through firmware UUID {volume_id}")?
            }
            _ => write!(out, "Removable volume {volume_id} has the restrictions of {device}")?,
        }
        let groups = format!("groups {}", self.groups.join(", "));
        let all = [
            (self.dual_control, "dual control"),
            (self.lost, "lost"),
            (self.hold, "legal hold"),
            (!self.groups.is_empty(), groups.as_str()),
        ];
        let set: Vec<_> = all.into_iter().filter(|(is, _)| *is).map(|(_, text)| text).collect();
        match set.is_empty() {
            true => out.write_str(": none at present"),
            false => write!(out, ": {}", set.join("; ")),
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
        }
    }
}

impl LinksView {
    /// Returns one line of text for each link.
    pub fn lines(&self) -> Vec<String> {
        let merged = self.merged_into.iter().map(|new| format!("Merged into {new}"));
        let moved = self.moved.iter().map(|MovedVolumeView { volume_id, device }| {
            format!("Volume {volume_id} is now in {device}, which replaces its keys")
        });
        let truncated = self.truncated.then(|| {
            "Too many devices are linked to this one, so every restriction in use applies."
                .to_owned()
        });
        let restricted = self.restricted_by.iter().map(ToString::to_string);
        merged.chain(moved).chain(restricted).chain(truncated).collect()
    }

    /// Returns the command that helps if too many devices are linked.
    pub(super) fn remedy(&self) -> Option<String> {
        let volume = match self.truncated_volume_id.as_str() {
            "" => "VOLUME",
            id => id,
        };
        self.truncated.then(|| format!("If they are clones of one image: `holdfast device end-inheritance {volume} --all-devices`"))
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
