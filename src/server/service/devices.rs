//! Devices and their groups, for those whose grants reach them.

use std::collections::BTreeSet;

use holdfast_auth::Permit;
use holdfast_core::domain::{CompliancePolicy, DeviceId, GroupName, Text, Timestamp, User, limits};
use holdfast_replication::storage::view::View;
use holdfast_state::query::{self, Judged};
use holdfast_state::{Device, ExemptionRecord, StoreError};

use super::context::ReadPoint;
use super::{Context, ServiceError};

/// Devices that one call looks at to find those of some groups.
const LOOKED_AT: usize = 10_000;

/// A device, and the groups that it is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownDevice {
    /// The device with its volumes.
    pub device: Device,
    /// Its groups.
    pub groups: BTreeSet<GroupName>,
    /// Whether it meets its policy.
    pub judged: Judged,
}

impl KnownDevice {
    fn judge(
        view: &View,
        policy: &CompliancePolicy,
        (device, groups): (Device, BTreeSet<GroupName>),
        now: Timestamp,
    ) -> Result<Self, StoreError> {
        let judged = query::verdict(view, &device, (policy, &groups), now)?;
        Ok(Self { device, groups, judged })
    }
}

/// Some devices of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevicePage {
    /// In the order of their ids.
    pub devices: Vec<KnownDevice>,
    /// The last one that was looked at, if there were more to look at than one call may.
    pub looked_to: Option<DeviceId>,
    /// Where they were read.
    pub read: ReadPoint,
}

impl Context {
    /// Reads the newest state about one device.
    ///
    /// # Errors
    /// If the caller's grants don't reach the device, no quorum answers, or the local store fails.
    pub async fn see_device<T: Send + 'static>(
        &self,
        permit: &Permit,
        device: DeviceId,
        read: impl FnOnce(&View) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.read_permitted(permit, false).await?;
        self.check_reach(permit, device)?;
        self.scan(read).await
    }

    /// Exemptions in the order of [`query::exemptions`]. Whoever is limited to groups sees those that were asked for at a device within reach.
    ///
    /// # Errors
    /// If no quorum answers, or the local store fails.
    pub async fn exemptions(
        &self,
        permit: &Permit,
        after: Option<(Option<DeviceId>, User)>,
        limit: usize,
    ) -> Result<Vec<ExemptionRecord>, ServiceError> {
        self.read_permitted(permit, false).await?;
        let reach = self.reach(permit)?;
        self.scan(move |view| {
            if !reach.is_limited() {
                return query::exemptions(view, after.as_ref(), limit);
            }
            let most = usize::try_from(limits::EXEMPTIONS).unwrap_or(usize::MAX);
            let mut found = Vec::new();
            for exemption in query::exemptions(view, after.as_ref(), most)? {
                let Some(device) = exemption.device else { continue };
                if found.len() < limit && reach.covers(&query::groups_of(view, device)?) {
                    found.push(exemption);
                }
            }
            Ok(found)
        })
        .await
    }

    /// A device with its volumes. Linearizable by one read barrier, and not audited: it shows no secret.
    ///
    /// # Errors
    /// [`ServiceError::NoSuchDevice`]; if the caller's grants don't reach the device, whether there is one or not; or if no quorum
    /// answers, unless `stale`.
    pub async fn device(
        &self,
        permit: &Permit,
        device: DeviceId,
        stale: bool,
    ) -> Result<(KnownDevice, ReadPoint), ServiceError> {
        let read = self.read_permitted(permit, stale).await?;
        self.check_reach(permit, device)?;
        let view = self.consensus().view();
        let groups = query::groups_of(view, device)?;
        let device = query::device(view, device)?.ok_or(ServiceError::NoSuchDevice)?;
        let (_, policy) = query::compliance_policy(view)?;
        Ok((KnownDevice::judge(view, &policy, (device, groups), self.now())?, read))
    }

    /// At most `limit` devices that the caller's grants reach, in the order of their ids, after `after`: all of them, or those of
    /// a group, and of a host name.
    ///
    /// # Errors
    /// If the caller's grants don't reach the group, or no quorum answers, unless `stale`.
    pub async fn devices(
        &self,
        permit: &Permit,
        (after, limit): (Option<DeviceId>, usize),
        (group, host_name): (Option<GroupName>, Option<Text>),
        stale: bool,
    ) -> Result<DevicePage, ServiceError> {
        let read = self.read_permitted(permit, stale).await?;
        let reach = self.reach(permit)?;
        let all = group.is_none() && host_name.is_none() && !reach.is_limited();
        if group.as_ref().is_some_and(|group| !reach.includes(group)) {
            return Err(self.outside(permit));
        }
        let wanted = move |groups: &BTreeSet<GroupName>| match &group {
            Some(group) => groups.contains(group),
            None => reach.covers(groups),
        };
        let now = self.now();
        let found = self.scan(move |view| {
            let most = if all { limit } else { LOOKED_AT.max(limit) };
            let named = host_name.as_ref().map(Text::as_str);
            let (found, looked_to) = query::devices_in(view, after, (limit, most), named, wanted)?;
            let (_, policy) = query::compliance_policy(view)?;
            let judge = |found| KnownDevice::judge(view, &policy, found, now);
            Ok((found.into_iter().map(judge).collect::<Result<_, _>>()?, looked_to))
        });
        let (devices, looked_to) = found.await?;
        Ok(DevicePage { devices, looked_to, read })
    }
}
