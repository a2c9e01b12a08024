//! Shares the expiry times of certificates between the servers, and stores the expiry times of the
//! users' certificates across restarts.
//!
//! A user's certificate is known at first only to the server that the user called. The servers list
//! what they know in their status reports, and each merges the others' lists into its own when it
//! checks the cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::with_causes;
use holdfast_core::domain::{Expiry, Fingerprint, OperatorName, Timestamp};
use holdfast_service::{Context, SeenCertificate, Usage};

use super::tls_reload::TlsReloader;
use super::validity::own_certificates;

/// Name of the file in the data directory that lists the expiry of the users' certificates.
const FILE: &str = "operators.json";
/// Interval between updates of the list in this server's status reports.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between attempts to store the list after a failure.
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The content of the file, with one entry for each certificate. The fields are: the user, the
/// first fingerprint, whether the certificate was seen in a browser, its expiry time, and the time
/// at which warnings start. Both times are in milliseconds since the Unix epoch.
type Stored = Vec<(String, String, bool, u64, u64)>;

/// Keeps the certificates in this server's status reports up to date.
pub(super) async fn publish(context: Arc<Context>, tls: Arc<TlsReloader>) {
    let mut reloads = tls.watch_leaf();
    let mut users = context.operator_certificates().subscribe();
    loop {
        let certificates =
            own_certificates(&context, &tls.leaf(), tls.portal_expiry(), tls.authorities());
        context.consensus().set_certificates(certificates);

        tokio::select! {
            Ok(()) = reloads.changed() => {}
            Ok(()) = users.changed() => {}
            () = tokio::time::sleep(PUBLISH_INTERVAL) => {}
        }
    }
}

/// Loads the stored list, and then stores every change.
pub(super) async fn load_and_keep_stored(context: Arc<Context>, data_dir: PathBuf) {
    let stored = load(&data_dir.join(FILE)).unwrap_or_else(|error| {
        log_fault(&error);
        Stored::new()
    });

    for (name, first, in_browser, not_after, due_from) in &stored {
        let [not_after, due_from] = [*not_after, *due_from].map(Timestamp::from_millis);
        let usage = if *in_browser { Usage::Browser } else { Usage::Any };
        if let (Ok(name), Ok(first)) = (name.parse::<OperatorName>(), first.parse::<Fingerprint>())
        {
            let expiry = Expiry { not_after, due_from };
            let seen = SeenCertificate { name, fingerprint: first, usage };
            context.operator_certificates().record(seen, expiry);
        }
    }

    store_changes(&context, stored).await;
}

/// Stores the list whenever it differs from `stored`. A user who is seen once may not return before
/// their certificate expires, so a restart must not lose the entry.
async fn store_changes(context: &Context, mut stored: Stored) {
    let mut changes = context.operator_certificates().subscribe();
    loop {
        let entries: Stored = context
            .operator_certificates()
            .all()
            .into_iter()
            .map(|(SeenCertificate { name, fingerprint, usage }, expiry)| {
                let not_after = expiry.not_after.as_millis();
                let due_from = expiry.due_from.as_millis();
                let in_browser = usage == Usage::Browser;
                (name.to_string(), fingerprint.to_string(), in_browser, not_after, due_from)
            })
            .collect();

        if entries != stored {
            match store(context, &entries).await {
                Ok(()) => stored = entries,
                Err(error) => log_fault(&error),
            }
        }

        // Wait for a change, or for the timeout so that a failed write is retried. The result can
        // be ignored, because the sender outlives this task.
        drop(tokio::time::timeout(STORE_RETRY_INTERVAL, changes.changed()).await);
    }
}

fn load(path: &Path) -> io::Result<Stored> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::new()),
        Err(error) => Err(error),
    }
}

async fn store(context: &Context, entries: &Stored) -> io::Result<()> {
    context.consensus().write_file(FILE, serde_json::to_vec(entries)?).await
}

fn log_fault(error: &io::Error) {
    tracing::warn!(
        error = with_causes(error),
        event = "certificate.operators_file_failed",
        "failed to read or write operators.json; the expiry of the users' certificates is \
         obtained from the other servers"
    );
}
