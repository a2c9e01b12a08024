//! Compliance: agents report the state of their volumes.

use holdfast_auth::Permit;
use holdfast_core::domain::{Actor, DeviceId, ProtectorId, RequestId, Timestamp, VolumeId};
use holdfast_state::{
    Accepted, CommandBody, KeyRef, PolicyVersion, Position, ReportCompliance, query,
};

use super::{Context, ServiceError};

/// What the agent should do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reported {
    /// Volumes whose newest key was disclosed and has to be rotated.
    pub rotation_due: Vec<VolumeId>,
    /// The newest key of each of the device's volumes; `None` if none was escrowed.
    pub newest: Vec<(VolumeId, Option<KeyRef>)>,
    /// Recovery passwords that were disclosed though they are not the newest keys: the agent removes them.
    pub exposed: Vec<ProtectorId>,
    /// Whether the device should renew its certificate now: there is a newer CA of devices than that which signed it, or other machines go
    /// by the device's id as well.
    pub renew: bool,
    /// What is wanted of the device, as a section of a policy.
    pub policy: String,
    /// Entry that stored the report.
    pub position: Position,
}

/// A version of the compliance policy, as far as the caller may see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisiblePolicy {
    /// Its number, from 1.
    pub version: u64,
    /// The policy in TOML.
    pub text: String,
    /// Whether comments and the sections of groups outside the caller's grants are left out.
    pub filtered: bool,
    /// Who set it.
    pub set_by: Actor,
    /// When it was set.
    pub set_at: Timestamp,
}

impl Context {
    /// Returns at most `limit` versions of the compliance policy, the newest first, from the newest
    /// or below the version `before`. A caller who is limited to groups sees only their rules.
    ///
    /// # Errors
    /// If no quorum answers, or the local store fails.
    pub async fn compliance_policies(
        &self,
        permit: &Permit,
        before: Option<u64>,
        limit: usize,
    ) -> Result<Vec<VisiblePolicy>, ServiceError> {
        self.read_permitted(permit, false).await?;
        let reach = self.reach(permit)?;
        let filtered = reach.is_limited();
        let visible = move |policy: PolicyVersion| {
            let text = match filtered {
                // Rendered from the rules, because comments may describe other groups.
                true => query::parsed_policy(&policy)?.within(&reach).to_string(),
                false => policy.text.as_str().to_owned(),
            };
            let PolicyVersion { version, set_by, set_at, .. } = policy;
            Ok(VisiblePolicy { version, text, filtered, set_by, set_at })
        };
        self.scan(move |view| {
            query::compliance_policies(view, before, limit)?.into_iter().map(visible).collect()
        })
        .await
    }

    /// Replaces the device's last report.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it is stored.
    pub async fn report(
        &self,
        permit: &Permit,
        request_id: RequestId,
        report: ReportCompliance,
    ) -> Result<Reported, ServiceError> {
        let device = report.device;
        let moves = query::moves(self.consensus().view(), permit.caller().certificate())?;
        let body = CommandBody::ReportCompliance(report);
        let answer = self.propose(permit, request_id, body).await?;
        let Accepted::Reported { rotation_due, newest, shared, exposed } = answer.accepted else {
            return Err(ServiceError::Unexpected("a report has another answer"));
        };
        let (renew, policy) = (moves || shared, self.policy_of(device)?);
        Ok(Reported { rotation_due, newest, exposed, renew, policy, position: answer.position })
    }

    /// What is wanted of a device, by what this node has applied: an old policy is replaced by the next report.
    fn policy_of(&self, device: DeviceId) -> Result<String, ServiceError> {
        let view = self.consensus().view();
        let (_, policy) = query::compliance_policy(view)?;
        let rules = policy.of(&query::groups_of(view, device)?).rules;
        let lines = rules.entries().into_iter().map(|(key, value)| format!("{key} = {value}\n"));
        Ok(lines.collect())
    }
}
