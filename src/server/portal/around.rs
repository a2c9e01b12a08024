//! Around every page: the one name of the portal, what keeps browsers from being tricked, and how failures look.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_core::domain::limits;
use holdfast_core::tls::PeerCertificates;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, REFERRER_POLICY, SET_COOKIE,
    STRICT_TRANSPORT_SECURITY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::Portal;
use super::answer::Failure;
use super::failover::HEALTH_PATH;
use super::frame::Frame;
use super::person::{Cookie, FormToken, Known, cookie, wants_json};
use super::place::{ViaProxy, place};

/// Nothing from elsewhere, no script or style within pages, and no page within another.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
);
/// Content type of the errors that axum's extractors produce.
const ROUTER_ERROR_TYPE: &str = "text/plain; charset=utf-8";
const HEADERS: [(HeaderName, HeaderValue); 5] = [
    // One year. Without `includeSubDomains`, because other services may use names below this one.
    (STRICT_TRANSPORT_SECURITY, HeaderValue::from_static("max-age=31536000")),
    (CONTENT_SECURITY_POLICY, POLICY),
    (REFERRER_POLICY, HeaderValue::from_static("same-origin")),
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        HeaderValue::from_static("same-origin"),
    ),
];

pub(super) async fn each(
    State(portal): State<Arc<Portal>>,
    mut request: Request,
    next: Next,
) -> Response {
    let json = wants_json(request.headers());
    let (token, new) = match cookie(request.headers(), Cookie::Form) {
        Some(token) => (token, false),
        None => (holdfast_core::runtime::draw_uuid().simple().to_string(), true),
    };
    request.extensions_mut().insert(FormToken(token.clone()));
    if let Some(peer) = request.extensions().get::<PeerCertificates>() {
        let place = place(request.headers(), peer.remote(), &portal.proxies);
        let via_proxy = portal.proxies.contains(&peer.remote().ip().to_canonical());
        let peer = peer.clone().seen_at(place);
        request.extensions_mut().insert(ViaProxy(via_proxy));
        request.extensions_mut().insert(peer);
    }
    // Load balancers send their health checks to an address, not to the portal's name.
    let is_health_check = request.uri().path() == HEALTH_PATH;
    let answered = match refusal(&portal, request.headers()).filter(|_| !is_health_check) {
        Some(failure) => Err(failure),
        None => tokio::time::timeout(limits::REQUEST_TIME, next.run(request)).await.map_err(|_| {
            let message = "this took too long; whether it was done is not known";
            Failure::new(StatusCode::GATEWAY_TIMEOUT, "OUTCOME_UNKNOWN", message)
        }),
    };
    let mut response = match answered {
        Ok(response) => shown(response, json),
        Err(failure) => failure.show(json, Frame::default()),
    };
    let headers = response.headers_mut();
    headers.extend(HEADERS);
    // A page may show a key, and who is logged in.
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    if new && !json {
        headers.append(SET_COOKIE, Cookie::Form.set(&token));
    }
    response
}

/// Gives the page of a failure the menu of whoever asked, and tells them who could let them in.
pub(super) async fn with_menu(
    State(portal): State<Arc<Portal>>,
    mut request: Request,
    next: Next,
) -> Response {
    let Known(known) = Known::default();
    request.extensions_mut().insert(Known(Arc::clone(&known)));
    let mut response = next.run(request).await;
    if let Some(person) = known.get().filter(|person| !person.json)
        && let Some(failure) = response.extensions_mut().get_mut::<Failure>()
        && let Ok(frame) = portal.frame(person)
    {
        failure.speak_to(person.caller.actor());
        response.extensions_mut().insert(frame);
    }
    response
}

/// A failure as a page, whoever it comes from.
fn shown(mut response: Response, json: bool) -> Response {
    if let Some(failure) = response.extensions_mut().remove::<Failure>() {
        return failure.show(json, response.extensions_mut().remove().unwrap_or_default());
    }
    let status = response.status();
    // Only the router's own errors are replaced. A handler's response has a body of its own.
    let is_own = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind != ROUTER_ERROR_TYPE);
    if is_own || (!status.is_client_error() && !status.is_server_error()) {
        return response;
    }
    let what = status.canonical_reason().unwrap_or("it failed");
    let reason = what.to_uppercase().replace([' ', '-'], "_");
    let mut shown =
        Failure::new(status, &reason, format!("{what}: there is no such page or form here"))
            .show(json, Frame::default());
    // Which methods there are, for one.
    let kept = response.headers().iter().filter(|(name, _)| *name == http::header::ALLOW);
    shown.headers_mut().extend(kept.map(|(name, value)| (name.clone(), value.clone())));
    shown
}

/// Why a request is not answered at all.
fn refusal(portal: &Portal, headers: &HeaderMap) -> Option<Failure> {
    let purpose = headers.get("sec-purpose").and_then(|purpose| purpose.to_str().ok());
    if purpose.is_some_and(|purpose| purpose.contains("prefetch")) {
        // A search is on record, and a login can be finished once.
        let message = "pages are not loaded ahead";
        return Some(Failure::new(StatusCode::SERVICE_UNAVAILABLE, "PREFETCH", message));
    }
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let own = portal.url.strip_prefix("https://").unwrap_or_default();
    (!host.eq_ignore_ascii_case(own)).then(|| {
        let message = format!("this portal has one address: {}", portal.url);
        Failure::new(StatusCode::MISDIRECTED_REQUEST, "OTHER_HOST", message)
    })
}
