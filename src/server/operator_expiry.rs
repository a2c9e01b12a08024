//! Shares the expiry of certificates between the servers, and keeps that of the users' certificates
//! across restarts.
//!
//! A user's certificate is known at first only to the server that the user called. The servers list
//! what they know in their status reports, and each merges the others' lists into its own.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::with_causes;
use holdfast_core::domain::{Expiry, Fingerprint, OperatorName, Timestamp};
use holdfast_service::Context;

use super::tls_reload::TlsReloader;
use super::validity::{learn_operators, own_certificates};

/// Name of the file in the data directory that lists the expiry of the users' certificates.
const FILE: &str = "operators.json";
/// Interval between updates of the list in this server's status reports.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the other servers' lists are merged, and the result is stored.
const MERGE_INTERVAL: Duration = Duration::from_secs(60);

/// The content of the file: for each certificate, the user, the first fingerprint, and the expiry
/// and the start of the warnings in milliseconds since the Unix epoch.
type Stored = Vec<(String, String, u64, u64)>;

/// Keeps the certificates in this server's status reports up to date.
pub(super) async fn publish(context: Arc<Context>, tls: Arc<TlsReloader>) {
    let mut reloads = tls.watch_leaf();
    loop {
        let known = own_certificates(&context, &tls.leaf(), tls.portal_expiry(), tls.authorities());
        context.consensus().set_certificates(known);
        // The timeout is the usual way to continue, and the sender outlives this task.
        drop(tokio::time::timeout(PUBLISH_INTERVAL, reloads.changed()).await);
    }
}

/// Loads the stored list, and then periodically merges the other servers' lists and stores it.
/// Runs until the state store fails.
pub(super) async fn keep(context: Arc<Context>, data_dir: PathBuf) {
    let mut stored = load(&data_dir.join(FILE)).unwrap_or_else(|error| {
        log_fault(&error);
        Stored::new()
    });
    for (name, first, not_after, due_from) in &stored {
        let [not_after, due_from] = [*not_after, *due_from].map(Timestamp::from_millis);
        if let (Ok(name), Ok(first)) = (name.parse::<OperatorName>(), first.parse::<Fingerprint>())
        {
            context.operator_certificates().record(name, first, Expiry { not_after, due_from });
        }
    }
    loop {
        tokio::time::sleep(MERGE_INTERVAL).await;
        learn_operators(&context, &context.consensus().statuses(true).await.members);
        if let Err(fault) = context.forget_former_operators() {
            return context.report_fault(&fault);
        }
        let known = context.operator_certificates().all().into_iter().map(|((name, first), of)| {
            (name.to_string(), first.to_string(), of.not_after.as_millis(), of.due_from.as_millis())
        });
        let known: Stored = known.collect();
        if known != stored {
            match store(&context, &known).await {
                Ok(()) => stored = known,
                Err(error) => log_fault(&error),
            }
        }
    }
}

fn load(path: &Path) -> io::Result<Stored> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::new()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

async fn store(context: &Context, known: &Stored) -> io::Result<()> {
    context.consensus().write_file(FILE, serde_json::to_vec(known)?).await
}

fn log_fault(error: &io::Error) {
    tracing::warn!(
        error = with_causes(error),
        event = "certificate.operators_file_failed",
        "failed to read or write operators.json; the expiry of the users' certificates is obtained from the other servers"
    );
}
