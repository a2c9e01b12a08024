//! Calls with pre-encoded messages, for high-volume callers: the load generator and the agent's
//! spool.
//!
//! They use the same retry loop as all other calls, with the same failover and identical bytes on
//! every attempt.

use bytes::Bytes;
use holdfast_core::domain::Timestamp;
use holdfast_proto::{Rpc as _, v1};
use prost::Message as _;

use super::error::ClientError;
use super::escrow::receipt::{ExpectedReceipt, Receipt};
use super::escrow::{EscrowKey, SealedEscrow};
use super::rpc::OutgoingMessage;
use super::{Client, wire};

/// A gRPC method that the client can call with a pre-encoded protobuf message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// The gRPC method `EscrowService.EscrowRecoveryKey`, which stores an encrypted recovery key.
    EscrowRecoveryKey,
    /// The gRPC method `RecoveryService.FindKeys`, which searches for keys without returning
    /// secrets.
    FindKeys,
    /// The gRPC method `RecoveryService.DiscloseKey`, which returns a decrypted recovery key.
    DiscloseKey,
    /// The gRPC method `ComplianceService.ReportCompliance`, which submits a device's compliance
    /// report.
    ReportCompliance,
    /// The gRPC method `AdminService.GetDevice`, which returns a device and its volumes.
    GetDevice,
}

impl Method {
    const fn path(self) -> &'static str {
        match self {
            Self::EscrowRecoveryKey => v1::EscrowRecoveryKeyRequest::PATH,
            Self::FindKeys => v1::FindKeysRequest::PATH,
            Self::DiscloseKey => v1::DiscloseKeyRequest::PATH,
            Self::ReportCompliance => v1::ReportComplianceRequest::PATH,
            Self::GetDevice => v1::GetDeviceRequest::PATH,
        }
    }
}

/// An encoded escrow request, with the values that its receipt must contain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedEscrow {
    bytes: Bytes,
    expected: ExpectedReceipt,
}

impl EncodedEscrow {
    /// Encodes an encrypted escrow request as protobuf bytes, keeping the values that its receipt
    /// must contain.
    pub fn new(sealed: &SealedEscrow) -> Self {
        let bytes = Bytes::from(sealed.message().encode_to_vec());
        Self { bytes, expected: *sealed.expected() }
    }

    /// Returns the message for [`Client::exchange`] with [`Method::EscrowRecoveryKey`].
    pub fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// Decodes the response to this escrow request, and verifies and returns its receipt.
    pub fn check(
        &self,
        response: Bytes,
        key: &EscrowKey,
        now: Timestamp,
    ) -> Result<Receipt, ClientError> {
        let response = v1::EscrowRecoveryKeyResponse::decode(response)
            .map_err(|error| ClientError::BadResponse(error.to_string()))?;
        let receipt = wire::present(response.receipt, "receipt")?;
        Receipt::check(receipt, &self.expected, &key.verifier, now)
    }
}

impl Client {
    /// Calls a gRPC method with a pre-encoded protobuf message, and returns the response without
    /// decoding it.
    pub async fn exchange(&self, method: Method, message: Bytes) -> Result<Bytes, ClientError> {
        self.unary(self.timeouts(), method.path(), OutgoingMessage::encoded(message)).await
    }
}
