use std::convert::Infallible;

use curve25519_dalek::MontgomeryPoint;
use rand::rand_core::utils::next_word_via_fill;
use rand::{TryCryptoRng, TryRng};

use super::*;
use crate::crypto::testing::rng;

/// Length of the ML-KEM-768 ciphertext, with which X-Wing's encapsulated key begins.
const ML_KEM_BYTES: usize = 1088;

/// An RNG that returns the given bytes, and panics if more are drawn.
struct ScriptedRng<'a>(&'a [u8]);

impl TryRng for ScriptedRng<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        next_word_via_fill(self)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        next_word_via_fill(self)
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        out.copy_from_slice(self.0.split_off(..out.len()).unwrap());
        Ok(())
    }
}

impl TryCryptoRng for ScriptedRng<'_> {}

/// Every implementation decrypts a ciphertext whose X25519 key was derived from ML-KEM's message,
/// so neither a round trip nor a test against another library can replace this test.
#[test]
fn x_wing_draws_independent_randomness_for_its_two_halves() {
    let key = PrivateKey::generate(CipherSuite::XWing, &mut rng()).public_key();
    let halves = |message: u8, scalar: u8| {
        let randomness = [[message; 32], [scalar; 32]].concat();
        let mut rng = ScriptedRng(&randomness);
        let mut ml_kem = encrypt(&key, &mut vec![7], b"info", &[], &mut rng).unwrap();
        assert!(rng.0.is_empty(), "{} of 64 random bytes were not drawn", rng.0.len());

        let x25519 = ml_kem.split_off(ML_KEM_BYTES);
        assert_eq!(x25519[..], MontgomeryPoint::mul_base_clamped([scalar; 32]).to_bytes());
        ml_kem
    };

    assert_eq!(halves(1, 2), halves(1, 3));
    assert_ne!(halves(1, 2), halves(4, 2));
}

#[test]
fn suites_have_the_identifiers_and_lengths_of_their_kems() {
    fn actual<K: Kem>() -> (u16, usize, usize) {
        assert_eq!(K::PrivateKey::size(), PRIVATE_KEY_BYTES);
        (K::KEM_ID, K::PublicKey::size(), K::EncappedKey::size())
    }

    let declared = CipherSuite::ALL
        .map(|suite| (suite.kem_id(), suite.public_key_bytes(), suite.encapsulated_key_bytes()));
    assert_eq!(declared, [actual::<X25519>(), actual::<XWing>()]);
}

#[test]
fn x_wing_decryption_needs_both_halves_and_the_right_suite() {
    let key = PrivateKey::from_slice(CipherSuite::XWing, &[0x42; 32]).unwrap();
    let mut sealed = b"secret".to_vec();
    let good = encrypt(&key.public_key(), &mut sealed, b"info", &[], &mut rng()).unwrap();
    let open = |key: &PrivateKey, encapsulated: &[u8]| {
        decrypt(key, encapsulated, b"info", &[], &sealed).ok().map(|opened| opened.to_vec())
    };

    assert_eq!(open(&key, &good).unwrap(), b"secret");

    for offset in [0, ML_KEM_BYTES - 1, ML_KEM_BYTES, good.len() - 1] {
        let mut changed = good.to_vec();
        changed[offset] ^= 1;
        assert_eq!(open(&key, &changed), None, "byte {offset}");
    }

    assert_eq!(open(&key, &good[ML_KEM_BYTES..]), None);
    let same_bytes = PrivateKey::from_slice(CipherSuite::X25519, &[0x42; 32]).unwrap();
    assert_eq!(open(&same_bytes, &good), None);
}

#[test]
fn x_wing_public_key_with_coefficients_out_of_range_is_rejected() {
    let key = KemPublicKey::filled(CipherSuite::XWing, 0xff);
    let result = encrypt(&key, &mut vec![7], b"info", &[], &mut rng());
    assert!(matches!(result, Err(CryptoError::BadPublicKey)));
}

#[test]
fn the_offline_check_agrees_with_decryption() {
    for suite in CipherSuite::ALL {
        let key = PrivateKey::generate(suite, &mut rng());
        let mut sealed = b"secret".to_vec();
        let good = encrypt(&key.public_key(), &mut sealed, b"info", &[], &mut rng()).unwrap();

        assert!(key.opens_offline(&good, b"info", &sealed));
        assert!(!key.opens_offline(&good, b"other", &sealed));

        for other in [&good[1..], &vec![0; good.len()], &[]] {
            assert!(!key.opens_offline(other, b"info", &sealed));
        }

        for length in 0..sealed.len() {
            assert!(!key.opens_offline(&good, b"info", &sealed[..length]));
        }
    }
}
