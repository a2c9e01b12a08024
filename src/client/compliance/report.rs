//! Reports over all devices.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_proto::v1;
use tonic::Status;

use crate::Client;
use crate::error::ClientError;
use crate::rpc::ResponseStream;

type Parts = BoxStream<'static, Result<v1::RunReportResponse, Status>>;

/// A report that is being streamed from a server: its metadata and the remaining batches of rows.
pub struct ReportStream {
    client: Client,
    parts: Parts,
    /// The first response, with the report's metadata and columns.
    pub head: v1::RunReportResponse,
}

impl Client {
    /// Runs a report on a server, and returns the stream of its rows.
    pub async fn report(
        &self,
        message: &v1::RunReportRequest,
    ) -> Result<ReportStream, ClientError> {
        let parts = self.read_stream(message.clone()).await?;
        self.read_report_header(parts.boxed()).await
    }

    /// Runs the Recovery Audit report on a server, and returns the stream of its rows.
    pub async fn recovery_audit(
        &self,
        message: &v1::RunRecoveryAuditRequest,
    ) -> Result<ReportStream, ClientError> {
        let parts = self
            .read_stream(message.clone())
            .await?
            .map_ok(|response| response.part.unwrap_or_default());
        self.read_report_header(parts.boxed()).await
    }

    async fn read_report_header(&self, mut parts: Parts) -> Result<ReportStream, ClientError> {
        let head = parts
            .try_next()
            .await
            .map_err(|status| self.pool().stream_error(&status))?
            .ok_or_else(|| ClientError::BadResponse("a report without a head".to_owned()))?;
        Ok(ReportStream { client: self.clone(), parts, head })
    }
}

/// A streamed export of the data that reports are built from.
pub struct ExportStream {
    client: Client,
    parts: ResponseStream<v1::ExportReportsResponse>,
    pub tables: Vec<v1::ExportedTable>,
}

impl Client {
    /// Starts a streamed export of the tables that reports are built from.
    pub async fn export_reports(&self, stale: bool) -> Result<ExportStream, ClientError> {
        let message = v1::ExportReportsRequest { stale };
        let mut parts = self.read_stream(message).await?;

        let head = parts
            .try_next()
            .await
            .map_err(|status| self.pool().stream_error(&status))?
            .ok_or_else(|| ClientError::BadResponse("an export without a head".to_owned()))?;

        Ok(ExportStream { client: self.clone(), parts, tables: head.tables })
    }
}

impl ExportStream {
    /// Returns the next batch of exported report data rows, which may be empty, or `None` at the
    /// end.
    pub async fn next(&mut self) -> Result<Option<Vec<v1::ExportedLine>>, ClientError> {
        let part = self
            .parts
            .try_next()
            .await
            .map_err(|status| self.client.pool().stream_error(&status))?;
        Ok(part.map(|part| part.lines))
    }
}

impl ReportStream {
    /// Returns the report's next batch of rows, which may be empty, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<v1::RunReportResponse>, ClientError> {
        self.parts.try_next().await.map_err(|status| self.client.pool().stream_error(&status))
    }
}
