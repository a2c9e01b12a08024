//! Command fixtures for device groups.

use super::*;

pub fn group_name(name: &str) -> GroupName {
    name.parse().unwrap()
}

pub fn add_to_group(d: u8, group: &str) -> CommandBody {
    CommandBody::AddToGroup { device: device(d), group: group_name(group) }
}

pub fn remove_from_group(d: u8, group: &str) -> CommandBody {
    CommandBody::RemoveFromGroup { device: device(d), group: group_name(group) }
}

pub fn reach(groups: &[&str]) -> DeviceScope {
    DeviceScope::of(groups.iter().map(|group| group_name(group))).unwrap()
}

/// Returns a grant that is limited to these groups.
pub fn grant_for(to: &str, role: Role, groups: &[&str]) -> CommandBody {
    CommandBody::Grant {
        grantee: to.parse().unwrap(),
        role,
        reach: reach(groups),
        name: Default::default(),
    }
}

/// Returns the registration of device `d`, which puts it into a group before its first key.
pub fn register(d: u8, group: &str) -> CommandBody {
    let device = device(d);
    let group = Some(group_name(group));
    CommandBody::RegisterDevice(Registration {
        key_ids: Default::default(),
        host_name: Default::default(),
        device,
        group,
        certificate: None,
        firmware_uuid: None,
    })
}
