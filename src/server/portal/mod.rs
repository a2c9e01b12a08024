//! The portal: pages for a browser. Each server serves it, all under one name.
//!
//! It is a client of the public API within the same process, in the name of whoever is logged in. So it holds no rule, opens no key and
//! keeps nothing: who is logged in is part of the replicated state, and the next page may come from another server. A program that sends
//! `Accept: application/json` gets what the page is made of.

mod answer;
mod api;
mod approvals;
mod around;
mod disclose;
mod failover;
mod find;
mod frame;
mod login;
mod look;
mod own;
mod person;
mod place;
mod reports;
mod state;
mod words;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use holdfast_auth::Authorities;
use holdfast_auth::oidc::{LoginClient, Tokens};
use holdfast_core::tls::ConnectionCounters;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::grpc::Bearer;
use crate::service::{Context, ReportService, Sealing};

pub use api::Local;
pub use look::Look;
use place::Calls;

/// Largest form, in bytes.
const FORM_BYTES: usize = 16 * 1024;

/// What the portal is made of.
pub struct Portal {
    /// Its one address, such as `https://keys.example.org`.
    pub url: String,
    /// What users are told first; may be empty.
    pub notice: String,
    /// Telephone number or address of the help desk; may be empty.
    pub help_desk: String,
    /// What pages look like.
    pub look: Look,
    /// Proxies that say where calls come from.
    pub proxies: Vec<IpAddr>,
    /// Who is logged in, and what they may see.
    pub context: Arc<Context>,
    /// Who may vouch for operators' certificates.
    pub authorities: Arc<Authorities>,
    /// Checks access tokens.
    pub bearer: Bearer,
    /// The public API of this server.
    pub api: Local,
    /// Where people log in; without it only certificates are taken.
    pub provider: Option<Provider>,
    /// Whether this is the Internet-facing port, which serves only the pages for users.
    pub self_service_only: bool,
    /// The keyring of this server, for the health check.
    pub sealing: Arc<Sealing>,
    /// The table in which users' devices are looked up, for the health check.
    pub report_table: Arc<ReportService>,
    /// The time until which the port refuses connections, so that browsers try another server.
    pub paused_until: watch::Sender<Instant>,
    /// When a request was last aborted because this server was behind the cluster.
    pub watchdog_fired_at: Mutex<Option<Instant>>,
    /// The counters of the port.
    pub counters: Arc<PortCounters>,
}

/// Counters of one of the portal's ports since the start of the server.
#[derive(Debug, Default)]
pub struct PortCounters {
    /// Accepted and refused connections.
    pub connections: Arc<ConnectionCounters>,
    /// Connections that were closed because they reached the maximum age.
    pub expired: AtomicU64,
    /// Requests that were refused because their header was too large.
    pub oversized_headers: AtomicU64,
    /// Requests that the rate limiter refused.
    pub rate_limited: AtomicU64,
    /// Times that the port stopped listening to send browsers to another server.
    pub failovers: AtomicU64,
}

/// The provider that people log in at.
pub struct Provider {
    /// What is known of it.
    pub tokens: Arc<Tokens>,
    /// What it knows the portal by.
    pub client: LoginClient,
    /// The secret that it knows the portal by, if it wants one.
    pub secret: Option<Zeroizing<String>>,
}

/// Returns the routes of a port: all pages, or only those for users.
pub fn router(portal: Portal) -> Router {
    let portal = Arc::new(portal);
    let retry = from_fn_with_state(Arc::clone(&portal), failover::offer_retry);
    let pages = if portal.self_service_only {
        let own = Router::new().route("/", get(own::list)).merge(common()).route_layer(retry);
        let limiter = (Arc::<Calls>::default(), Arc::clone(&portal.counters));
        own.merge(health()).layer(from_fn_with_state(limiter, place::bound))
    } else {
        let menu = from_fn_with_state(Arc::clone(&portal), around::with_menu);
        staff().merge(common()).route_layer(retry).merge(health()).layer(menu)
    };
    served(pages, portal)
}

/// The pages of the help desk, of auditors and of administrators.
fn staff() -> Router<Arc<Portal>> {
    Router::new()
        .route("/", get(find::search))
        .route("/devices/{id}", get(state::device))
        .route("/keys/{id}", get(find::key))
        .route("/keys/{id}/disclose", post(disclose::key))
        .route("/keys/{id}/package", post(disclose::package))
        .route("/keys/{id}/approval", post(approvals::request))
        .route("/reports", get(reports::overview))
        .route("/reports/{name}", get(reports::one))
        .route("/audit", get(reports::audit))
        .route("/cluster", get(state::cluster))
        .route("/access", get(state::access))
        .route("/policies", get(state::policies))
        .route("/approvals", get(approvals::list))
        .route("/approvals/{number}", get(approvals::one).post(approvals::decide))
}

/// The health check, and the request with which a browser leaves an unhealthy server.
fn health() -> Router<Arc<Portal>> {
    Router::new().route("/healthz", get(failover::health)).route("/failover", post(failover::leave))
}

/// What both have: keys of one's own devices, and logging in.
fn common() -> Router<Arc<Portal>> {
    Router::new()
        .route("/me", get(own::list))
        .route("/me/keys/{id}", post(own::disclose))
        .route("/login", get(login::begin))
        .route(login::ANSWER, get(login::finish))
        .route("/logout", post(login::out))
        .route("/portal.css", get(answer::style))
        .route("/portal.js", get(answer::script))
        .route("/logo", get(answer::logo))
}

/// Around all pages.
fn served(pages: Router<Arc<Portal>>, portal: Arc<Portal>) -> Router {
    pages
        .layer(DefaultBodyLimit::max(FORM_BYTES))
        .layer(from_fn_with_state(Arc::clone(&portal), around::each))
        .with_state(portal)
}
