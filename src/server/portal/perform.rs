//! Turns the form of an action into its call of the API, which checks every rule.

use holdfast_client::setup_file::SetupFile;
use holdfast_client::wire;
use holdfast_core::crypto::{EnrolmentToken, system_rng};
use holdfast_core::domain::{DAY_MS, FieldError, User};
use holdfast_proto::v1;
use holdfast_proto::v1::issue_token_request::Binding;
use http::StatusCode;

use super::Portal;
use super::params::Params;
use super::person::PortalUser;
use super::response::Failure;

const MINUTE_MS: u64 = 60_000;

/// One call of the API for a submitted form.
pub(super) struct Call<'a> {
    pub(super) portal: &'a Portal,
    pub(super) person: &'a PortalUser,
    pub(super) form: &'a Params,
    pub(super) request_id: String,
}

/// Sends a request with the call's request id and the given fields, and returns the response.
macro_rules! send {
    ($call:ident, $request:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let message = v1::$request { request_id: $call.request_id.clone(), $($field $(: $value)?),* };
        $call.portal.call($call.person, message).await?
    }};
}

/// Returns the error for an action that does not exist.
pub(super) fn unknown_action() -> Failure {
    Failure::new(StatusCode::NOT_FOUND, "NOT_FOUND", "There is no such action.")
}

