//! The seal: asking for it, sealing, and giving shares.

use bytes::Bytes;
use holdfast_core::crypto::{
    Authority, CertificateError, Leaf, Purpose, RootKey, Share, chain_begins,
};
use holdfast_core::domain::{Epoch, ShareSet};
use holdfast_proto::v1;
use holdfast_proto::v1::operator_service_client::OperatorServiceClient;

use super::cluster::wiped;
use super::error::ClientError;
use super::{Client, new_request_id, wire};

impl Client {
    /// Whether the answering node can open keys, and how the root key is split. Make the client of one address to ask a certain one. Who decides
    /// by the answer has it `confirmed` by a majority.
    ///
    /// # Errors
    /// If the caller may not ask, or no server answers.
    pub async fn seal_status(
        &self,
        confirmed: bool,
    ) -> Result<v1::GetSealStatusResponse, ClientError> {
        self.read(&v1::GetSealStatusRequest { confirmed }, |channel, request| async move {
            OperatorServiceClient::new(channel).get_seal_status(request).await
        })
        .await
    }

    /// Gives a share to the server of this client, which should have one address only: each server needs its own shares.
    ///
    /// # Errors
    /// What is wrong with the share; if the caller has no role, or the server doesn't answer.
    pub async fn give_share(&self, share: &Share) -> Result<v1::GiveShareResponse, ClientError> {
        let text = share.expose_text();
        let message =
            v1::GiveShareRequest { request_id: new_request_id(), share: wiped(text.as_bytes()) };
        self.call(&message, |channel, request| async move {
            OperatorServiceClient::new(channel).give_share(request).await
        })
        .await
    }

    /// Makes the epoch after `current`, with a number above `above` too; answers the newest epoch, and whether this made it.
    ///
    /// # Errors
    /// If the caller is no administrator, the newest epoch is another one, or no server answers that is unsealed.
    pub async fn rotate_escrow_key(
        &self,
        current: Epoch,
        above: Epoch,
    ) -> Result<v1::RotateEscrowKeyResponse, ClientError> {
        let (current_epoch, above_epoch) = (current.get(), above.get());
        let message = v1::RotateEscrowKeyRequest { current_epoch, above_epoch };
        self.call(&message, |channel, request| async move {
            OperatorServiceClient::new(channel).rotate_escrow_key(request).await
        })
        .await
    }

    /// Has everything that the root key wraps wrapped by another one. Answers whether this changed it.
    ///
    /// # Errors
    /// If the caller is no administrator, `current` is not the root key that counts, or no server answers that has it.
    pub async fn rekey(
        &self,
        current: &RootKey,
        root: &RootKey,
        shares: Option<ShareSet>,
    ) -> Result<bool, ClientError> {
        let message = v1::RekeyRootKeyRequest {
            root_key: wiped(root.expose_secret()),
            share_set: shares.as_ref().map(wire::share_set),
            current_root_key: wiped(current.expose_secret()),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                OperatorServiceClient::new(channel).rekey_root_key(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// The escrow signer as its certificate says. The pinned node CA has vouched for it, even if that certificate has ended since: no server can name a
    /// key of its own.
    ///
    /// # Errors
    /// If the caller has no role, no server answers, or the pinned CA did not issue the certificate.
    pub async fn escrow_signer(&self) -> Result<Leaf, ClientError> {
        let chain = self.seal_status(true).await?.signer_chain;
        vouched_signer(&self.inner.anchors, &chain)
            .map_err(|error| ClientError::EscrowKey(format!("its signer: {error}")))
    }

    /// Gives the escrow signer another certificate for the key that it has: DER, with its issuers behind it. Answers whether this changed it.
    ///
    /// # Errors
    /// What is wrong with the certificate; if the caller is no administrator, or no server answers.
    pub async fn renew_escrow_signer(&self, signer_chain: Vec<Bytes>) -> Result<bool, ClientError> {
        let message = v1::RenewEscrowSignerRequest { signer_chain };
        let answer = self
            .call(&message, |channel, request| async move {
                OperatorServiceClient::new(channel).renew_escrow_signer(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Seals the next keys to the newest epoch. `page_token` is empty to begin, and comes from the answer before.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers that is unsealed.
    pub async fn reseal_keys(
        &self,
        page_token: &str,
    ) -> Result<v1::ResealKeysResponse, ClientError> {
        let message = v1::ResealKeysRequest { page_token: page_token.to_owned() };
        self.call(&message, |channel, request| async move {
            OperatorServiceClient::new(channel).reseal_keys(request).await
        })
        .await
    }

    /// Seals all nodes. Answers whether they were not sealed before.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers.
    pub async fn seal_cluster(&self, reason: &str) -> Result<bool, ClientError> {
        let message =
            v1::SealClusterRequest { request_id: new_request_id(), reason: reason.to_owned() };
        let answer = self
            .call(&message, |channel, request| async move {
                OperatorServiceClient::new(channel).seal_cluster(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Lets nodes read the root key from their files again. Answers whether the cluster was sealed.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers.
    pub async fn unseal_cluster(&self) -> Result<bool, ClientError> {
        let message = v1::UnsealClusterRequest { request_id: new_request_id() };
        let answer = self
            .call(&message, |channel, request| async move {
                OperatorServiceClient::new(channel).unseal_cluster(request).await
            })
            .await?;
        Ok(answer.changed)
    }
}

/// The escrow signer that this CA has vouched for, as of when it did.
fn vouched_signer(node_ca: &Authority, chain: &[Bytes]) -> Result<Leaf, CertificateError> {
    node_ca.verify(chain, Purpose::EscrowSigner, chain_begins(chain)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::crypto::testing::{Order, TestCa};

    #[test]
    fn a_signer_whose_certificate_has_ended_is_still_known_by_its_ca() {
        let ca = TestCa::new("node");
        let ended = ca.make(&Order::escrow_signer().expired()).chain();
        let known = vouched_signer(&ca.authority(), &ended).unwrap();
        assert_eq!(known, Leaf::read(&ended[0]).unwrap());
    }

    #[test]
    fn a_key_that_only_a_server_vouches_for_is_no_signer() {
        let ca = TestCa::new("node");
        let refused = |chain: &[Bytes]| vouched_signer(&ca.authority(), chain).unwrap_err();
        let forged = TestCa::new("node").make(&Order::escrow_signer()).chain();
        assert_eq!(refused(&forged), CertificateError::ForeignCa("node"));
        let own = ca.make(&Order::node(1)).chain();
        assert_eq!(refused(&own), CertificateError::WrongPurpose);
        assert_eq!(refused(&[]), CertificateError::Missing);
    }
}
