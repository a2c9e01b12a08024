//! Limits the connections that come through a proxy for devices, which may face the internet.

use holdfast_auth::{Authorities, Operation, identify_cached};
use holdfast_core::domain::Actor;
use holdfast_core::tls::PeerCertificates;
use holdfast_service::{Context, ServiceError};

use super::observe::is_health_check;

/// Checks a call that arrives through a proxy for devices: the caller must be a device, and the RPC
/// must be meant for devices. Enrolment calls never get here, because an outer layer serves them. A
/// call with a token is refused without checking the token, so that the response does not reveal
/// whether the token is valid.
pub(in crate::grpc) fn check(
    context: &Context,
    authorities: &Authorities,
    peer: &PeerCertificates,
    path: &str,
    has_token: bool,
) -> Result<(), ServiceError> {
    let caller = if peer.chain().is_empty() {
        None
    } else {
        Some(identify_cached(peer, authorities, context.cluster(), context.now())?)
    };

    let is_device = caller.as_ref().is_some_and(|caller| matches!(caller.actor(), Actor::Agent(_)));
    if is_device && !has_token && is_device_call(path) {
        return Ok(());
    }

    Err(context.refuse_proxied(caller.as_deref(), peer.remote().ip().to_canonical()))
}

/// Returns true if an agent with a valid certificate may call the RPC at `path`.
fn is_device_call(path: &str) -> bool {
    if is_health_check(path) {
        return true;
    }

    let Some(rest) = path.strip_prefix("/holdfast.v1.") else { return false };
    let Some((_service, method)) = rest.split_once('/') else { return false };
    Operation::ALL
        .iter()
        .find(|operation| operation.name() == method)
        .is_some_and(|operation| operation.is_for_devices())
}