impl Call<'_> {
    /// Takes an action on one device. Returns whether anything changed.
    pub(super) async fn on_device(&self, action: &str, device_id: String) -> Result<bool, Failure> {
        let (call, reason, group) = (self, self.form.text("reason"), self.form.text("group"));
        let (user, volume_id) = (None, self.form.text("volume_id"));
        Ok(match action {
            "rotate" => {
                send!(call, OrderRotationRequest { device_id, volume_id: String::new() }).changed
            }
            "group-add" => send!(call, AddDeviceToGroupRequest { device_id, group }).changed,
            "group-remove" => {
                send!(call, RemoveDeviceFromGroupRequest { device_id, group }).changed
            }
            "exempt" => {
                let (approve, days) = (true, self.form.number("days")?);
                send!(
                    call,
                    DecideExemptionRequest { user, device_id, volume_id, approve, days, reason }
                )
                .changed
            }
            "exemption-request" => {
                send!(
                    call,
                    RequestExemptionRequest { user, device_id, volume_id: String::new(), reason }
                )
                .changed
            }
            "user-add" | "user-remove" => self.change_user(action, device_id).await?,
            _ => self.change_state(action, device_id).await?,
        })
    }

    async fn change_state(&self, action: &str, device_id: String) -> Result<bool, Failure> {
        let (call, reason) = (self, self.form.text("reason"));
        Ok(match action {
            "lost" => send!(call, MarkDeviceLostRequest { device_id, reason }).changed,
            "found" => send!(call, MarkDeviceFoundRequest { device_id, reason }).changed,
            "retire" => send!(call, RetireDeviceRequest { device_id, reason }).changed,
            "hold" => send!(call, PlaceHoldRequest { device_id, reason }).changed,
            "lift-hold" => send!(call, LiftHoldRequest { device_id, reason }).changed,
            "unmerge" => send!(call, UnmergeDeviceRequest { old_device_id: device_id }).changed,
            "merge" => {
                let new_device_id = self.merge_target(&device_id).await?;
                send!(call, MergeDeviceRequest { old_device_id: device_id, new_device_id }).changed
            }
            _ => return Err(unknown_action()),
        })
    }

    /// Returns the id of the one other device that the field `into` names.
    async fn merge_target(&self, old: &str) -> Result<String, Failure> {
        let search = self.form.text("into");
        if uuid::Uuid::try_parse(&search).is_ok() {
            return Ok(search);
        }
        if search.is_empty() {
            return Err(FieldError::new("into", "must not be empty").into());
        }
        let request = v1::ListDevicesRequest { search, ..Default::default() };
        let found = self.portal.call(self.person, request).await?;
        let mut others = found.devices.into_iter().filter(|device| device.device_id != old);
        let problem = match (others.next(), others.next()) {
            (Some(only), None) if found.next_page_token.is_empty() => return Ok(only.device_id),
            (None, _) => "no other device has this name or serial number",
            _ => "several devices match; enter the device ID from the page of the right one",
        };
        Err(FieldError::new("into", problem).into())
    }

    /// Assigns a user to the device's current installation, or removes one from it.
    async fn change_user(&self, action: &str, device_id: String) -> Result<bool, Failure> {
        let (call, user) = (self, self.user()?);
        let installation = self.portal.installation(self.person, &device_id).await?;
        let none =
            || FieldError::new("user", "the device has not reported yet, so it has no users");
        let installation_id = installation.ok_or_else(none)?.installation_id;
        Ok(if action == "user-add" {
            send!(call, AssignUserRequest { device_id, installation_id, user }).changed
        } else {
            send!(call, RemoveUserRequest { device_id, installation_id, user }).changed
        })
    }

    fn user(&self) -> Result<Option<v1::User>, FieldError> {
        match self.form.get("user") {
            "" => Ok(None),
            name => Ok(Some(wire::user(&name.parse::<User>()?))),
        }
    }

    /// Takes an action that is not about the selected devices. Returns whether anything changed.
    pub(super) async fn on_cluster(&self, action: &str) -> Result<bool, Failure> {
        let (call, form) = (self, self.form);
        let (reason, operator, subject) =
            (form.text("reason"), form.text("operator"), form.text("subject"));
        let role = form.named("role", ("ROLE", v1::Role::from_str_name))?;
        Ok(match action {
            "token-revoke" => {
                send!(call, RevokeTokenRequest { token_id: form.text("token_id") }).changed
            }
            "exempt-user" | "exemption-approve" | "exemption-deny" => {
                let (user, days) = (self.user()?, form.number("days")?);
                let (device_id, volume_id) = (form.text("device_id"), form.text("volume_id"));
                let approve = action != "exemption-deny";
                send!(
                    call,
                    DecideExemptionRequest { user, device_id, volume_id, approve, days, reason }
                )
                .changed
            }
            "grant" => {
                send!(call, GrantRoleRequest { operator, role, groups: form.list("groups") })
                    .changed
            }
            "revoke" => send!(call, RevokeRoleRequest { operator, role }).changed,
            "deny" => send!(call, DenyCertificateRequest { subject, reason }).changed,
            "allow" => send!(call, AllowCertificateRequest { subject }).changed,
            "setting" => {
                let changes =
                    vec![v1::SettingChange { key: form.text("key"), value: form.text("value") }];
                send!(call, SetSettingsRequest { changes, dry_run: false }).changed
            }
            _ => self.change_controls(action).await?,
        })
    }

    async fn change_controls(&self, action: &str) -> Result<bool, Failure> {
        let (call, form) = (self, self.form);
        let number = form.number("number")?;
        match action {
            "change-approve" => {
                send!(call, ApproveChangeRequest { change_id: number });
            }
            "change-cancel" => {
                send!(call, CancelChangeRequest { change_id: number });
            }
            "mass-recovery" => {
                let duration_ms = form.number::<u64>("hours")?.saturating_mul(60 * MINUTE_MS);
                send!(
                    call,
                    ProposeMassRecoveryRequest { duration_ms, reason: form.text("reason") }
                );
            }
            "mass-recovery-confirm" => {
                send!(call, ConfirmMassRecoveryRequest { number });
            }
            "mass-recovery-end" => {
                send!(call, EndMassRecoveryRequest { number });
            }
            "quotas" => {
                let policy = Some(v1::DisclosurePolicy {
                    requester_per_hour: form.number("requester_per_hour")?,
                    requester_per_day: form.number("requester_per_day")?,
                    cluster_per_hour: form.number("cluster_per_hour")?,
                    approval_ms: form.number::<u64>("approval_minutes")?.saturating_mul(MINUTE_MS),
                    dual_control_groups: form.list("dual_control_groups"),
                });
                let revision = form.number("revision")?;
                return Ok(send!(call, SetDisclosurePolicyRequest { revision, policy }).changed);
            }
            _ => return Err(unknown_action()),
        }
        Ok(true)
    }

    /// Issues an enrolment token, and returns its set-up file. The token's secret exists only in
    /// this response, so every submission issues a new token under a new request id.
    pub(super) async fn setup_file(&self, for_device: bool) -> Result<SetupFile, Failure> {
        let (form, token) = (self.form, EnrolmentToken::generate(&mut system_rng()));
        let binding = if for_device {
            Binding::DeviceId(form.text("device_id"))
        } else {
            Binding::Group(v1::TokenGroup {
                name: form.text("group"),
                count: form.number("count")?,
            })
        };
        let request = v1::IssueTokenRequest {
            request_id: holdfast_core::runtime::random_uuid().to_string(),
            token_id: token.id().to_string(),
            digest: token.digest().to_vec().into(),
            ttl_ms: form.number::<u64>("days")?.saturating_mul(DAY_MS),
            binding: Some(binding),
        };
        let issued = self.portal.call(self.person, request).await?;
        Ok(SetupFile::new(token, &self.portal.authorities.node(), &issued)?)
    }
}
