//! `holdfast.v1.AuditService`.

use holdfast_auth::Permit;
use holdfast_client::encode_record;
use holdfast_core::domain::{Actor, AuditAction, AuditRecord, FieldError, Text};
use holdfast_proto::v1;

use super::api::{Api, handlers};
use super::authorizer::ApiRequest;
use super::dispatch::Responses;
use super::page::MessageBudget;
use super::{decode, encode};
use holdfast_service::{Filter, Head, ServiceError, SignedCheckpoint};

handlers! {
    ListRecords(ListRecordsRequest) => stream records;
    GetHead(GetHeadRequest) => head;
}

impl Api {
    async fn records(
        &self,
        permit: Permit,
        (filter, stale): (Filter, bool),
    ) -> Result<Responses<v1::ListRecordsResponse>, ServiceError> {
        let mut listing = self.audit.list(&permit, filter, stale).await?;

        Ok(Box::pin(async_stream::try_stream! {
            // At least one message is always sent, so that an empty listing still carries the audit
            // head.
            let mut sent_any = false;
            while let Some(page) = listing.next_page().await? {
                for message in messages(&page, &listing.head) {
                    sent_any = true;
                    yield message;
                }
            }

            if !sent_any {
                yield message(Vec::new(), &listing.head);
            }
        }))
    }

    async fn head(&self, permit: Permit, stale: bool) -> Result<v1::GetHeadResponse, ServiceError> {
        let (head, checkpoint) = self.audit.head(&permit, stale).await?;
        Ok(v1::GetHeadResponse {
            head: Some(encode::audit_head(&head.audit)),
            archived: head.archived.as_ref().map(encode::audit_head),
            applied_index: head.read.applied_index,
            age_ms: encode::age_ms(head.read.age),
            checkpoint: checkpoint.map(encode_checkpoint),
            checkpoint_conflict: self.context.chain_conflict().unwrap_or_default().to_owned(),
        })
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
    type Parsed = bool;

    fn parse(self) -> Result<bool, ServiceError> {
        Ok(self.stale)
    }

    fn stale(&self) -> bool {
        self.stale
    }
}

impl ApiRequest for v1::ListRecordsRequest {
    type Parsed = (Filter, bool);

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        if self.last_sequence != 0 && self.last_sequence < self.first_sequence {
            return Err(FieldError::new("last_sequence", "is less than first_sequence").into());
        }

        let decode::TimeRange { since, until } = decode::time_range(self.since_ms, self.until_ms)?;
        let is_name = !self.actor.is_empty() && !self.actor.contains('/');
        let actor_name =
            if is_name { Some(Text::name("actor", self.actor.as_str())?) } else { None };

        let filter = Filter {
            first: self.first_sequence,
            last: self.last_sequence,
            actor: if is_name { None } else { decode::optional_id::<Actor>("actor", &self.actor)? },
            actor_name,
            action: decode::optional_id::<AuditAction>("action", &self.action)?,
            device: decode::optional_id("device_id", &self.device_id)?,
            protector: decode::optional_id("protector_id", &self.protector_id)?,
            since,
            until,
            text: decode::name("text", self.text)?.as_str().to_lowercase(),
            newest_first: self.newest_first,
            limit: (self.limit > 0).then_some(self.limit as usize),
        };
        Ok((filter, self.stale))
    }

    fn stale(&self) -> bool {
        self.stale
    }
}

/// Splits a page of audit records into response messages that fit the size budget.
fn messages(page: &[AuditRecord], head: &Head) -> Vec<v1::ListRecordsResponse> {
    let mut responses = Vec::new();
    let mut budget = MessageBudget::default();
    let mut records = Vec::new();
    for record in page.iter().map(encode_record) {
        if !budget.try_add(&record) {
            responses.push(message(std::mem::take(&mut records), head));
            budget = MessageBudget::default();
            budget.try_add(&record);
        }
        records.push(record);
    }

    if !records.is_empty() {
        responses.push(message(records, head));
    }
    responses
}

fn message(records: Vec<v1::AuditRecord>, head: &Head) -> v1::ListRecordsResponse {
    v1::ListRecordsResponse {
        records,
        head: Some(encode::audit_head(&head.audit)),
        archived: head.archived.as_ref().map(encode::audit_head),
        applied_index: head.read.applied_index,
        age_ms: encode::age_ms(head.read.age),
    }
}
