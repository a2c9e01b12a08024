//! The downloads of the audit log: the verifiable export, a checkpoint, and CSV. The lists are
//! streamed, and an error aborts the download, so that no partial file appears complete.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use holdfast_client::evidence::{Checkpoint, ExportHead, ExportWriter};
use holdfast_client::rpc::ResponseStream;
use holdfast_client::{ClientError, parse_record};
use holdfast_core::domain::{AuditOutcome, AuditPosition, AuditRecord};
use holdfast_core::report::{Csv, LineSink as _};
use holdfast_core::wording::{self, Wording};
use holdfast_proto::v1;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::{csv_download, download};
use crate::response::{Failure, HandlerResult};

fn malformed(error: impl ToString) -> Failure {
    ClientError::BadResponse(error.to_string()).into()
}

fn parse_position(head: Option<&v1::AuditHead>) -> Result<AuditPosition, Failure> {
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
    let start = parse_position(first.archived.as_ref())?;
    let end = parse_position(first.head.as_ref())?;

    let mut head = ExportHead::new(portal.backend.cluster(), end, portal.backend.now().as_millis());
    head.first = start.sequence.saturating_add(1);
    head.previous_hash = start.hash;
    let name = format!("audit-{}-{}.jsonl", head.first, head.last);

    let writer = ExportWriter::begin(Vec::new(), head).map_err(malformed)?;
    Ok(download(&name, "application/jsonl", Body::from_stream(stream_lines(writer, first, parts))))
}

fn stream_lines(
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

        let end = writer.finish().map_err(io::Error::other)?.out;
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
    let line = checkpoint.to_line().map_err(malformed)?;
    Ok(download(&name, "application/json", line.into()))
}

/// The columns of a CSV file. They omit some fields, because programs are meant to read the
/// verifiable export, which has every field.
const CSV_COLUMNS: [&str; 14] = [
    "Record",
    "Time",
    "Who",
    "Address",
    "Action",
    "Result",
    "Computer",
    "End user",
    "Reason",
    "Ticket",
    "Details",
    "Device ID",
    "Volume ID",
    "Key ID",
];

fn format_cells(wording: &Wording, record: &AuditRecord) -> [String; CSV_COLUMNS.len()] {
    fn text(value: Option<impl ToString>) -> String {
        value.map(|value| value.to_string()).unwrap_or_default()
    }

    let result = match &record.outcome {
        AuditOutcome::Ok => "OK".to_owned(),
        AuditOutcome::Repeated => "Repeated".to_owned(),
        AuditOutcome::Refused(code) if record.count > 1 => {
            format!("Refused {} times: {}", record.count, wording::refusal(code))
        }
        AuditOutcome::Refused(code) => format!("Refused: {}", wording::refusal(code)),
    };
    let notes = [
        text(record.is_self_service().then_some("self-service")),
        text(record.subject.is_erased().then_some("(erased)")),
        wording.event(record),
    ];

    [
        record.sequence.to_string(),
        holdfast_client::console::time(record.time.as_millis()),
        wording.caller(record),
        text(record.address),
        wording::action(record.action.as_str()),
        result,
        record.host_name.to_string(),
        text(record.user.as_ref()),
        text(record.reason.as_ref().map(|reason| wording::reason(reason.code(), reason.text()))),
        record.ticket.to_string(),
        wording.joined(notes),
        text(record.device),
        text(record.volume),
        text(record.protector),
    ]
}

/// Returns records as `NAME.csv`.
pub(super) fn csv(
    portal: Arc<Portal>,
    name: &str,
    parts: impl Stream<Item = Result<Vec<v1::AuditRecord>, tonic::Status>> + Send + 'static,
) -> Response {
    let lines = parts.map(move |records| -> io::Result<_> {
        let mut csv = Csv::default();
        for record in &records.map_err(io::Error::other)? {
            let record = parse_record(record).map_err(io::Error::other)?;
            let wording = portal.backend.wording(&record).map_err(io::Error::other)?;
            for cell in &format_cells(&wording, &record) {
                csv.text(cell);
            }
            csv.end();
        }

        Ok(csv.into_bytes())
    });

    let header = futures::stream::iter([Ok(Csv::header(CSV_COLUMNS).into_bytes())]);
    csv_download(name, Body::from_stream(header.chain(lines)))
}
