//! What the portal needs from the server that it runs in.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::body::Bytes;
use holdfast_auth::directory::Account;
use holdfast_auth::oidc::TokenRejection;
use holdfast_auth::{Caller, Decidable, LoggedIn, Operation, SessionKey};
use holdfast_client::rpc::OutgoingMessage;
use holdfast_core::domain::{
    Actor, ApprovalId, AuditRecord, ClusterId, DeviceScope, Expiry, Role, Timestamp, UserDomains,
};
use holdfast_core::tls::PeerCertificates;
use holdfast_core::wording::Wording;
use http::HeaderMap;
use tonic::{Result, Status, Streaming};

/// Stops counting a login as a failure of its address, because it was not a wrong guess.
pub type Refund<'a> = Box<dyn FnOnce() + Send + 'a>;

/// The portal's only access to a server. Devices, keys and all changes to them go through the calls
/// of the public API. The other methods authenticate people, or supply menus, names and notices,
/// for which they need no majority. Errors are those of the API.
#[tonic::async_trait]
pub trait Backend: Send + Sync {
    // The public API, with the same metrics and per-caller limits as on the client port.

    /// Calls a unary RPC on behalf of `caller`.
    async fn unary(
        &self,
        caller: &Arc<Caller>,
        path: &'static str,
        request: OutgoingMessage,
    ) -> Result<Bytes>;
    /// Calls a server-streaming RPC on behalf of `caller`.
    async fn server_streaming(
        &self,
        caller: &Arc<Caller>,
        path: &'static str,
        request: OutgoingMessage,
    ) -> Result<Streaming<Bytes>>;
    /// Authorises an operation without performing it. A refusal is audited.
    fn authorize(&self, caller: &Caller, operation: Operation) -> Result<()>;
    /// Returns the devices on which `caller` may perform an operation.
    fn scope(&self, caller: &Caller, operation: Operation) -> Result<DeviceScope>;
    /// Returns the page token that makes `ListApprovals` start at the request `first`.
    fn approvals_from(&self, first: ApprovalId) -> String;

    // The server.

    /// Returns the id of the cluster.
    fn cluster(&self) -> ClusterId;
    /// Returns the time of this server's clock.
    fn now(&self) -> Timestamp;
    /// Returns the time by which sessions and approvals expire.
    fn cluster_time(&self) -> Timestamp;
    /// Checks that this server reaches a majority and applies its entries.
    async fn check_caught_up(&self) -> Result<()>;
    /// Checks that this server can disclose keys, to the help desk and to users.
    async fn check_can_disclose(&self) -> Result<()>;

    // Authentication.

    /// Returns the holder of a connection's certificate.
    fn identify(&self, peer: &PeerCertificates) -> Result<Arc<Caller>>;
    /// Removes the bearer token from `headers` and authenticates it; `None` if there is no token.
    async fn authenticate_headers(
        &self,
        headers: &mut HeaderMap,
        peer: &PeerCertificates,
    ) -> Option<Result<Arc<Caller>>>;
    /// Reduces the groups of a login to those that have a role.
    fn resolve_groups(&self, caller: Caller) -> Result<Caller>;
    /// Records a login without access, so that an administrator can grant it a role.
    async fn record_login(&self, caller: &Caller) -> Result<()>;
    /// Counts a login whose claims were rejected, and returns its error.
    fn reject_login(&self, rejection: TokenRejection, remote: SocketAddr) -> Status;
    /// Counts a refused login for the audit log, under the account if there is one.
    fn count_refused_login(
        &self,
        account: Option<&Caller>,
        address: IpAddr,
        is_self_service: bool,
        reason: &'static str,
    );
    /// Counts a login as a failure of its address in advance; `None` if the address has too many.
    fn reserve_login_failure(
        &self,
        remote: SocketAddr,
        is_self_service: bool,
    ) -> Option<Refund<'_>>;
    /// Counts a password attempt for `account`. Returns false if the password must not be sent to
    /// the directory.
    async fn count_login_attempt(&self, account: &Account, is_self_service: bool) -> Result<bool>;
    /// Resets the counts of an account whose password was accepted.
    async fn clear_login_attempts(&self, account: &Caller) -> Result<()>;

    // Sessions.

    /// Returns the user of a valid session.
    async fn session(&self, key: &SessionKey) -> Result<Option<LoggedIn>>;
    /// Renews the session `known` of a user who has just authenticated, or starts a new one.
    async fn keep_session(&self, caller: &Caller, known: Option<SessionKey>) -> Result<SessionKey>;
    /// Stores the current roles of a session's user. Returns false if it is not their session.
    async fn renew_session(&self, caller: &Caller, key: &SessionKey) -> Result<bool>;
    /// Ends a session, and returns its user.
    async fn end_session(&self, key: &SessionKey) -> Result<Option<Actor>>;
    /// Starts a session for `holdfast login`, and returns the server's half of its access token.
    async fn start_command_line_session(
        &self,
        caller: &Caller,
        challenge: &[u8; 32],
    ) -> Result<String>;
    /// Exchanges a valid login link of `user` for a session.
    async fn use_login_link(
        &self,
        user: &Actor,
        link: &str,
        remote: SocketAddr,
    ) -> Result<Option<SessionKey>>;

    // Menus, names and notices. These values are only displayed, and never decide about access.

    /// Returns the caller's roles.
    fn roles(&self, caller: &Caller) -> Result<BTreeSet<Role>>;
    /// Returns the waiting requests that the caller can decide.
    fn decidable(&self, caller: &Caller) -> Result<Decidable>;
    /// Returns the end of the mass recovery that is in force.
    fn mass_recovery_until(&self) -> Result<Option<Timestamp>>;
    /// Notes that a browser uses the caller's certificate, and returns its expiry.
    fn observe_certificate(&self, caller: &Caller) -> Option<Expiry>;
    /// Returns the display name with which a person acted at a time.
    fn display_name(&self, actor: &Actor, at: Timestamp) -> Result<String>;
    /// Returns the renderer of an audit record, with the names of the identities in the record.
    fn wording(&self, record: &AuditRecord) -> Result<Wording>;
    /// Returns the display name with which a login was last used.
    fn login_name(&self, actor: &Actor) -> Result<String>;
    /// Returns the rule that compares the domains of users.
    fn user_domains(&self) -> Result<UserDomains>;
    /// Returns how many more exemptions the cluster can store.
    fn exemption_capacity(&self) -> Result<u64>;
    /// Returns one credential of each person who decides requests.
    async fn deciders(&self) -> Result<Vec<Actor>>;
    /// Returns whether mail is set up.
    fn sends_mail(&self) -> Result<bool>;
    /// Returns the addresses to which each person's mail is sent.
    async fn mail_addresses(&self, people: &[Actor]) -> Result<Vec<Vec<String>>>;
}
