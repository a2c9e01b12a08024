//! Compliance: reports of devices, the policy, and exemptions from it.

use holdfast_core::domain::{DeviceId, User};
use holdfast_proto::v1;
use holdfast_proto::v1::compliance_service_client::ComplianceServiceClient;
use holdfast_proto::v1::policy_service_client::PolicyServiceClient;

use super::error::ClientError;
use super::pages::{self, PAGE};
use super::wire;
use super::{Client, new_request_id};

impl Client {
    /// Replaces the calling device's compliance report. A request id is made if the message has none.
    ///
    /// # Errors
    /// If a field is not well-formed, the device is not the caller's, or no server answers.
    pub async fn report_compliance(
        &self,
        mut report: v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        if report.request_id.is_empty() {
            report.request_id = new_request_id();
        }
        self.call(&report, |channel, request| async move {
            ComplianceServiceClient::new(channel).report_compliance(request).await
        })
        .await
    }

    /// Sets the compliance policy in the place of a version of it, 0 for the first. Answers whether it is another one than before.
    ///
    /// # Errors
    /// If it is not well-formed, somebody else has set one meanwhile, the caller is no administrator, or no server answers.
    pub async fn set_compliance_policy(
        &self,
        replaces: u64,
        policy: &str,
    ) -> Result<bool, ClientError> {
        let message = v1::SetCompliancePolicyRequest {
            request_id: new_request_id(),
            replaces,
            policy: policy.to_owned(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                PolicyServiceClient::new(channel).set_compliance_policy(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Versions of the compliance policy, the newest first: all that are kept, or the newest alone. None if nobody has set one.
    ///
    /// # Errors
    /// If the caller may not read them, or no server answers.
    pub async fn compliance_policies(
        &self,
        newest_alone: bool,
    ) -> Result<Vec<v1::CompliancePolicy>, ClientError> {
        let page_size = if newest_alone { 1 } else { PAGE };
        pages::all(|page_token| async move {
            let message = v1::ListCompliancePoliciesRequest { page_size, page_token };
            let page = self.read(&message, |channel, request| async move {
                PolicyServiceClient::new(channel).list_compliance_policies(request).await
            });
            let page = page.await?;
            let next = if newest_alone { String::new() } else { page.next_page_token };
            Ok((page.policies, next))
        })
        .await
    }

    /// Asks for an exemption of a user, who may use a device. Answers whether nobody had asked before.
    ///
    /// # Errors
    /// If the caller may not, or no server answers.
    pub async fn request_exemption(
        &self,
        user: &User,
        device: Option<DeviceId>,
        reason: &str,
    ) -> Result<bool, ClientError> {
        let message = v1::RequestExemptionRequest {
            request_id: new_request_id(),
            user: Some(wire::user(user)),
            device_id: device.map(|device| device.to_string()).unwrap_or_default(),
            reason: reason.to_owned(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                PolicyServiceClient::new(channel).request_exemption(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Approves an exemption of a user for so many days, or refuses it where there are none.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers.
    pub async fn decide_exemption(
        &self,
        user: &User,
        days: Option<u32>,
        reason: &str,
    ) -> Result<(), ClientError> {
        let message = v1::DecideExemptionRequest {
            request_id: new_request_id(),
            user: Some(wire::user(user)),
            approve: days.is_some(),
            days: days.unwrap_or_default(),
            reason: reason.to_owned(),
        };
        let answer = self.call(&message, |channel, request| async move {
            PolicyServiceClient::new(channel).decide_exemption(request).await
        });
        answer.await.map(drop)
    }

    /// All exemptions, in the order of their users.
    ///
    /// # Errors
    /// If the caller may not read them, or no server answers.
    pub async fn exemptions(&self) -> Result<Vec<v1::Exemption>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListExemptionsRequest { page_size: PAGE, page_token };
            let page = self.read(&message, |channel, request| async move {
                PolicyServiceClient::new(channel).list_exemptions(request).await
            });
            let page = page.await?;
            Ok((page.exemptions, page.next_page_token))
        })
        .await
    }
}
