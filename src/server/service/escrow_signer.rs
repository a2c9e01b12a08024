//! Renews the escrow signer's certificate, before it expires or its CA is replaced.

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::{CertificateError, Leaf, Purpose, escrow_signer_uri};
use holdfast_core::domain::{ClusterId, FieldError, Fingerprint, Timestamp};
use holdfast_state::{CommandBody, RenewSigner};

use super::context::new_request_id;
use super::{OperatorService, ServiceError};

/// The field that holds the new certificate.
const FIELD: &str = "signer_chain";

impl OperatorService {
    /// Gives the escrow signer another certificate for the key that it has; answers whether it had another one before. No epoch is signed anew, and
    /// no root key is needed: it goes while nodes or the cluster are sealed.
    ///
    /// # Errors
    /// What is wrong with the certificate; [`holdfast_state::Rejection::KeyringChanged`] if somebody else renewed it at the same time.
    pub async fn renew_signer(
        &self,
        permit: &Permit,
        chain: Vec<Bytes>,
    ) -> Result<bool, ServiceError> {
        let present = self.newest_keyring(permit).await?.signer.chain;
        if present == chain {
            return Ok(false);
        }
        let damaged = |error| ServiceError::Integrity(format!("the escrow signer: {error}"));
        let old = present.first().ok_or_else(|| damaged(CertificateError::Missing))?;
        let key = Leaf::read(old).map_err(damaged)?.public_key;
        let new = self.acceptable(&chain, self.context.cluster(), self.context.now())?;
        if new.public_key != key {
            let what = "the certificate is for another key than the escrow signer has";
            return Err(FieldError::new(FIELD, what).into());
        }
        let body = CommandBody::RenewSigner(RenewSigner { replaces: Fingerprint::of(old), chain });
        Ok(self.change(permit, new_request_id(), body).await?.changed)
    }

    /// The new certificate, if devices will take it that trust the node CAs that this node trusts now.
    fn acceptable(
        &self,
        chain: &[Bytes],
        cluster: ClusterId,
        now: Timestamp,
    ) -> Result<Leaf, FieldError> {
        let node_ca = self.authorities.node();
        let leaf = node_ca.verify_whole(chain, Purpose::EscrowSigner, now).map_err(|error| {
            let hint = match error {
                CertificateError::ForeignCa(_) => {
                    ": this server does not trust that CA; add its certificate to the file tls.node_ca of all servers first"
                }
                _ => "",
            };
            FieldError::new(FIELD, format!("{error}{hint}"))
        })?;
        let expected = escrow_signer_uri(cluster);
        if leaf.uri == expected {
            Ok(leaf)
        } else {
            Err(FieldError::new(
                FIELD,
                format!("the certificate is for {}, not {expected}", leaf.uri),
            ))
        }
    }
}
