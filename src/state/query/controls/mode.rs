//! The queries by which the two modes decide.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, DeviceId, KeyVersion, Mode, Role, SettingGroup, limits};

use super::restrictions::{Restrictions, device_restrictions, restrictions};
use crate::query::access::grants::{grants_from, is_still_administrator};
use crate::query::access::people::{
    credentials_from, group_members, is_current_login, two_people_refusal,
};
use crate::query::devices::named_groups::groups_without_self_service;
use crate::query::devices::volumes::volumes_of_device;
use crate::query::{
    Source, imports_from, merge_family, policy_from, referenced_key, settings_from,
};
use crate::records::KeyRef;
use crate::{Rejection, Store, StoreError};

/// Returns whether there are two administrators who can approve each other's changes. A login has
/// the groups with which it was last used, and counts only while its provider is configured.
pub fn has_two_administrators(store: &impl Store) -> Result<bool, StoreError> {
    has_two_administrators_from(store, &BTreeSet::new())
}

/// Like [`has_two_administrators`], but the credentials in `ignored` do not count.
pub(crate) fn has_two_administrators_from(
    source: &impl Source,
    ignored: &BTreeSet<Actor>,
) -> Result<bool, StoreError> {
    let mut candidates = BTreeSet::new();
    for grant in grants_from(source, &[])?.iter().filter(|one| one.role == Role::Administrator) {
        match grant.grantee.credential() {
            Some(credential) => candidates.extend(credentials_from(source, &credential)?),
            None => candidates.extend(group_members(source)?),
        }
    }
    let settings = settings_from(source, &[SettingGroup::Login])?;
    let mut found = Vec::new();
    for one in candidates {
        let is_usable =
            is_current_login(&settings, &one).is_none_or(|is| is && settings.has_login());
        if is_usable && !ignored.contains(&one) && is_still_administrator(source, &one)? {
            for other in &found {
                if two_people_refusal(source, other, &one)?.is_none() {
                    return Ok(true);
                }
            }
            found.push(one);
        }
    }
    Ok(false)
}

/// Returns why `approver` cannot approve a disclosure to `requester`, or `None` if they can.
pub(crate) fn approval_refusal(
    source: &impl Source,
    mode: Mode,
    requester: &Actor,
    approver: &Actor,
    is_administrator: bool,
) -> Result<Option<Rejection>, StoreError> {
    match mode {
        Mode::TwoPerson => two_people_refusal(source, requester, approver),
        Mode::Standard => {
            let is_own = credentials_from(source, requester)?.contains(approver);
            Ok((is_own && !is_administrator).then_some(Rejection::SecondPersonRequired))
        }
    }
}

/// A reason why a device or one of its keys counts as restricted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RestrictionKind {
    Lost,
    DualControl,
    Unplaced,
    Hold,
    NoSelfService,
    /// The device has too many keys to examine them all.
    Unknown,
}

/// Returns the restrictions of a device and of all its keys, including those of merged records.
pub(crate) fn restriction_kinds(
    source: &impl Source,
    id: DeviceId,
) -> Result<BTreeSet<RestrictionKind>, StoreError> {
    let (mut all, mut kinds) = (vec![device_restrictions(source, id)?], BTreeSet::new());
    // Removable volumes, imports and foreign keys can have restrictions that their device lacks.
    for device in merge_family(source, id)? {
        let limit = limits::MAX_EXAMINED_KEYS;
        let volumes = volumes_of_device(source, &device, None, limit + 1)?;
        let imports = imports_from(source, device.id, None, limit + 1)?;
        let (mut foreign, mut next) = (Vec::new(), device.foreign_key);
        while let Some(at) = next.filter(|_| foreign.len() <= limit) {
            next = referenced_key(source, at)?.previous;
            foreign.push(at);
        }
        // A key that an operator has escrowed is restricted by its own id, even under a newer one.
        let mut superseded: Vec<KeyRef> = Vec::new();
        for newest in volumes.iter().filter_map(|one| one.key) {
            let mut older = referenced_key(source, newest)?.previous;
            while let Some(at) = older.filter(|_| superseded.len() <= limit) {
                let key = referenced_key(source, at)?;
                superseded.extend(key.is_imported().then_some(at));
                older = key.previous;
            }
        }
        let longest = volumes.len().max(imports.len()).max(foreign.len()).max(superseded.len());
        kinds.extend((longest > limit).then_some(RestrictionKind::Unknown));
        let imported = |protector| KeyRef { protector, version: KeyVersion::IMPORTED };
        let own = volumes.iter().filter_map(|one| one.key).chain(foreign).chain(superseded);
        for at in own.chain(imports.into_iter().map(imported)) {
            all.push(restrictions(source, &referenced_key(source, at)?)?);
        }
    }
    kinds.extend(kinds_of(source, all)?);
    Ok(kinds)
}

/// Returns the reasons for which any of these restrictions takes effect.
pub(crate) fn kinds_of(
    source: &impl Source,
    all: impl IntoIterator<Item = Restrictions>,
) -> Result<BTreeSet<RestrictionKind>, StoreError> {
    let mut kinds = BTreeSet::new();
    let policy = policy_from(source)?.map(|record| record.policy).unwrap_or_default();
    let excluded = groups_without_self_service(source)?;
    for one in all {
        let has_dual_control = one.groups.iter().any(|group| policy.requires_dual_control(group));
        for (kind, applies) in [
            (RestrictionKind::Lost, one.lost.is_some()),
            (RestrictionKind::DualControl, has_dual_control),
            (RestrictionKind::Unplaced, one.unplaced),
            (RestrictionKind::Hold, one.hold.is_some()),
            (RestrictionKind::NoSelfService, one.excludes_self_service(&excluded)),
        ] {
            kinds.extend(applies.then_some(kind));
        }
    }
    Ok(kinds)
}
