//! The output about the conversion of a backup of 0.1.0.

use holdfast_client::console::{TextOutput, dash};
use holdfast_state::conversion::Conversion;
use serde::Serialize;

/// The results of a conversion that an administrator has to act on.
#[derive(Serialize)]
pub(crate) struct ConversionView {
    shared_devices: Vec<SharedDeviceView>,
    unconfirmed_grants: Vec<GrantView>,
}

#[derive(Serialize)]
struct GrantView {
    grantee: String,
    role: String,
    /// The devices for which the role was granted.
    granted: String,
    /// The devices for which the grant is now fully effective; `None` if it was dropped.
    kept: Option<String>,
}

#[derive(Serialize)]
struct SharedDeviceView {
    device_id: String,
    host_names: Vec<String>,
    /// The groups that no longer give access to the record's keys.
    lost_groups: Vec<String>,
}

impl From<&Conversion> for ConversionView {
    fn from(conversion: &Conversion) -> Self {
        let shared = conversion.shared_devices.iter().map(|device| SharedDeviceView {
            device_id: device.id.to_string(),
            host_names: device.host_names.iter().map(ToString::to_string).collect(),
            lost_groups: device.lost_groups.iter().map(ToString::to_string).collect(),
        });
        let grants = conversion.unconfirmed_grants.iter().map(|one| GrantView {
            grantee: one.grant.grantee.to_string(),
            role: one.grant.role.to_string(),
            granted: one.grant.reach.to_string(),
            kept: one.kept.as_ref().map(ToString::to_string),
        });
        Self { shared_devices: shared.collect(), unconfirmed_grants: grants.collect() }
    }
}

impl ConversionView {
    /// Appends the results to the text output.
    pub(crate) fn add_to(&self, mut output: TextOutput) -> TextOutput {
        if !self.shared_devices.is_empty() {
            let rows = self.shared_devices.iter().map(|device| {
                [
                    device.device_id.clone(),
                    dash(&device.host_names.join(", ")),
                    dash(&device.lost_groups.join(", ")),
                ]
            });
            output = output
                .line("WARNING: these device ids were enrolled more than once in 0.1.0. Their records keep their keys and restrictions, but lose self-service and the groups of their tokens. Each of their machines needs the current agent and a new token (see \"Upgrade from 0.1.0\" in the manual):")
                .table(["device", "host names", "lost groups"], rows);
        }
        if !self.unconfirmed_grants.is_empty() {
            let rows = self.unconfirmed_grants.iter().map(|one| {
                let now = match &one.kept {
                    Some(scope) => format!("fully effective for {scope}"),
                    None => "dropped".to_owned(),
                };
                [one.grantee.clone(), one.role.clone(), one.granted.clone(), now]
            });
            output = output
                .line("WARNING: these grants were not confirmed in 0.1.0. Revoke those that you do not want, and repeat those that are missing:")
                .table(["grantee", "role", "granted for", "now"], rows);
        }
        output
    }
}
