//! Connects the portal to this server's API and use cases.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::directory::Account;
use holdfast_auth::oidc::TokenRejection;
use holdfast_auth::{
    Authorities, Caller, Decidable, LoggedIn, Operation, SessionKey, identify_cached,
};
use holdfast_client::rpc::{self, OutgoingMessage};
use holdfast_core::domain::{
    Actor, ApprovalId, AuditRecord, ClusterId, DeviceScope, Expiry, Role, SettingGroup, Timestamp,
    UserDomains,
};
use holdfast_core::tls::PeerCertificates;
use holdfast_core::wording::Wording;
use holdfast_portal::{Backend, Refund};
use holdfast_service::{Context, ReportService, Sealing, ServiceError, Usage, WaitingExemptions};
use http::HeaderMap;
use tonic::service::Routes;
use tonic::{Result, Status, Streaming};

use crate::Server;
use crate::grpc::{BearerAuthLayer, CallGuard, Observed, approvals_from, on_behalf_of};
use crate::mailer::{AddressBook, CurrentDirectory};

/// This server, as far as the portal may use it.
pub(super) struct LocalBackend {
    api: Observed<CallGuard<Routes>>,
    bearer: BearerAuthLayer,
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    sealing: Arc<Sealing>,
    reports: Arc<ReportService>,
    waiting_exemptions: WaitingExemptions,
    directory: CurrentDirectory,
}

impl LocalBackend {
    pub(super) fn new(
        server: &Server,
        api: Observed<CallGuard<Routes>>,
        bearer: BearerAuthLayer,
        directory: CurrentDirectory,
    ) -> Self {
        Self {
            api,
            bearer,
            context: Arc::clone(&server.context),
            authorities: Arc::clone(&server.credentials.authorities),
            sealing: Arc::clone(&server.sealing),
            reports: Arc::clone(&server.reports),
            waiting_exemptions: WaitingExemptions::default(),
            directory,
        }
    }

    /// Converts the error of a use case to that of the API.
    fn convert<T>(&self, result: Result<T, ServiceError>) -> Result<T> {
        result.map_err(|error| self.bearer.status(&error))
    }
}

#[tonic::async_trait]
impl Backend for LocalBackend {
    async fn unary(
        &self,
        caller: &Arc<Caller>,
        path: &'static str,
        request: OutgoingMessage,
    ) -> Result<Bytes> {
        Ok(rpc::unary(self.api.clone(), path, on_behalf_of(caller, request)).await?.into_inner())
    }

    async fn server_streaming(
        &self,
        caller: &Arc<Caller>,
        path: &'static str,
        request: OutgoingMessage,
    ) -> Result<Streaming<Bytes>> {
        let request = on_behalf_of(caller, request);
        Ok(rpc::server_streaming(self.api.clone(), path, request).await?.into_inner())
    }

    fn authorize(&self, caller: &Caller, operation: Operation) -> Result<()> {
        let allow_stale = true;
        self.convert(self.context.permit(caller, operation, None, None, allow_stale))?;
        Ok(())
    }

    fn scope(&self, caller: &Caller, operation: Operation) -> Result<DeviceScope> {
        let allow_stale = true;
        let permit =
            self.convert(self.context.permit(caller, operation, None, None, allow_stale))?;
        self.convert(self.context.scope(&permit))
    }

    fn approvals_from(&self, first: ApprovalId) -> String {
        approvals_from(first)
    }

    fn cluster(&self) -> ClusterId {
        self.context.cluster()
    }

    fn now(&self) -> Timestamp {
        self.context.now()
    }

    fn cluster_time(&self) -> Timestamp {
        self.context.cluster_time()
    }

    async fn check_caught_up(&self) -> Result<()> {
        self.convert(self.context.check_caught_up().await)
    }

    async fn check_can_disclose(&self) -> Result<()> {
        // The report table must be ready too, because users' devices are looked up in it.
        self.convert(self.reports.check_ready())?;
        self.convert(self.context.check_can_disclose(&self.sealing).await)
    }

    fn identify(&self, peer: &PeerCertificates) -> Result<Arc<Caller>> {
        identify_cached(peer, &self.authorities, self.cluster(), self.now())
            .map_err(|error| self.bearer.status(&ServiceError::from(error)))
    }

    async fn authenticate_headers(
        &self,
        headers: &mut HeaderMap,
        peer: &PeerCertificates,
    ) -> Option<Result<Arc<Caller>>> {
        self.bearer.authenticate_headers(headers, peer).await
    }

