//! Renews the server's certificate with a renewal key from another member.
//!
//! This needs neither the root key nor a quorum, and works with expired certificates on both sides.
//! A new certificate is used before it is stored, so that a full disk does not prevent the renewal.
//! After a crash at any point, the server asks for the same key again.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::with_causes;
use holdfast_core::crypto::{RenewalKey, RenewalPeriod, certificate_pem};
use holdfast_core::domain::Timestamp;
use holdfast_core::faults::FaultKind;
use holdfast_core::tls::{Connector, Identity, renewal_client_config};
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::renewal_service_client::RenewalServiceClient;
use holdfast_replication::raft::Member;
use holdfast_service::Context;
use tonic::transport::Endpoint;

use super::config::{Config, RENEWED_CERTIFICATE_FILE};
use super::tls_reload::TlsReloader;

/// Interval between checks whether a renewal is due, and between attempts after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for connecting to a member, and again for its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between the start of a period and the first request for its key, in milliseconds, so that
/// the period has also begun by the other members' clocks.
const CLOCK_SKEW_MS: u64 = 3_600_000;

/// The task that keeps the server's certificate renewed.
pub(super) struct Renewer {
    context: Arc<Context>,
    tls: Arc<TlsReloader>,
    config: Config,
}

impl Renewer {
    pub(super) const fn new(context: Arc<Context>, tls: Arc<TlsReloader>, config: Config) -> Self {
        Self { context, tls, config }
    }

    /// Renews the certificate whenever that is due. A reload of the files triggers a check.
    pub(super) async fn run(self) {
        let mut reloads = self.tls.watch_leaf();
        let mut is_stored = true;
        let mut last_fault = None;

        loop {
            let renewal = self.renew_if_due().await;
            if renewal == Ok(true) {
                is_stored = false;
            }

            // Storing is attempted even after a failed renewal, because an earlier certificate may
            // still be unstored. If both steps fail, the renewal's error is reported.
            let storage = if is_stored { Ok(()) } else { self.store().await };
            is_stored = storage.is_ok();

            let result = renewal.and(storage);
            self.context
                .consensus()
                .faults()
                .report_or_clear(FaultKind::CertificateRenewal, &result);
            let fault = result.err();
            if fault != last_fault {
                self.log_change(fault.as_deref());
                last_fault = fault;
            }

            // Wait for a reload or, usually, for the timeout. The result can be ignored, because
            // the sender outlives this task.
            drop(tokio::time::timeout(POLL_INTERVAL, reloads.changed()).await);
        }
    }

    fn log_change(&self, fault: Option<&str>) {
        let until = self.tls.leaf().not_after;
        match fault {
            Some(reason) => tracing::warn!(
                why = reason,
                %until,
                event = "certificate.renewal_failed",
                "failed to renew this server's certificate; retrying"
            ),
            None => tracing::info!("the renewal of this server's certificate no longer fails"),
        }
    }

    /// Returns true if the certificate was renewed, and false if no renewal is due.
    async fn renew_if_due(&self) -> Result<bool, String> {
        let identity = self.tls.identity();
        let now = self.context.now();
        let earlier = Timestamp::from_millis(now.as_millis().saturating_sub(CLOCK_SKEW_MS));
        if !identity.renewals().extends(RenewalPeriod::at(earlier), identity.leaf().not_after) {
            return Ok(false);
        }

        let mut faults = Vec::new();
        let query_members = false;
        for status in self.context.consensus().statuses(query_members).await.members {
            let member = status.member;
            if member.id == self.config.node_id {
                continue;
            }
            let key = self.request_renewal_key(&member, &identity).await;
            match key.and_then(|key| decrypt_renewed_identity(&identity, &key, now)) {
                Ok(new_identity) => return self.apply(new_identity, &member),
                Err(reason) => faults.push(format!("node {}: {reason}", member.id)),
            }
        }

        if faults.is_empty() {
            return Err(
                "the cluster has no other server: add one, or issue a new certificate with \
                 `holdfast cert issue node`"
                    .to_owned(),
            );
        }
        Err(faults.join("; "))
    }

    async fn request_renewal_key(
        &self,
        member: &Member,
        identity: &Identity,
    ) -> Result<RenewalKey, String> {
        let node_ca = self.tls.authorities().node();
        let cluster = self.config.cluster_id;
        let tls = renewal_client_config(&node_ca, identity, cluster, member.id)
            .map_err(|error| with_causes(&error))?;
        let connector = Connector::new(tls, REQUEST_TIMEOUT);

        let endpoint = Endpoint::from_shared(format!("http://{}", member.peer_address))
            .map_err(|error| with_causes(&error))?;
        let mut client = RenewalServiceClient::new(endpoint.connect_with_connector_lazy(connector));

        let call = client.get_renewal_key(pb::GetRenewalKeyRequest {});
        let response = tokio::time::timeout(2 * REQUEST_TIMEOUT, call)
            .await
            .map_err(|_| "no response in time".to_owned())?
            .map_err(|status| status.message().to_owned())?
            .into_inner();

        RenewalKey::from_parts(response.period, &response.key)
            .ok_or_else(|| "its renewal key is malformed".to_owned())
    }

    fn apply(&self, new_identity: Identity, from: &Member) -> Result<bool, String> {
        let until = new_identity.leaf().not_after;
        let is_applied = self
            .tls
            .apply_renewal(&self.config, self.context.consensus(), new_identity)
            .map_err(|error| with_causes(&error))?;
        if is_applied {
            tracing::info!(%until, from = from.id.get(), "renewed this server's certificate");
        }
        Ok(is_applied)
    }

    /// Stores the current certificate for the next start, and for the commands on this host.
    async fn store(&self) -> Result<(), String> {
        let pem: String =
            self.tls.identity().chain().iter().map(|der| certificate_pem(der)).collect();
        self.context
            .consensus()
            .write_file(RENEWED_CERTIFICATE_FILE, pem.into())
            .await
            .map_err(|error| format!("the new certificate is in use, but not stored: {error}"))?;

        if self.config.portal.as_ref().is_some_and(|portal| portal.cert == self.config.tls.cert) {
            self.tls.request_reload();
        }
        Ok(())
    }
}

/// Decrypts the renewed certificate that a member's key unlocks, after checking that the key is for
/// an expected period.
fn decrypt_renewed_identity(
    identity: &Identity,
    key: &RenewalKey,
    now: Timestamp,
) -> Result<Identity, String> {
    // Refuse a key for the far future, because its certificate would stay valid for years after
    // this server has been denied.
    if key.period > RenewalPeriod::at(now).next() {
        return Err("its clock is more than a month ahead".to_owned());
    }
    if !identity.renewals().extends(key.period, identity.leaf().not_after) {
        return Err("its clock is behind".to_owned());
    }

    identity.renewed(key).ok_or_else(|| {
        "its renewal key does not fit: its certificate is from another node CA, or this server's \
         key file is damaged"
            .to_owned()
    })
}
