//! The description of a pending change for its approver. It is rendered from the stored command
//! when it is read, so that it has the current names and values.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, DisclosurePolicy, Grantee, GroupName, SettingEdit,
};

use super::controls::{is_reported, policy_from};
use super::people::{credentials_from, known_login_from};
use super::{device_from, device_restrictions, with_merged};
use crate::records::PendingChange;
use crate::{CommandBody, Store, StoreError, Transition};

/// What a pending change does, with the names of people and devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeDescription {
    pub title: String,
    /// Further sentences that the approver has to read.
    pub notes: Vec<String>,
}

/// Describes a pending change. The values of settings are not included.
pub fn describe_change(
    store: &impl Store,
    change: &PendingChange,
) -> Result<ChangeDescription, StoreError> {
    let mut writer = Writer { store, notes: Vec::new() };
    // The summary of the remaining change, that of the clocks, names no person or device.
    let title = writer.title(&change.command.body)?.unwrap_or_else(|| change.summary.to_string());
    Ok(ChangeDescription { title, notes: writer.notes })
}

/// A renderer of names that collects the notes about the named people and devices.
struct Writer<'a, S> {
    store: &'a S,
    notes: Vec<String>,
}

impl<S: Store> Writer<'_, S> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands never wait")]
    fn title(&mut self, body: &CommandBody) -> Result<Option<String>, StoreError> {
        Ok(Some(match body {
            CommandBody::Grant { grantee, role, reach } => {
                let name = match grantee {
                    Grantee::Group(group) => format!("the members of {group}"),
                    person @ (Grantee::Operator(_) | Grantee::Login(_)) => {
                        self.people(&person.credential().into_iter().collect(), SAME_PERSON)?
                    }
                };
                self.notes.push(match reach.is_limited() {
                    true => {
                        format!("The role applies to the devices of {}.", listed(reach.groups()))
                    }
                    false => "The role applies to all devices.".to_owned(),
                });
                format!(
                    "Let {name} take part in approvals as {}",
                    role.to_string().replace('-', " ")
                )
            }
            CommandBody::LinkCredentials { credentials } => {
                let has_login = credentials.iter().any(|one| matches!(one, Actor::Oidc(_)));
                let names = self.people(credentials, "No longer the same person")?;
                format!(
                    "Count {names} as one person{}",
                    if has_login { "" } else { " without a login" }
                )
            }
            CommandBody::Allow { subject } => {
                let name = match subject {
                    DenialSubject::Identity(actor) => {
                        self.people(&[actor.clone()].into(), SAME_PERSON)?
                    }
                    DenialSubject::Certificate(hash) => format!("the certificate {hash}"),
                    DenialSubject::AgentCa(number) => format!("enrolment CA {number}"),
                };
                format!("Allow access again for {name}")
            }
            CommandBody::EraseUser(erase) => {
                self.notes.push(format!("Reason: {}", erase.reason));
                if !erase.person.logins.is_empty() {
                    let names = self.people(&erase.person.logins, SAME_PERSON)?;
                    self.notes.push(format!("The erasure includes {names}."));
                }
                format!("Erase the personal data of {}", erase.person.user)
            }
            CommandBody::SetDisclosurePolicy(set) => {
                if let Some(old) = policy_from(self.store)? {
                    let pairs = limits(&old.policy).into_iter().zip(limits(&set.policy));
                    for ((label, old), (_, new)) in pairs.filter(|(old, new)| old != new) {
                        self.notes.push(format!("{label}: from {old} to {new}"));
                    }
                }
                "Change the disclosure limits".to_owned()
            }
            CommandBody::EditSettings(edits) => {
                let groups = SettingEdit::groups(edits);
                let names: Vec<_> =
                    groups.iter().map(|one| one.as_str().replace('-', " ")).collect();
                format!("Change the {} settings", names.join(" and "))
            }
            _ => return self.device_title(body),
        }))
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands never wait")]
    fn device_title(&mut self, body: &CommandBody) -> Result<Option<String>, StoreError> {
        Ok(Some(match body {
            CommandBody::ChangeDeviceState(change) => {
                self.notes.push(format!("Reason: {}", change.reason));
                let is_hold = change.transition == Transition::LiftHold;
                let what = if is_hold { "Lift the legal hold" } else { "Remove the lost mark" };
                format!("{what} of {}", self.device(change.device)?)
            }
            CommandBody::AddToGroup { device, group } => {
                self.notes.push(format!("The help desk of {group} gains access to the keys."));
                let policy = policy_from(self.store)?;
                if !policy.is_some_and(|one| one.policy.requires_dual_control(group)) {
                    self.notes.push(format!("The group {group} is not under dual control."));
                }
                format!("Add {} to the group {group}", self.device(*device)?)
            }
            CommandBody::RemoveFromGroup { device, group } => {
                format!("Remove {} from the dual-control group {group}", self.device(*device)?)
            }
            CommandBody::MergeDevice { old, new, .. } => {
                self.notes.push("The groups of each gain access to the other's keys.".to_owned());
                format!("Merge {} into {}", self.device(*old)?, self.device(*new)?)
            }
            CommandBody::UnmergeDevice { old } => {
                format!("Undo the merge of {}", self.device(*old)?)
            }
            CommandBody::EndInheritance { volume, device } => {
                let name = device.map(|id| self.device(id)).transpose()?;
                let name = name.as_deref().unwrap_or("any device");
                format!("End the restrictions that {name} has from drive {:.8}", volume.to_string())
            }
            CommandBody::AssignUser(change) => {
                if !is_reported(self.store, change)? {
                    self.notes.push("The device has not reported this user.".to_owned());
                }
                format!("Assign the user {} to {}", change.user, self.device(change.device)?)
            }
            CommandBody::DeleteDevice { device, reason } => {
                self.notes.push(format!("Reason: {reason}"));
                let all = device_from(self.store, *device)?.map(|one| with_merged(self.store, one));
                for merged in all.transpose()?.iter().flatten().filter(|one| one.id != *device) {
                    let name = self.device(merged.id)?;
                    self.notes.push(format!("The merged record {name} is deleted too."));
                }
                format!("Delete {} and all its keys", self.device(*device)?)
            }
            _ => return Ok(None),
        }))
    }

    /// Returns the name of a device, and notes its restrictions.
    fn device(&mut self, id: DeviceId) -> Result<String, StoreError> {
        let name = match device_from(self.store, id)? {
            Some(device) if !device.host_name.is_empty() => device.host_name.to_string(),
            Some(_) | None => format!("unnamed device {:.8}", id.to_string()),
        };
        let restrictions = device_restrictions(self.store, id)?;
        if restrictions.lost.is_some() {
            self.notes.push(format!("{name} is marked as lost."));
        }
        if let Some(record) = policy_from(self.store)?
            && restrictions.groups.iter().any(|one| record.policy.requires_dual_control(one))
        {
            self.notes.push(format!("{name} is under dual control."));
        }
        Ok(name)
    }

    /// Returns the names of credentials, and notes those that are linked to them under `label`.
    fn people(&mut self, named: &BTreeSet<Actor>, label: &str) -> Result<String, StoreError> {
        let (mut names, mut linked) = (Vec::new(), BTreeSet::new());
        for actor in named {
            names.push(self.credential(actor)?);
            linked.extend(credentials_from(self.store, actor)?);
        }
        for other in linked.difference(named) {
            let name = self.credential(other)?;
            self.notes.push(format!("{label}: {name}"));
        }
        Ok(names.join(" and "))
    }

    fn credential(&mut self, actor: &Actor) -> Result<String, StoreError> {
        Ok(match actor {
            Actor::Operator(name) => format!("the certificate of {name}"),
            Actor::Node(id) => format!("server {id}"),
            Actor::Agent(id) => self.device(*id)?,
            Actor::Oidc(login) => {
                let id = login.subject();
                let Some(known) = known_login_from(self.store, actor)? else {
                    return Ok(format!("the unused login {id}"));
                };
                let name =
                    if known.display_name.is_empty() { id } else { known.display_name.as_str() };
                // People may be able to choose their names, but not their ID.
                if name != id && known.account_name.as_str() != id {
                    self.notes.push(format!("{name} has the ID {id} at the login provider."));
                }
                format!("the login of {name}")
            }
        })
    }
}

/// The label of a credential that is linked to one that a change names.
const SAME_PERSON: &str = "The same person";

fn listed<'a>(groups: impl Iterator<Item = &'a GroupName>) -> String {
    let names: Vec<_> = groups.map(GroupName::as_str).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

fn limits(policy: &DisclosurePolicy) -> [(&'static str, String); 5] {
    let parts = policy.parts();
    [
        ("Keys per person and hour", parts.requester_hour.to_string()),
        ("Keys per person and day", parts.requester_day.to_string()),
        ("Keys per hour in total", parts.cluster_hour.to_string()),
        ("Minutes for which an approval is valid", (parts.approval_ms / 60_000).to_string()),
        ("Groups under dual control", listed(parts.dual_control.iter())),
    ]
}
