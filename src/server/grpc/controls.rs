//! `holdfast.v1.DisclosureControlService`: the limits on disclosures.

pub(super) mod change;

use std::collections::BTreeSet;

use holdfast_auth::Permit;
use holdfast_core::domain::{
    Actor, ApprovalId, DisclosurePolicy, FieldError, GroupName, KeyVersion, PolicyParts,
    ProtectorId, RequestId, limits,
};
use holdfast_proto::v1;
use holdfast_state::{
    Accepted, ApprovalState, CommandBody, DecideApproval, MassRecovery, RequestApproval,
    SetDisclosurePolicy, StartMassRecovery,
};

use super::api::{Api, handlers};
use super::authorizer::{ApiRequest, ChangeRequest, parser};
use super::page::{Page, token_after};
use super::{decode, encode};
use holdfast_service::{DisclosureStatus, ListedApproval, ServiceError};

handlers! {
    RequestApproval(RequestApprovalRequest) => request_approval;
    DecideApproval(DecideApprovalRequest) => decide_approval;
    ListApprovals(ListApprovalsRequest) => list_approvals;
    GetDisclosureStatus(GetDisclosureStatusRequest) => get_disclosure_status;
    SetDisclosurePolicy(SetDisclosurePolicyRequest);
    StartMassRecovery(StartMassRecoveryRequest);
    EndMassRecovery(EndMassRecoveryRequest) => end_mass_recovery;
}

impl Api {
    async fn request_approval(
        &self,
        permit: Permit,
        (id, command): ChangeRequest,
    ) -> Result<v1::RequestApprovalResponse, ServiceError> {
        let answer = self.context.propose(&permit, id, command).await?;
        let Accepted::ApprovalRequested { id, expires_at } = answer.accepted else {
            return Err(ServiceError::Unexpected("a request for approval has another answer"));
        };

        Ok(v1::RequestApprovalResponse {
            approval_id: id.get(),
            expires_at_ms: expires_at.as_millis(),
            position: Some(encode::position(answer.position)),
        })
    }

    async fn decide_approval(
        &self,
        permit: Permit,
        (id, decide): (RequestId, DecideApproval),
    ) -> Result<v1::DecideApprovalResponse, ServiceError> {
        let (until, position) = self.context.decide_approval(&permit, id, decide).await?;
        let expires_at_ms = encode::millis(until);
        let position = Some(encode::position(position));
        Ok(v1::DecideApprovalResponse { expires_at_ms, position })
    }

    async fn list_approvals(
        &self,
        permit: Permit,
        page: Page<ApprovalId>,
    ) -> Result<v1::ListApprovalsResponse, ServiceError> {
        let listed_approvals = self.context.approvals(&permit, page.after, page.limit()).await?;
        let now = self.context.cluster_time();

        let mut messages = Vec::new();
        for entry @ ListedApproval { approval, .. } in &listed_approvals {
            let mut message = encode_approval(entry);
            if now < approval.expires_at {
                message.requester_name =
                    self.context.display_name(&approval.requester, approval.requested_at)?;
            }
            messages.push((approval.id, message));
        }

        let (approvals, next_page_token) =
            page.cut(&messages, |(_, message)| message.clone(), |(id, _)| *id);
        Ok(v1::ListApprovalsResponse { approvals, next_page_token })
    }

    async fn get_disclosure_status(
        &self,
        permit: Permit,
        (): (),
    ) -> Result<v1::GetDisclosureStatusResponse, ServiceError> {
        Ok(encode_status(&self.context.disclosure_status(&permit).await?))
    }

    async fn end_mass_recovery(
        &self,
        permit: Permit,
        (id, end): ChangeRequest,
    ) -> Result<v1::EndMassRecoveryResponse, ServiceError> {
        let position = self.context.change(&permit, id, end).await?.position;
        Ok(v1::EndMassRecoveryResponse { position: Some(encode::position(position)) })
    }
}

impl ApiRequest for v1::RequestApprovalRequest {
    type Parsed = ChangeRequest;

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        let id = decode::request_id(&self.request_id)?;
        let command = RequestApproval {
            protector: decode::id("protector_id", &self.protector_id)?,
            version: KeyVersion::new(self.version),
            reason: decode::reason(self.reason)?,
            user: self.user.map(decode::named_user).transpose()?,
            ticket: decode::name("ticket", self.ticket)?,
        };
        Ok((id, CommandBody::RequestApproval(command)))
    }

    fn key(&self) -> Option<ProtectorId> {
        self.protector_id.parse().ok()
    }
}

parser!(v1::DecideApprovalRequest, (RequestId, DecideApproval), |request| {
    let id = decode::request_id(&request.request_id)?;
    let decide = DecideApproval {
        approval: ApprovalId::new(request.approval_id)?,
        approve: request.approve,
        only_if_waiting: request.only_if_waiting,
        reason: decode::name("reason", request.reason)?,
    };
    Ok((id, decide))
});

parser!(v1::ListApprovalsRequest, Page<ApprovalId>, |request| {
    Ok(Page::read(request.page_size, &request.page_token)?)
});

parser!(v1::GetDisclosureStatusRequest, (), |_request| Ok(()));

