//! `holdfast.v1.AuditService`.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use holdfast_auth::Operation;
use holdfast_core::domain::{Actor, AuditAction, AuditRecord, DeviceId, FieldError, Text};
use holdfast_proto::v1;
use holdfast_proto::v1::audit_service_server::AuditService;
use tonic::{Request, Response, Status};

use super::api::Api;
use super::authorizer::ApiRequest;
use super::page::MessageBudget;
use super::{decode, encode};
use holdfast_service::{Filter, Head, Listing, ServiceError, SignedCheckpoint};

type Records = Pin<Box<dyn Stream<Item = Result<v1::ListRecordsResponse, Status>> + Send>>;

#[tonic::async_trait]
impl AuditService for Api {
    type ListRecordsStream = Records;

    async fn list_records(
        &self,
        request: Request<v1::ListRecordsRequest>,
    ) -> Result<Response<Records>, Status> {
        let (with_names, stale) = (request.get_ref().host_names, request.get_ref().stale);
        let list = |permit, filter| async move { self.audit.list(&permit, filter, stale).await };
        let mut listing = self.gate.call(request, Operation::ListRecords, list).await?.into_inner();
        let gate = Arc::clone(&self.gate);
        let records = async_stream::stream! {
            // At least one message is always sent, so that an empty listing still carries the audit
            // head.
            let mut sent_any = false;
            loop {
                match next_messages(&mut listing, with_names).await {
                    Ok(Some(page)) => {
                        for message in page {
                            sent_any = true;
                            yield Ok(message);
                        }
                    }
                    Ok(None) => break,
                    Err(error) => {
                        yield Err(gate.status(error));
                        return;
                    }
                }
            }
            if !sent_any {
                yield Ok(message(Vec::new(), &listing.head));
            }
        };
        Ok(Response::new(Box::pin(records)))
    }

    async fn get_head(
        &self,
        request: Request<v1::GetHeadRequest>,
    ) -> Result<Response<v1::GetHeadResponse>, Status> {
        let answer = |permit, stale| async move {
            let (head, checkpoint) = self.audit.head(&permit, stale).await?;
            Ok(v1::GetHeadResponse {
                head: Some(encode::audit_head(&head.audit)),
                applied_index: head.read.applied_index,
                age_ms: encode::age_ms(head.read.age),
                checkpoint: checkpoint.map(encode_checkpoint),
            })
        };
        self.gate.call(request, Operation::GetHead, answer).await
    }
}

fn encode_checkpoint(signed: SignedCheckpoint) -> v1::AuditCheckpoint {
    let SignedCheckpoint { cluster, facts: statement, node, signature, signer_chain } = signed;
    v1::AuditCheckpoint {
        cluster_id: cluster.to_string(),
        head: Some(encode::audit_head(&statement.head)),
        position: Some(v1::LogPosition { term: statement.term, index: statement.index }),
        time_ms: statement.time.as_millis(),
        node_id: node.get(),
        signature,
        signer_chain,
    }
}

impl ApiRequest for v1::GetHeadRequest {
    type DecodedRequest = bool;

    fn read(self) -> Result<bool, ServiceError> {
        Ok(self.stale)
    }

    fn stale(&self) -> bool {
        self.stale
    }
}

impl ApiRequest for v1::ListRecordsRequest {
    type DecodedRequest = Filter;

    fn read(self) -> Result<Filter, ServiceError> {
        if self.last_sequence != 0 && self.last_sequence < self.first_sequence {
            return Err(FieldError::new("last_sequence", "is less than first_sequence").into());
        }
        let [since, until] = decode::time_range(self.since_ms, self.until_ms)?;
        Ok(Filter {
            first: self.first_sequence,
            last: self.last_sequence,
            actor: decode::optional_id::<Actor>("actor", &self.actor)?,
            action: decode::optional_id::<AuditAction>("action", &self.action)?,
            device: decode::optional_id("device_id", &self.device_id)?,
            protector: decode::optional_id("protector_id", &self.protector_id)?,
            since,
            until,
        })
    }

    fn stale(&self) -> bool {
        self.stale
    }
}

/// Returns the next page of an audit listing as response messages, or `None` at the end. Host
/// names, if requested, are sent in a separate message.
async fn next_messages(
    listing: &mut Listing,
    with_names: bool,
) -> Result<Option<Vec<v1::ListRecordsResponse>>, ServiceError> {
    let Some(page) = listing.next_page().await? else { return Ok(None) };
    let mut messages = messages(&page, &listing.head);
    if with_names {
        let names = listing.host_names(&page).await?.into_iter();
        let named = |(id, name): (DeviceId, Text)| v1::HostName {
            device_id: id.to_string(),
            host_name: name.to_string(),
        };
        let host_names = names.map(named).collect();
        // Send the names first, because an interrupted listing resumes after the last record
        // received.
        let names = v1::ListRecordsResponse { host_names, ..message(Vec::new(), &listing.head) };
        messages.insert(0, names);
    }
    Ok(Some(messages))
}

/// Splits a page of audit records into response messages that fit the size budget.
fn messages(page: &[AuditRecord], head: &Head) -> Vec<v1::ListRecordsResponse> {
    let mut out = Vec::new();
    let mut budget = MessageBudget::default();
    let mut records = Vec::new();
    for record in page.iter().map(encode_record) {
        if !budget.try_add(&record) {
            out.push(message(std::mem::take(&mut records), head));
            budget = MessageBudget::default();
            budget.try_add(&record);
        }
        records.push(record);
    }
    if !records.is_empty() {
        out.push(message(records, head));
    }
    out
}

fn message(records: Vec<v1::AuditRecord>, head: &Head) -> v1::ListRecordsResponse {
    v1::ListRecordsResponse {
        records,
        head: Some(encode::audit_head(&head.audit)),
        applied_index: head.read.applied_index,
        age_ms: encode::age_ms(head.read.age),
        ..Default::default()
    }
}

fn encode_record(record: &AuditRecord) -> v1::AuditRecord {
    fn text(value: Option<impl ToString>) -> String {
        value.map(|value| value.to_string()).unwrap_or_default()
    }
    v1::AuditRecord {
        sequence: record.sequence,
        time_ms: record.time.as_millis(),
        actor: text(record.actor.as_ref()),
        action: record.action.to_string(),
        outcome: record.outcome.as_str().to_owned(),
        request_id: text(record.request_id),
        device_id: text(record.device),
        volume_id: text(record.volume),
        protector_id: text(record.protector),
        version: record.version.get(),
        reason: record.reason.as_ref().map(|reason| v1::Reason {
            code: reason.code().to_owned(),
            text: reason.text().to_owned(),
        }),
        user: record.user.as_ref().map(encode::user),
        ticket: record.ticket.to_string(),
        detail: record.detail.to_string(),
        count: record.count,
        position: Some(v1::LogPosition { term: record.log_term, index: record.log_index }),
        previous_hash: Bytes::copy_from_slice(&record.previous_hash),
        hash: Bytes::copy_from_slice(&record.hash()),
        canonical: Bytes::from(record.canonical()),
        address: text(record.address),
    }
}
