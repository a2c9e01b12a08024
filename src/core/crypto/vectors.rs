//! Generates the test vectors of `docs/reference/formats-sealing.md` and compares them with the
//! document.

use std::convert::Infallible;
use std::fmt::Write as _;

use rand::rand_core::utils::next_word_via_fill;
use rand::{TryCryptoRng, TryRng};
use sha2::{Digest as _, Sha256};

use super::seal::hpke_info;
use super::testing::KnownKey;
use super::*;
use crate::domain::{
    AuditPosition, CipherSuite, ClusterId, DeviceId, Epoch, KemPublicKey, KeyVersion, NodeId,
    ProtectorId, ProtectorKind, RecoveryKey, Sealed, Timestamp, VolumeId, sealed_digest,
};

const DOCUMENT: &str = include_str!("../../../docs/reference/formats-sealing.md");
const CLUSTER: ClusterId =
    ClusterId::from_bytes(*b"\x0a\x1b\x2c\x3d\x4e\x5f\x40\x61\x82\x93\xa4\xb5\xc6\xd7\xe8\xf9");
const DEVICE: DeviceId =
    DeviceId::from_bytes(*b"\x8c\x9d\x0e\x1f\x2a\x3b\x4c\x5d\xae\x7f\x80\x91\xa2\xb3\xc4\xd5");
const VOLUME: VolumeId =
    VolumeId::from_bytes(*b"\x11\x22\x33\x44\x55\x66\x47\x88\x99\xaa\xbb\xcc\xdd\xee\xff\x00");
const PROTECTOR: ProtectorId =
    ProtectorId::from_bytes(*b"\x18\x54\xc1\x1f\x6b\x44\x48\xb0\x91\xdb\x12\x1a\x2f\xbf\x9a\xc0");

/// An RNG that always returns the same byte.
struct FixedRng(u8);

impl TryRng for FixedRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_le_bytes([self.0; 4]))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(u64::from_le_bytes([self.0; 8]))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        out.fill(self.0);
        Ok(())
    }
}

impl TryCryptoRng for FixedRng {}

/// An RNG that returns the bytes 0, 1, 2 and so on, so that the two halves of X-Wing's randomness
/// differ.
struct CountingBytes(u8);

impl TryRng for CountingBytes {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        next_word_via_fill(self)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        next_word_via_fill(self)
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        for byte in out {
            *byte = self.0;
            self.0 = self.0.wrapping_add(1);
        }
        Ok(())
    }
}

impl TryCryptoRng for CountingBytes {}

fn assert_documented(block: &str) {
    assert!(DOCUMENT.contains(block), "not in docs/reference/formats-sealing.md:\n{block}");
}

/// An encrypted test vector.
struct SealVector {
    sealed: Sealed,
    /// The vector's text in the document.
    block: String,
}

fn seal_vector(kind: ProtectorKind, part: Part, plaintext: &[u8], seed: u8) -> SealVector {
    let private_key = PrivateKey::from_slice(CipherSuite::X25519, &[0x42; 32]).unwrap();
    let epoch = Epoch::new(1);
    let public_key = EscrowPublicKey { cluster: CLUSTER, epoch, key: private_key.public_key() };
    let binding = Binding {
        cluster: CLUSTER,
        device: DEVICE,
        volume: VOLUME,
        protector: PROTECTOR,
        protector_kind: kind,
        version: KeyVersion::new(7),
    };

    let sealed = seal(&public_key, &binding, part, plaintext, &mut FixedRng(seed)).unwrap();
    let opened = open(&private_key, &binding, part, &sealed).unwrap();
    assert_eq!(opened.expose_secret(), plaintext);

    let mut block = String::new();
    let mut write_line = |name: &str, value: &str| writeln!(block, "{name:<17} {value}").unwrap();
    match part {
        Part::Key => write_line("plaintext", std::str::from_utf8(plaintext).unwrap()),
        Part::Package => write_line("plaintext (hex)", &hex::encode(plaintext)),
    }
    write_line("ephemeral seed", &hex::encode([seed; 32]));
    write_line("info", &hex::encode(hpke_info(&binding, epoch, part)));
    write_line("encapsulated key", &hex::encode(&sealed.encapsulated_key));
    write_line("ciphertext", &hex::encode(&sealed.ciphertext));

    SealVector { sealed, block }
}

