//! The reference model of device groups, both assigned by administrators and created by tokens.

use super::*;

impl Model {
    /// Returns a device's groups; empty for an unknown device.
    pub(in crate::tests) fn groups_of(&self, device: DeviceId) -> BTreeSet<GroupName> {
        self.groups.get(&device).cloned().unwrap_or_default()
    }

    pub(super) fn check_group_limit(
        &self,
        device: DeviceId,
        group: &GroupName,
    ) -> Result<(), Rejection> {
        let groups = self.groups_of(device);
        if groups.contains(group) || groups.len() < 16 {
            Ok(())
        } else {
            Err(Rejection::TooManyGroups(16))
        }
    }

    /// Adds a device to a group, or removes it.
    pub(super) fn regroup(
        &mut self,
        position: Position,
        command: &Command,
        device: DeviceId,
        group: &GroupName,
        into: bool,
    ) -> Outcome {
        let (action, action_name) = if into {
            (AuditAction::GroupAdd, "group-add")
        } else {
            (AuditAction::GroupRemove, "group-remove")
        };
        if let Some(answer) = self.replay_or_authorize(command, &[Role::Administrator], action)? {
            return Ok(answer);
        }

        self.devices.get(&device).ok_or(Rejection::UnknownDevice)?;
        if into {
            self.check_group_limit(device, group)?;
        }

        let groups = self.groups.entry(device).or_default();
        let changed = if into { groups.insert(group.clone()) } else { groups.remove(group) };

        self.log(position, command, action_name, "ok", None, None);
        self.remember(command, None, changed);
        Ok(Accepted::Done { changed })
    }

    /// Returns true if one of these roles of the actor covers the device.
    pub(super) fn covers_device(
        &self,
        command: &Command,
        roles: &[Role],
        device: DeviceId,
    ) -> bool {
        self.covers(command, roles, &self.groups_of(device))
    }

    /// Returns true if one of these roles of an actor covers a key.
    pub(super) fn covers_key(&self, command: &Command, roles: &[Role], key: &ModelKey) -> bool {
        self.covers_device(command, roles, key.escrow.device)
    }

    pub(super) fn covers(
        &self,
        command: &Command,
        roles: &[Role],
        groups: &BTreeSet<GroupName>,
    ) -> bool {
        roles
            .iter()
            .flat_map(|role| self.scopes(command, *role))
            .any(|reach| !reach.is_limited() || reach.groups().any(|group| groups.contains(group)))
    }

    /// Returns true if all of the actor's grants of these roles are limited to groups.
    pub(super) fn limited(&self, command: &Command, roles: &[Role]) -> bool {
        let Actor::Operator(name) = &command.actor else { return false };
        let mut scopes =
            roles.iter().filter_map(|role| self.grants.get(&(name.as_str().to_owned(), *role)));
        scopes.all(DeviceScope::is_limited)
    }
}
