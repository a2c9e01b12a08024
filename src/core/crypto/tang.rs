//! Tang's protocol on P-256: the McCallum-Relyea exchange, with which clevis recovers a passphrase.
//!
//! The client posts a blinded point, and the server returns that point multiplied by the private
//! exchange key. Neither message reveals the passphrase. The servers publish no advertisement,
//! because the agent receives the public key over gRPC.

#[cfg(test)]
mod tests;
pub mod token;

use std::fmt;

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use p256::elliptic_curve::sec1::ToSec1Point as _;
use p256::{PublicKey, SecretKey};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::{CryptoError, PrivateKey};
use crate::domain::{BindingId, DeviceId, VolumeId};

/// The media type of a request and of its response.
pub const CONTENT_TYPE: &str = "application/jwk+json";
/// Maximum size of a request's body, in bytes. Clevis sends about 150.
pub const MAX_REQUEST_BYTES: usize = 1024;
const KEY_LABEL: &[u8] = b"holdfast exchange key v1";
const COORDINATE_BYTES: usize = 32;
/// The first byte of an uncompressed point in SEC 1.
const UNCOMPRESSED: u8 = 4;

/// The reason why a message is not valid. It contains none of the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TangError {
    #[error("the path must be /DEVICE/rec/KID")]
    Path,
    #[error("the body must be the JWK of a P-256 public key")]
    Jwk,
    #[error("the point is not on the curve P-256")]
    OffCurve,
}

/// A point of P-256 other than the identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point(PublicKey);

/// The members of a JWK that determine a point. Others are ignored.
#[derive(serde::Deserialize)]
struct Jwk {
    kty: String,
    crv: String,
    x: String,
    y: String,
}

impl Point {
    /// Parses a point in the encoding of SEC 1.
    pub fn from_sec1(bytes: &[u8]) -> Result<Self, TangError> {
        PublicKey::from_sec1_bytes(bytes).map(Self).map_err(|_| TangError::OffCurve)
    }

    /// Returns the uncompressed encoding of SEC 1, which has 65 bytes.
    pub fn to_sec1(&self) -> Vec<u8> {
        let compress = false;
        self.0.to_sec1_point(compress).as_bytes().to_vec()
    }

    /// Parses a JWK (RFC 7518, section 6.2.1).
    pub fn from_jwk(json: &[u8]) -> Result<Self, TangError> {
        let jwk: Jwk = serde_json::from_slice(json).map_err(|_| TangError::Jwk)?;
        if jwk.kty != "EC" || jwk.crv != "P-256" {
            return Err(TangError::Jwk);
        }

        let mut sec1 = vec![UNCOMPRESSED];
        for coordinate in [jwk.x, jwk.y] {
            let bytes = URL_SAFE_NO_PAD.decode(coordinate).map_err(|_| TangError::Jwk)?;
            if bytes.len() != COORDINATE_BYTES {
                return Err(TangError::Jwk);
            }
            sec1.extend(bytes);
        }

        Self::from_sec1(&sec1)
    }

    /// Returns the JWK in the canonical form of RFC 7638.
    pub fn to_jwk(&self) -> String {
        let [x, y] = self.coordinates();
        format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#)
    }

    /// Returns the JWK thumbprint (RFC 7638) of the point. The thumbprint of a public exchange key
    /// is the id of its binding.
    pub fn thumbprint(&self) -> BindingId {
        BindingId::from_bytes(Sha256::digest(self.to_jwk()).into())
    }

    /// Returns x and y in base64url.
    fn coordinates(&self) -> [String; 2] {
        let compress = false;
        let point = self.0.to_sec1_point(compress);
        [point.x(), point.y()].map(|coordinate| {
            coordinate.map(|bytes| URL_SAFE_NO_PAD.encode(bytes)).unwrap_or_default()
        })
    }
}

/// A request for the exchange. Nothing in it authenticates the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExchangeRequest {
    pub device: DeviceId,
    pub binding: BindingId,
    /// The client's blinded point.
    pub point: Point,
}

impl ExchangeRequest {
    /// Parses the path and the body of a POST request.
    pub fn parse(path: &str, body: &[u8]) -> Result<Self, TangError> {
        let (device, kid) = path
            .strip_prefix('/')
            .and_then(|path| path.split_once("/rec/"))
            .ok_or(TangError::Path)?;
        let kid = URL_SAFE_NO_PAD.decode(kid).map_err(|_| TangError::Path)?;
        let binding = BindingId::from_slice(&kid).map_err(|_| TangError::Path)?;
        let device = device.parse::<DeviceId>().map_err(|_| TangError::Path)?;

        Ok(Self { device, binding, point: Point::from_jwk(body)? })
    }

    /// Returns the path to which clevis posts this request.
    pub fn path(&self) -> String {
        format!("/{}/rec/{}", self.device, URL_SAFE_NO_PAD.encode(self.binding.as_bytes()))
    }
}

/// The private exchange key of one binding. It is wiped when dropped, and never stored or printed.
pub struct ExchangeKey(SecretKey);

impl ExchangeKey {
    /// Derives the key from an epoch of the escrow key with HKDF. Epochs are never deleted, so the
    /// key survives a new root key, a rotation and a restore.
    pub fn derive(
        epoch: &PrivateKey,
        device: DeviceId,
        volume: VolumeId,
        nonce: &[u8; 16],
    ) -> Result<Self, CryptoError> {
        let mut scalar = Zeroizing::new([0; COORDINATE_BYTES]);
        Salt::new(HKDF_SHA256, KEY_LABEL)
            .extract(epoch.expose_secret().as_ref())
            .expand(&[device.as_bytes(), volume.as_bytes(), nonce], HKDF_SHA256)
            .and_then(|okm| okm.fill(scalar.as_mut()))
            .map_err(|_| CryptoError::Library("HKDF"))?;

        // For one nonce in 2^32, the derived bytes are not a valid scalar. The derivation then
        // fails, so no binding is ever created with that nonce.
        SecretKey::from_slice(scalar.as_ref()).map(Self).map_err(|_| CryptoError::BadPrivateKey)
    }

    /// Returns the public key, to which the agent encrypts the passphrase.
    pub fn public_key(&self) -> Point {
        Point(self.0.public_key())
    }

    /// Multiplies a point by the private key, in constant time.
    pub fn exchange(&self, point: &Point) -> Point {
        let scalar = Zeroizing::new(self.0.to_nonzero_scalar());
        Point((point.0.to_nonidentity().to_curve() * *scalar).into())
    }
}

impl fmt::Debug for ExchangeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExchangeKey([redacted])")
    }
}
