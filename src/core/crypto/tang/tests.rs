//! Tests of the exchange and of the derivation of its keys.

use super::*;
use crate::domain::CipherSuite;

pub(super) fn key(nonce: u8) -> ExchangeKey {
    let epoch = PrivateKey::from_slice(CipherSuite::X25519, &[0x48; 32]).unwrap();
    let device = DeviceId::from_bytes([1; 16]);
    let volume = VolumeId::from_bytes([2; 16]);
    ExchangeKey::derive(&epoch, device, volume, &[nonce; 16]).unwrap()
}

/// The vector is from Python's `cryptography`. Another result would break every existing binding.
#[test]
fn derivation_matches_an_independent_vector() {
    assert_eq!(
        key(3).public_key().thumbprint().to_string(),
        "b9591f8597a03d4ca749ec1e83c4a63d74b2566eff366499c69708f693138d6e"
    );
}

#[test]
fn client_recovers_the_shared_point_from_a_blinded_exchange() {
    let server = key(3);
    let client = key(4);
    let blinding = key(5);
    let add = |a: Point, b: Point| {
        let sum = a.0.to_projective() + b.0.to_projective();
        Point(PublicKey::from_affine(sum.to_affine()).unwrap())
    };

    let public = server.public_key();
    let point = add(client.public_key(), blinding.public_key());
    let device = DeviceId::from_bytes([1; 16]);
    let request = ExchangeRequest { device, binding: public.thumbprint(), point };

    assert_eq!(ExchangeRequest::parse(&request.path(), point.to_jwk().as_bytes()), Ok(request));
    assert_eq!(server.exchange(&point), add(client.exchange(&public), blinding.exchange(&public)));
}

#[test]
fn point_off_the_curve_and_identity_are_refused() {
    let point = key(3).public_key();
    let [x, y] = point.coordinates();
    let parse_with =
        |from: &str, to: &str| Point::from_jwk(point.to_jwk().replace(from, to).as_bytes());

    assert_eq!(parse_with(&y, &x), Err(TangError::OffCurve));
    assert_eq!(parse_with(&y, "AA"), Err(TangError::Jwk));
    assert_eq!(parse_with("P-256", "P-521"), Err(TangError::Jwk));
    assert_eq!(Point::from_sec1(&[0]), Err(TangError::OffCurve));
}
