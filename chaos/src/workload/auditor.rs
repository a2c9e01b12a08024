//! The auditor's workload: read the head of the audit log, and list the whole log.

use holdfast_client::{AuditFilter, ChainVerifier, Client, ClientError};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::agent::missing;
use super::calls::{CallRoute, Caller, is_definite};
use super::connection::ClientConnection;
use super::shared::Shared;
use crate::history::{Audit, Call, Outcome, Reply};

/// A client that acts as an auditor.
pub(super) struct AuditorClient {
    id: u64,
    connections: [ClientConnection; 2],
}

impl AuditorClient {
    pub(super) fn new(shared: &Shared, id: u64, bound: Option<usize>) -> Self {
        let files = &shared.options.auditor.files;
        // Alternate between one server and any server, to expose servers that disagree.
        Self {
            id,
            connections: [shared.connection(files, bound, 0), shared.connection(files, None, 1)],
        }
    }

    /// Runs the next operation. Returns whether its outcome is known.
    pub(super) async fn step(&mut self, shared: &Shared, rng: &mut StdRng) -> bool {
        let [pinned, failover] = &mut self.connections;
        let connection = if rng.random_bool(0.5) { pinned } else { failover };
        let Ok(open) = connection.client(&shared.endpoints) else { return false };

        let route = CallRoute { client: self.id, node: open.node };
        let outcome = read_head(&shared.caller, route, &open.client).await;
        is_definite(&outcome)
    }
}

pub(super) async fn read_head(caller: &Caller, route: CallRoute, client: &Client) -> Outcome {
    let answer = async {
        let stale = false;
        let answer = client.audit_head(stale).await?;
        let head = answer.head.ok_or_else(|| missing("head"))?;
        Ok(Reply::AuditHead {
            sequence: head.sequence,
            hash: hex::encode(&head.hash),
            index: answer.applied_index,
        })
    };
    caller.call(route, Call::AuditHead, answer).await
}

/// Number of records per page in the history. A server's own pages may have any size.
const PAGE_RECORDS: usize = 500;

/// Lists and verifies the whole audit log.
pub(super) async fn list(caller: &Caller, route: CallRoute, client: &Client) -> Outcome {
    caller.call(route, Call::AuditList, read_audit_log(caller, client)).await
}

/// Reads the audit log, and writes each page to the history as soon as it is full. Each server may
/// list a million records, so full pages are not kept in memory, and identical pages are written
/// only once.
async fn read_audit_log(caller: &Caller, client: &Client) -> Result<Reply, ClientError> {
    let mut listing = client.audit_records(&AuditFilter::default());
    let mut verifier = ChainVerifier::new();
    let mut pages = Vec::new();
    let mut records = Vec::new();

    while let Some(page) = listing.next().await? {
        for record in page {
            verifier.verify_next(&record)?;
            let binding = record
                .details
                .into_iter()
                .find(|detail| detail.name == "binding")
                .map(|detail| detail.value)
                .unwrap_or_default();
            records.push(Audit {
                sequence: record.sequence,
                action: record.action,
                outcome: record.outcome,
                request: record.request_id,
                device: record.device_id,
                protector: record.protector_id,
                version: record.version,
                binding,
                count: record.count,
                hash: hex::encode(&record.hash),
            });

            if records.len() == PAGE_RECORDS {
                let page_name = caller.record_page(std::mem::take(&mut records));
                pages.push(page_name);
            }
        }
    }

    let head = listing.head().ok_or_else(|| missing("head"))?;
    verifier.finish(head)?;
    Ok(Reply::AuditList { pages, records, head: hex::encode(&head.hash) })
}
