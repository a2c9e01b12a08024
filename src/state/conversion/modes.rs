//! Chooses the mode of a backup of 0.1.0, in which a grant could still lack its confirmation.

use holdfast_core::domain::{Actor, DeviceScope, Grantee, Mode, Role};
use prost::Message as _;

use crate::query::{corruption_error, denied_by, policy_from};
use crate::txn::Txn;
use crate::{CodecError, Grant, StateMeta, Store, StoreError, Table, codec};

/// A grant that did not count for approvals in 0.1.0, or did so only for some devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnconfirmedGrant {
    pub grant: Grant,
    /// The devices for which the grant is now fully effective; `None` if it was dropped.
    pub kept: Option<DeviceScope>,
}

/// The fields that a stored grant had only in 0.1.0.
#[derive(prost::Message)]
struct Confirmation {
    #[prost(bool, tag = "1020")]
    is_confirmed: bool,
    #[prost(string, repeated, tag = "1021")]
    groups: Vec<String>,
}

fn confirmed_scope(value: &[u8]) -> Result<Option<DeviceScope>, CodecError> {
    let stored = Confirmation::decode(value).map_err(CodecError::Malformed)?;
    let groups = stored.groups.iter().map(|name| name.parse()).collect::<Result<Vec<_>, _>>()?;
    Ok(stored.is_confirmed.then_some(DeviceScope::of(groups)?))
}

/// Sets two-person mode if a group has dual control, and then keeps only the confirmed part of each
/// grant, because the rest may be a second identity of one administrator.
pub(super) fn convert(store: &impl Store) -> Result<Vec<UnconfirmedGrant>, StoreError> {
    let (mut txn, mut meta) = (Txn::new(store), StateMeta::load(store)?);
    let has_dual_control = policy_from(store)?.is_some_and(|one| one.policy.has_dual_control());
    meta.mode = Mode::from_flag(has_dual_control);
    let (mut all, mut restorers) = (Vec::new(), Vec::new());
    for (key, value) in store.scan(Table::Grants, &[], &[], usize::MAX)? {
        let grant: Grant = codec::decode(&key, &value).map_err(corruption_error(Table::Grants))?;
        let confirmed = confirmed_scope(&value).map_err(corruption_error(Table::Grants))?;
        if let (Grantee::Operator(name), Role::Administrator) = (&grant.grantee, grant.role)
            && denied_by(store, &Actor::Operator(name.clone()), None)?.is_none()
        {
            restorers.push((confirmed.is_none(), grant.granted_at, key.clone()));
        }
        all.push((key, grant, confirmed));
    }
    // Nobody could restore the backup without an administrator who has a certificate. If none is
    // confirmed, the oldest one stays.
    let restorer = restorers.into_iter().min().map(|(_, _, key)| key);
    let mut unconfirmed = Vec::new();
    for (key, grant, confirmed) in all {
        let was_confirmed = confirmed.as_ref() == Some(&grant.reach);
        let stays = !has_dual_control || restorer.as_ref() == Some(&key);
        let kept = if stays { Some(grant.reach.clone()) } else { confirmed };
        match kept.clone() {
            Some(reach) => {
                txn.put(Table::Grants, &key, codec::encode(&Grant { reach, ..grant.clone() }))?
            }
            None => txn.remove(Table::Grants, &key)?,
        }
        unconfirmed.extend((!was_confirmed).then_some(UnconfirmedGrant { grant, kept }));
    }
    txn.commit(&mut meta)?;
    Ok(unconfirmed)
}

#[cfg(test)]
mod tests {
    use crate::testing::*;

    #[test]
    fn a_backup_without_a_confirmed_administrator_keeps_one() {
        // The current records lack the confirmation, like unconfirmed ones of 0.1.0.
        let mut rig = Rig::ready();
        rig.enact(set_policy(0, |parts| parts.dual_control = [group_name("vip")].into()));
        let listed = super::convert(rig.store()).unwrap();
        let kept = listed.iter().filter(|one| one.kept.is_some());
        assert_eq!(kept.map(|one| one.grant.grantee.to_string()).collect::<Vec<_>>(), [ROOT]);
        assert_eq!(crate::query::grants(rig.store(), None, 9).unwrap().len(), 1);
    }
}
