//! The page that verifies the hash chain of the audit log.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::IntoResponse as _;
use futures::TryStreamExt as _;
use holdfast_client::ChainVerifier;
use holdfast_core::domain::AuditPosition;
use holdfast_proto::v1;
use tokio::time::Instant;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::cell::{Cell, Link, Tone};
use crate::response::HandlerResult;

/// Maximum time for which the portal verifies the hash chain. It is below the time limit of a
/// request, so that the page can still show a partial result.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Recomputes the hash chain of the stored audit log, and shows the result.
pub(crate) async fn verify(State(portal): State<Arc<Portal>>, person: PortalUser) -> HandlerResult {
    let intro = "The hash of each record is computed again and compared with the next record.";
    let (mut page, head) =
        portal.audit_page(&person, "Verification of the audit log", intro).await?;

    let start = head.archived.unwrap_or_default();
    let end = head.head.unwrap_or_default();
    // If no records were archived, the start hash is empty. The chain then starts with the default
    // hash of all zeros.
    let hash = start.hash.as_ref().try_into().unwrap_or_default();
    let mut chain = ChainVerifier::after(AuditPosition { sequence: start.sequence, hash });

    let request = v1::ListRecordsRequest { last_sequence: end.sequence, ..Default::default() };
    let mut parts = portal.open_stream(&person, request).await?;
    let deadline = Instant::now() + VERIFICATION_TIMEOUT;
    let (tone, verdict) = loop {
        let part = parts.try_next().await?;
        let is_intact = match &part {
            Some(part) => {
                part.records.iter().try_for_each(|record| chain.verify_next(record)).is_ok()
            }
            None => chain.finish(&end).is_ok(),
        };
        if !is_intact {
            let verdict = format!(
                "The chain does NOT verify after record {}. Treat this as a security incident.",
                chain.head().sequence
            );
            break (Tone::Bad, verdict);
        }

        if part.is_none() {
            let Some(erasure) = chain.erasures().awaited() else {
                break (Tone::Good, "The chain verifies.".to_owned());
            };
            let verdict = format!(
                "A record is marked as erased by record {erasure}, which did not exist when the \
                         verification began. Verify again; if this repeats, treat it as a security \
                         incident."
            );
            break (Tone::Warning, verdict);
        }

        if Instant::now() > deadline {
            let verdict = "The records so far verify, but the log is too long for a page. \
                                   Download the export, which checks every record.";
            break (Tone::Warning, verdict.to_owned());
        }

        tokio::task::yield_now().await;
    };

    page.notice(tone, verdict);
    let last_verified = chain.head();
    page.facts([
        ("Verified records", Cell::number(last_verified.sequence.saturating_sub(start.sequence))),
        ("Stored records", Cell::number(end.sequence.saturating_sub(start.sequence))),
        ("Records with erased personal data", Cell::number(chain.erasures().erased())),
        ("Hash of the last verified record", Cell::code(hex::encode(last_verified.hash))),
    ]);

    page.heading(
        "Evidence to keep",
        [
            Link::new("Download a checkpoint", "/audit/checkpoint"),
            Link::new("Download the export", "/audit/export"),
        ],
    );
    page.text(
        "The check above runs on a server. The export has every stored record with its \
         hash, and can be verified on any computer without the servers. See “Verify an export” \
         in the manual.",
    );
    page.text(
        "A checkpoint is the newest hash, signed by a server. Download it before the \
         export, and keep it away from the servers: every later export has to agree with it.",
    );

    page.buttons([Link::new("Back to the audit log", "/audit/log")]);
    Ok(page.into_response())
}
