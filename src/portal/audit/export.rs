//! The downloads of the audit log: the verifiable export, a checkpoint, and CSV. The lists are
//! streamed, and an error aborts the download, so that no partial file appears complete.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use holdfast_client::ClientError;
use holdfast_client::evidence::{Checkpoint, ExportHead, ExportWriter};
use holdfast_client::rpc::ResponseStream;
use holdfast_core::domain::{AuditPosition, Detail};
use holdfast_core::report::{Csv, LineSink as _};
use holdfast_proto::v1;

use super::rows::is_erased;
use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::{csv_download, download};
use crate::response::{Failure, HandlerResult};

fn malformed(error: impl ToString) -> Failure {
    ClientError::BadResponse(error.to_string()).into()
}

fn position(head: Option<&v1::AuditHead>) -> Result<AuditPosition, Failure> {
    let Some(head) = head else { return Ok(AuditPosition::default()) };
    Ok(AuditPosition {
        sequence: head.sequence,
        hash: head.hash.as_ref().try_into().map_err(malformed)?,
    })
}

/// Sends all stored records in the format that is verified offline.
pub(crate) async fn log(State(portal): State<Arc<Portal>>, person: PortalUser) -> HandlerResult {
    let mut parts = portal.open_stream(&person, v1::ListRecordsRequest::default()).await?;
    let first = parts.try_next().await?.unwrap_or_default();
    let (start, end) = (position(first.archived.as_ref())?, position(first.head.as_ref())?);
    let mut head = ExportHead::new(portal.backend.cluster(), end, portal.backend.now().as_millis());
    (head.first, head.previous_hash) = (start.sequence.saturating_add(1), start.hash);
    let name = format!("audit-{}-{}.jsonl", head.first, head.last);
    let writer = ExportWriter::begin(Vec::new(), head).map_err(malformed)?;
    Ok(download(&name, "application/jsonl", Body::from_stream(lines(writer, first, parts))))
}

fn lines(
    mut writer: ExportWriter<Vec<u8>>,
    first: v1::ListRecordsResponse,
    mut rest: ResponseStream<v1::ListRecordsResponse>,
) -> impl Stream<Item = io::Result<Vec<u8>>> {
    async_stream::try_stream! {
        let mut next = Some(first);
        while let Some(part) = next {
            for record in &part.records {
                writer.write_record(record).map_err(io::Error::other)?;
            }
            yield std::mem::take(writer.get_mut());
            next = rest.try_next().await.map_err(io::Error::other)?;
        }
        let (end, ..) = writer.finish().map_err(io::Error::other)?;
        yield end;
    }
}

/// Sends the head of the audit log, signed by this server.
pub(crate) async fn checkpoint(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
) -> HandlerResult {
    let head = portal.call(&person, v1::GetHeadRequest { stale: false }).await?;
    let checkpoint =
        Checkpoint::from_message(head.checkpoint.unwrap_or_default()).map_err(malformed)?;
    let name = format!("checkpoint-{}.json", checkpoint.fields.head.sequence);
    Ok(download(&name, "application/json", checkpoint.to_line().map_err(malformed)?.into()))
}

/// Returns the columns that every record has, with the names of the export's fields.
fn fields(record: &v1::AuditRecord) -> [(&'static str, String); 23] {
    let (reason, user) =
        (record.reason.clone().unwrap_or_default(), record.user.clone().unwrap_or_default());
    [
        ("sequence", record.sequence.to_string()),
        ("time", holdfast_client::console::time(record.time_ms)),
        ("actor", record.actor.clone()),
        ("actor_name", record.actor_name.clone()),
        ("caller_kind", record.caller_kind.clone()),
        ("address", record.address.clone()),
        ("action", record.action.clone()),
        ("outcome", record.outcome.clone()),
        ("device_id", record.device_id.clone()),
        ("host_name", record.host_name.clone()),
        ("volume_id", record.volume_id.clone()),
        ("protector_id", record.protector_id.clone()),
        ("version", record.version.to_string()),
        ("user_domain", user.domain),
        ("user_name", user.name),
        ("reason_code", reason.code),
        ("reason_text", reason.text),
        ("ticket", record.ticket.clone()),
        ("count", record.count.to_string()),
        ("request_id", record.request_id.clone()),
        ("caller_erased", is_erased(record.caller.as_ref()).to_string()),
        ("subject_erased", is_erased(record.subject.as_ref()).to_string()),
        ("hash", hex::encode(&record.hash)),
    ]
}

/// Returns records as `NAME.csv`, with a column for each field and for each detail.
pub(super) fn csv(
    name: &str,
    parts: impl Stream<Item = Result<Vec<v1::AuditRecord>, tonic::Status>> + Send + 'static,
) -> Response {
    let common = fields(&v1::AuditRecord::default()).map(|(name, _)| name);
    let header = Csv::header(common.into_iter().chain(Detail::ALL.iter().map(|one| one.name())));
    let lines = parts.map_err(io::Error::other).map_ok(|records| {
        let mut csv = Csv::default();
        for record in &records {
            fields(record).iter().for_each(|(_, value)| csv.text(value));
            for detail in Detail::ALL {
                let own = record.details.iter().filter(|one| one.name == detail.name());
                csv.text(&own.map(|one| one.value.as_str()).collect::<Vec<_>>().join(" "));
            }
            csv.end();
        }
        csv.into_bytes()
    });
    csv_download(
        name,
        Body::from_stream(futures::stream::iter([Ok(header.into_bytes())]).chain(lines)),
    )
}
