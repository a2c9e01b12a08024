//! Renews the escrow signer's certificate, before it expires or its CA is replaced.

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::{CertificateError, Leaf, Purpose, escrow_signer_uri};
use holdfast_core::domain::{ClusterId, FieldError, Fingerprint, Timestamp};
use holdfast_state::{CommandBody, RenewSigner};

use crate::context::new_request_id;
use crate::{RootKeyService, ServiceError};

/// Name of the request field that holds the escrow signer's new certificate chain, for error
/// messages.
const SIGNER_CHAIN_FIELD: &str = "signer_chain";

impl RootKeyService {
    /// Replaces the escrow signer's certificate with another one for the same key, and returns true
    /// if the certificate changed. No epoch is re-signed and the root key is not needed, so this
    /// works while nodes or the cluster are sealed.
    ///
    /// # Errors
    /// Returns a field error if the certificate is invalid, or
    /// [`holdfast_state::Rejection::KeyringChanged`] if it was renewed concurrently.
    pub async fn renew_signer(
        &self,
        permit: &Permit,
        chain: Vec<Bytes>,
    ) -> Result<bool, ServiceError> {
        let current_chain = self.newest_keyring(permit).await?.signer.chain;
        if current_chain == chain {
            return Ok(false);
        }

        let damaged_signer_error =
            |error| ServiceError::Integrity(format!("the escrow signer: {error}"));
        let old_certificate =
            current_chain.first().ok_or_else(|| damaged_signer_error(CertificateError::Missing))?;
        let key = Leaf::read(old_certificate).map_err(damaged_signer_error)?.public_key;
        let new_leaf =
            self.verify_signer_chain(&chain, self.context.cluster(), self.context.now())?;
        if new_leaf.public_key != key {
            let problem = "the certificate is for another key than the escrow signer has";
            return Err(FieldError::new(SIGNER_CHAIN_FIELD, problem).into());
        }

        let body = CommandBody::RenewSigner(RenewSigner {
            replaces: Fingerprint::of(old_certificate),
            chain,
        });
        let change = self.change(permit, new_request_id(), body).await?;
        Ok(change.changed)
    }

    /// Verifies that devices will accept the escrow signer's new certificate chain if they trust
    /// the node CAs that this node currently trusts, and returns the leaf.
    fn verify_signer_chain(
        &self,
        chain: &[Bytes],
        cluster: ClusterId,
        now: Timestamp,
    ) -> Result<Leaf, FieldError> {
        let node_ca = self.authorities.node();
        let leaf = node_ca.verify_exact(chain, Purpose::EscrowSigner, now).map_err(|error| {
            let hint = match error {
                CertificateError::ForeignCa(_) => {
                    ": this server does not trust that CA; add its certificate to the file \
                     tls.node_ca of all servers first"
                }
                _ => "",
            };
            FieldError::new(SIGNER_CHAIN_FIELD, format!("{error}{hint}"))
        })?;

        let expected = escrow_signer_uri(cluster);
        if leaf.uri != expected {
            let problem = format!("the certificate is for {}, not {expected}", leaf.uri);
            return Err(FieldError::new(SIGNER_CHAIN_FIELD, problem));
        }
        Ok(leaf)
    }
}