    fn resolve_groups(&self, caller: Caller) -> Result<Caller> {
        self.convert(self.context.resolve_groups(caller))
    }

    async fn record_login(&self, caller: &Caller) -> Result<()> {
        self.convert(self.context.record_login(caller).await)
    }

    fn reject_login(&self, rejection: TokenRejection, remote: SocketAddr) -> Status {
        self.bearer.reject_login(rejection, remote)
    }

    fn count_refused_login(
        &self,
        account: Option<&Caller>,
        address: IpAddr,
        is_self_service: bool,
        reason: &'static str,
    ) {
        self.context.count_refused_login(account, address, is_self_service, reason);
    }

    fn reserve_login_failure(
        &self,
        remote: SocketAddr,
        is_self_service: bool,
    ) -> Option<Refund<'_>> {
        let failure = self.context.reserve_login_failure(remote, is_self_service).ok()?;
        Some(Box::new(move || failure.refund()))
    }

    async fn count_login_attempt(&self, account: &Account, is_self_service: bool) -> Result<bool> {
        self.convert(self.context.count_login_attempt(account, is_self_service).await)
    }

    async fn clear_login_attempts(&self, account: &Caller) -> Result<()> {
        self.convert(self.context.clear_login_attempts(account).await)
    }

    async fn session(&self, key: &SessionKey) -> Result<Option<LoggedIn>> {
        self.convert(self.context.session(key).await)
    }

    async fn keep_session(&self, caller: &Caller, known: Option<SessionKey>) -> Result<SessionKey> {
        self.convert(self.context.keep_session(caller, known).await)
    }

    async fn renew_session(&self, caller: &Caller, key: &SessionKey) -> Result<bool> {
        self.convert(self.context.renew_session(caller, key).await)
    }

    async fn end_session(&self, key: &SessionKey) -> Result<Option<Actor>> {
        self.convert(self.context.end_session(key).await)
    }

    async fn start_command_line_session(
        &self,
        caller: &Caller,
        challenge: &[u8; 32],
    ) -> Result<String> {
        self.convert(self.context.start_command_line_session(caller, challenge).await)
    }

    async fn use_login_link(
        &self,
        user: &Actor,
        link: &str,
        remote: SocketAddr,
    ) -> Result<Option<SessionKey>> {
        self.convert(self.context.use_login_link(user, link, remote).await)
    }

    fn roles(&self, caller: &Caller) -> Result<BTreeSet<Role>> {
        self.convert(self.context.roles(caller))
    }

    fn decidable(&self, caller: &Caller) -> Result<Decidable> {
        self.convert(self.context.decidable(caller, &self.waiting_exemptions))
    }

    fn mass_recovery_until(&self) -> Result<Option<Timestamp>> {
        self.convert(self.context.mass_recovery_until())
    }

    fn observe_certificate(&self, caller: &Caller) -> Option<Expiry> {
        self.context.operator_certificates().observe(caller, Usage::Browser)
    }

    fn display_name(&self, actor: &Actor, at: Timestamp) -> Result<String> {
        self.convert(self.context.display_name(actor, at))
    }

    fn wording(&self, record: &AuditRecord) -> Result<Wording> {
        self.convert(self.context.wording(record))
    }

    fn login_name(&self, actor: &Actor) -> Result<String> {
        self.convert(self.context.login_name(actor))
    }

    fn user_domains(&self) -> Result<UserDomains> {
        self.convert(self.context.user_domains())
    }

    fn exemption_capacity(&self) -> Result<u64> {
        self.convert(self.context.exemption_capacity())
    }

    async fn deciders(&self) -> Result<Vec<Actor>> {
        self.convert(self.context.deciders(None).await)
    }

    fn sends_mail(&self) -> Result<bool> {
        let settings = self.convert(self.context.settings_of(SettingGroup::Mail))?;
        Ok(settings.has_group(SettingGroup::Mail))
    }

    async fn mail_addresses(&self, people: &[Actor]) -> Result<Vec<Vec<String>>> {
        let settings = self.convert(self.context.settings_of(SettingGroup::Mail))?;
        let book = AddressBook::read(&settings, Some(self.directory.clone())).map_err(|error| {
            self.bearer.status(&ServiceError::from(crate::config::field_error(error)))
        })?;

        let addresses = self.convert(book.of_staff(&self.context, people).await)?;
        Ok(addresses
            .iter()
            .map(|mailboxes| mailboxes.iter().map(ToString::to_string).collect())
            .collect())
    }
}
