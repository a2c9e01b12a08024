//! `holdfast.v1.SettingsService`: the replicated settings.

use holdfast_auth::Permit;
use holdfast_core::domain::{SettingKey, Settings};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::{CommandBody, query};

use super::api::{Api, serve};
use super::authorizer::{ChangeRequest, ask};
use super::decode;

serve! { settings_service_server::SettingsService {
    list_settings(ListSettingsRequest) -> ListSettingsResponse: ListSettings => settings;
    set_setting(SetSettingRequest) -> SetSettingResponse: SetSetting;
} }

impl Api {
    async fn settings(
        &self,
        permit: Permit,
        (): (),
    ) -> Result<v1::ListSettingsResponse, ServiceError> {
        let current = self.context.read_linearizable(&permit, query::settings).await?;
        let settings = SettingKey::ALL.map(|key| v1::Setting {
            key: key.to_string(),
            value: current.get(key).to_string(),
            default_value: Settings::default().get(key).to_string(),
            description: key.description().to_owned(),
        });
        Ok(v1::ListSettingsResponse { settings: settings.into() })
    }
}

ask!(v1::ListSettingsRequest, (), |_request| Ok(()));

ask!(v1::SetSettingRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::SetSetting(request.key.parse::<SettingKey>()?.parse(&request.value)?)))
});