parser!(v1::SetDisclosurePolicyRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let policy = decode::required("policy", request.policy)?;

    let path = "policy.dual_control_groups";
    // Check the length before building the set, which removes duplicates.
    decode::check_max_len(path, &policy.dual_control_groups, limits::MAX_DUAL_CONTROL_GROUPS)?;
    let dual_control: BTreeSet<GroupName> = policy
        .dual_control_groups
        .iter()
        .enumerate()
        .map(|(i, name)| decode::id(format!("{path}[{i}]"), name))
        .collect::<Result<_, _>>()?;

    let parts = PolicyParts {
        requester_hour: policy.requester_per_hour,
        requester_day: policy.requester_per_day,
        cluster_hour: policy.cluster_per_hour,
        approval_ms: policy.approval_ms,
        dual_control,
    };
    let policy = DisclosurePolicy::new(parts).map_err(|error| {
        let field = format!("policy.{}", error.field);
        FieldError::new(field, error.problem)
    })?;

    let set = SetDisclosurePolicy { revision: request.revision, policy };
    Ok((id, CommandBody::SetDisclosurePolicy(set)))
});

parser!(v1::StartMassRecoveryRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let duration_ms = request.duration_ms;
    if !limits::MASS_RECOVERY_MS.contains(&duration_ms) {
        return Err(FieldError::new("duration_ms", "must be from five minutes to 24 hours").into());
    }

    let start = StartMassRecovery { duration_ms, reason: decode::required_reason(request.reason)? };
    Ok((id, CommandBody::StartMassRecovery(start)))
});

parser!(v1::EndMassRecoveryRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::EndMassRecovery(decode_mass_recovery_number(request.number)?)))
});

/// Returns the page token that makes ListApprovals start at the approval request `first`.
pub fn approvals_from(first: ApprovalId) -> String {
    let before = ApprovalId::new(first.get().saturating_sub(1));
    before.map(|before| token_after(&before)).unwrap_or_default()
}

/// Validates the number that identifies a mass recovery in a request, which must be 1 or more.
fn decode_mass_recovery_number(number: u64) -> Result<u64, FieldError> {
    if number == 0 { Err(FieldError::new("number", "must be 1 or more")) } else { Ok(number) }
}

fn encode_approval(listed: &ListedApproval) -> v1::Approval {
    use v1::ApprovalState as State;
    let ListedApproval { approval, lost, host_name, keys } = listed;
    let (state, used_at) = match approval.state {
        ApprovalState::Pending => (State::Pending, None),
        ApprovalState::Approved => (State::Approved, None),
        ApprovalState::Denied => (State::Denied, None),
        ApprovalState::Used { at } => (State::Used, Some(at)),
    };
    let decision = approval.decision.as_ref();

    v1::Approval {
        approval_id: approval.id.get(),
        protector_id: approval.key.protector.to_string(),
        version: approval.key.version.get(),
        keys: keys.iter().map(encode::named_key).collect(),
        device_id: approval.device.to_string(),
        device_lost: lost.as_ref().map(encode::mark),
        volume_id: approval.volume.to_string(),
        host_name: host_name.to_string(),
        requester_name: String::new(),
        requester: approval.requester.to_string(),
        requested_at_ms: approval.requested_at.as_millis(),
        reason: Some(v1::Reason {
            code: approval.reason.code().to_owned(),
            text: approval.reason.text().to_owned(),
        }),
        user: approval.user.as_ref().map(encode::user),
        ticket: approval.ticket.to_string(),
        state: state.into(),
        expires_at_ms: approval.expires_at.as_millis(),
        decided_by: decision.map(|decision| decision.by.to_string()).unwrap_or_default(),
        decided_at_ms: encode::millis(decision.map(|decision| decision.at)),
        decision: decision.map(|decision| decision.reason.to_string()).unwrap_or_default(),
        used_at_ms: encode::millis(used_at),
    }
}

fn encode_status(status: &DisclosureStatus) -> v1::GetDisclosureStatusResponse {
    v1::GetDisclosureStatusResponse {
        policy: Some(encode_policy(&status.policy.policy)),
        revision: status.policy.revision,
        set_by: status.policy.set_by.to_string(),
        set_at_ms: status.policy.set_at.as_millis(),
        mass_recovery: status.mass_recovery.as_ref().map(encode_mass_recovery),
        time_ms: status.time.as_millis(),
        two_person_mode: status.mode.is_two_person(),
        has_two_administrators: status.has_two_administrators,
    }
}

fn encode_policy(policy: &DisclosurePolicy) -> v1::DisclosurePolicy {
    let parts = policy.parts();
    v1::DisclosurePolicy {
        requester_per_hour: parts.requester_hour,
        requester_per_day: parts.requester_day,
        cluster_per_hour: parts.cluster_hour,
        approval_ms: parts.approval_ms,
        dual_control_groups: parts.dual_control.iter().map(ToString::to_string).collect(),
    }
}

fn encode_mass_recovery(recovery: &MassRecovery) -> v1::MassRecovery {
    let (ended_by, ended_at) = recovery.ended.clone().unzip();
    v1::MassRecovery {
        number: recovery.number,
        reason: recovery.reason.to_string(),
        started_by: recovery.started_by.to_string(),
        started_at_ms: recovery.started_at.as_millis(),
        approved_by: recovery.approved_by.as_ref().map(Actor::to_string).unwrap_or_default(),
        until_ms: encode::millis(recovery.until()),
        ended_by: ended_by.as_ref().map(Actor::to_string).unwrap_or_default(),
        ended_at_ms: encode::millis(ended_at),
    }
}