#[test]
fn documented_keys_of_the_encryption_vectors_match_the_code() {
    let private_key = PrivateKey::from_slice(CipherSuite::X25519, &[0x42; 32]).unwrap();

    let mut block = String::new();
    writeln!(block, "private key       {}", hex::encode(private_key.expose_secret())).unwrap();
    writeln!(block, "public key        {}", hex::encode(private_key.public_key().bytes())).unwrap();
    writeln!(block, "cluster           {CLUSTER}").unwrap();
    writeln!(block, "device            {DEVICE}").unwrap();
    writeln!(block, "volume            {VOLUME}").unwrap();
    writeln!(block, "key id            {PROTECTOR}").unwrap();

    assert_documented(&block);
}

#[test]
fn documented_encryption_vectors_match_the_code() {
    let published = [
        "471207-278498-422125-177177-561902-537405-468006-693451",
        "599907-126192-034078-378543-435050-262383-683309-100661",
        "563200-557084-108284-218900-019151-415437-694144-239976",
        "236808-089419-192665-495704-618299-073414-538373-542366",
    ];
    let kind = ProtectorKind::BitLockerRecoveryPassword;

    for (text, seed) in published.into_iter().zip(1..) {
        let key = RecoveryKey::parse(kind, text).unwrap();
        assert_documented(
            &seal_vector(kind, Part::Key, key.expose_secret().as_bytes(), seed).block,
        );
    }
    assert_documented(&seal_vector(kind, Part::Package, &[0, 1, 2, 3, 0], 5).block);

    let kind = ProtectorKind::Luks2RecoveryKey;
    let text = "cbdefghi-jklnrtuv-cbdefghi-jklnrtuv-vutrnlkj-ihgfedbc-vutrnlkj-ihgfedbc";
    let key = RecoveryKey::parse(kind, text).unwrap();
    assert_documented(&seal_vector(kind, Part::Key, key.expose_secret().as_bytes(), 6).block);
}

#[test]
fn documented_x_wing_vectors_match_the_code() {
    let private_key = PrivateKey::from_slice(CipherSuite::XWing, &[0x42; 32]).unwrap();
    let epoch = Epoch::new(2);
    let key = EscrowPublicKey { cluster: CLUSTER, epoch, key: private_key.public_key() };
    let binding = Binding {
        cluster: CLUSTER,
        device: DEVICE,
        volume: VOLUME,
        protector: PROTECTOR,
        protector_kind: ProtectorKind::BitLockerRecoveryPassword,
        version: KeyVersion::new(7),
    };

    let text = "471207-278498-422125-177177-561902-537405-468006-693451";
    let sealed = seal(&key, &binding, Part::Key, text.as_bytes(), &mut CountingBytes(0)).unwrap();
    let signature = KnownKey::new(0x51).sign_statement(&escrow_key_statement(&key));

    let mut block = String::new();
    let mut write_line = |name: &str, value: &str| writeln!(block, "{name:<17} {value}").unwrap();
    write_line("private seed", &hex::encode(private_key.expose_secret()));
    write_line("public key", &hex::encode(key.key.bytes()));
    write_line("key's signature", &hex::encode(signature));
    write_line("plaintext", text);
    write_line("randomness", &hex::encode((0..64).collect::<Vec<u8>>()));
    write_line("info", &hex::encode(hpke_info(&binding, epoch, Part::Key)));
    write_line("encapsulated key", &hex::encode(&sealed.encapsulated_key));
    write_line("ciphertext", &hex::encode(&sealed.ciphertext));
    write_line("digest", &hex::encode(sealed_digest(&sealed, None)));

    assert_documented(&block);
}

#[test]
fn documented_digests_match_the_code() {
    let kind = ProtectorKind::BitLockerRecoveryPassword;
    let text = b"471207-278498-422125-177177-561902-537405-468006-693451";
    let key = seal_vector(kind, Part::Key, text, 1).sealed;
    let package = seal_vector(kind, Part::Package, &[0, 1, 2, 3, 0], 5).sealed;

    let mut block = String::new();
    writeln!(block, "key alone         {}", hex::encode(sealed_digest(&key, None))).unwrap();
    let both = sealed_digest(&key, Some(&package));
    writeln!(block, "key and package   {}", hex::encode(both)).unwrap();

    assert_documented(&block);
}

