//! Warns before a certificate or CA expires. The warning is logged daily once a person has to act,
//! and hourly in the last three days.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::{Expiry, Timestamp};

use super::tls_reload::TlsReloader;
use super::validity::{ExpiryStage, LongLivedCertificates};
use holdfast_service::Context;

const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Number of hourly expiry checks between two warnings about a certificate whose renewal is due but
/// whose expiry is not imminent.
const CHECKS_PER_DAY: u64 = 24;

/// Returns whether to log a certificate's approaching expiry at hourly check number `check`,
/// counted from server startup.
const fn is_due(stage: ExpiryStage, check: u64) -> bool {
    match stage {
        ExpiryStage::Distant => false,
        ExpiryStage::RenewalDue => check.is_multiple_of(CHECKS_PER_DAY),
        ExpiryStage::Imminent => true,
    }
}

/// Periodically checks the certificates that this server depends on for expiry.
pub(super) async fn watch(context: Arc<Context>, renewal: Arc<TlsReloader>) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    for check in 0.. {
        tick.tick().await;
        let now = context.now();

        let leaf = renewal.leaf();
        let expiry = Expiry::of_leaf(leaf.not_before, leaf.not_after);
        log_expiry("this server's certificate", expiry, now, check);
        if let Some(portal) = renewal.portal_expiry() {
            log_expiry("the portal's certificate", portal, now, check);
        }

        // Skip this check if the state store has failed. Other code logs that failure and stops the
        // node.
        let Ok(certificates) = LongLivedCertificates::load(&context, renewal.authorities()) else {
            continue;
        };
        match certificates.signer {
            Some(Ok(validity)) => log_expiry(SIGNER_DESCRIPTION, validity.long_lived(), now, check),
            Some(Err(error)) => {
                tracing::error!(
                    %error,
                    event = "certificate.escrow_signer_rejected",
                    "devices refuse the escrow signer's certificate, and can't escrow: run \
                     holdfast escrow-key renew-signer"
                );
            }
            None => {}
        }

        for (name, validity) in certificates.cas {
            log_expiry(
                &format!("the {name} CA, or one of several,"),
                validity.long_lived(),
                now,
                check,
            );
        }
    }
}

/// Description of the escrow signer's certificate in log messages, with the command that renews it.
const SIGNER_DESCRIPTION: &str =
    "the escrow signer's certificate (holdfast escrow-key renew-signer)";

fn log_expiry(subject: &str, expiry: Expiry, now: Timestamp, check: u64) {
    let stage = ExpiryStage::of(expiry, now);
    if !is_due(stage, check) {
        return;
    }

    let until = expiry.not_after;
    let hours = until.as_millis().saturating_sub(now.as_millis()) / 3_600_000;
    if stage == ExpiryStage::Imminent {
        let state = if until < now { "has expired" } else { "expires soon" };
        tracing::error!(
            hours,
            %until,
            event = "certificate.expiry_imminent",
            "{subject} {state}: renew it now"
        );
    } else {
        tracing::warn!(
            hours,
            %until,
            event = "certificate.renewal_due",
            "{subject} has to be renewed"
        );
    }
}

#[cfg(test)]
mod tests;