#[test]
fn documented_statements_match_the_code() {
    let pair = KnownKey::new(0x51);
    let key = EscrowPublicKey {
        cluster: CLUSTER,
        epoch: Epoch::new(1),
        key: KemPublicKey::filled(CipherSuite::X25519, 0x77),
    };
    let fields = ReceiptFields {
        device: DEVICE,
        volume: VOLUME,
        protector: PROTECTOR,
        version: KeyVersion::new(7),
        sealed_digest: [0xd1; 32],
        term: 3,
        index: 258,
        audit_sequence: 40,
        audit_hash: [0xa1; 32],
        escrowed_at: Timestamp::from_millis(1_795_392_000_123),
    };

    let escrow = escrow_key_statement(&key);
    let receipt = receipt_statement(CLUSTER, &fields, NodeId::new(2));

    let mut block = String::new();
    writeln!(block, "signer's key      {}", hex::encode([0x51; 32])).unwrap();
    writeln!(block, "signer's point    {}", hex::encode(pair.public_key())).unwrap();
    writeln!(block, "escrow statement  {}", hex::encode(&escrow)).unwrap();
    writeln!(block, "signature         {}", hex::encode(pair.sign_statement(&escrow))).unwrap();
    writeln!(block, "receipt statement {}", hex::encode(&receipt)).unwrap();
    writeln!(block, "signature         {}", hex::encode(pair.sign_statement(&receipt))).unwrap();

    let batch = receipt_batch_statement(&[[0xff; 32], [0; 32], Sha256::digest(&receipt).into()]);
    writeln!(block, "batch statement   {}", hex::encode(&batch)).unwrap();
    let signature = [&pair.sign_statement(&batch)[..], &[0xff; 32], &[0; 32]].concat();
    writeln!(block, "signature         {}", hex::encode(signature)).unwrap();

    assert_documented(&block);
}

#[test]
fn documented_checkpoint_statement_matches_the_code() {
    let pair = KnownKey::new(0x51);
    let fields = CheckpointFields {
        head: AuditPosition { sequence: 40, hash: [0xa1; 32] },
        term: 3,
        index: 258,
        time: Timestamp::from_millis(1_795_392_000_123),
    };
    let statement = checkpoint_statement(CLUSTER, &fields, NodeId::new(2));

    let mut block = String::new();
    writeln!(block, "statement         {}", hex::encode(&statement)).unwrap();
    writeln!(block, "signature         {}", hex::encode(pair.sign_statement(&statement))).unwrap();

    let document = include_str!("../../../docs/reference/formats-evidence.md");
    assert!(document.contains(&block), "not in docs/reference/formats-evidence.md:\n{block}");
}

/// A counting RNG, so that every coefficient of the sharing polynomial is different.
struct CountingRng(u8);

impl TryRng for CountingRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.0 = self.0.wrapping_add(1);
        Ok(u32::from_be_bytes([self.0; 4]))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let half = u64::from(self.try_next_u32()?);
        Ok(half << 32 | half)
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        out.fill(0x55);
        Ok(())
    }
}

impl TryCryptoRng for CountingRng {}

#[test]
fn documented_shares_match_the_code_and_reconstruct_the_root_key() {
    let root = RootKey::from_bytes([0x4b; 32]);
    let shares = Share::split(&root, CLUSTER, 5, 3, &mut CountingRng(0)).unwrap();
    let shown = [&shares[0], &shares[1], &shares[4]];

    let mut block = String::new();
    writeln!(block, "shared root key   {}", hex::encode([0x4b; 32])).unwrap();
    for share in shown {
        let number = share.label().number;
        writeln!(block, "share {number}           {}", share.expose_text().as_str()).unwrap();
    }
    assert_documented(&block);

    let combined = Share::combine(&shown).unwrap();
    combined.check(CLUSTER, &root.check_value(CLUSTER).unwrap()).unwrap();
}

#[test]
fn documented_root_key_vectors_match_the_code() {
    let root = RootKey::from_bytes([0x4b; 32]);
    let purpose = WrapPurpose::Epoch(Epoch::new(1), CipherSuite::X25519);
    let wrapped = root.wrap(purpose, CLUSTER, &[0x42; 32], &mut FixedRng(9)).unwrap();

    let mut block = String::new();
    writeln!(block, "root key          {}", hex::encode([0x4b; 32])).unwrap();
    writeln!(block, "check value       {}", hex::encode(root.check_value(CLUSTER).unwrap()))
        .unwrap();
    writeln!(block, "secret            {}", hex::encode([0x42; 32])).unwrap();
    writeln!(block, "wrapped           {}", hex::encode(&wrapped)).unwrap();

    assert_documented(&block);
}
