use super::*;
use crate::crypto::known_pkcs8;
use crate::crypto::testing::{CertificateSpec, TestCa};

const PERIOD: RenewalPeriod = RenewalPeriod(700);
const FIRST: Fingerprint = Fingerprint::from_bytes([9; 32]);

fn ca_secret(fill: u8) -> RenewalSecret {
    RenewalSecret::of_ca(&IssuerKey::from_pkcs8(&known_pkcs8(fill)).unwrap()).unwrap()
}

fn server(id: u64) -> ServerSecrets {
    ServerSecrets::new(NodeId::new(id), &ca_secret(1), ca_secret(2))
}

#[test]
fn a_server_derives_the_secret_of_every_node_except_itself() {
    let ids = [1, 2, 3, 4, 1 << 32, 1 << 63, u64::MAX - 1, u64::MAX];
    for holder in ids {
        let secrets = server(holder);
        for other in ids.map(NodeId::new) {
            let expected = (other.get() != holder).then(|| ca_secret(1).of_node(other).0);
            assert_eq!(secrets.of_node(other).map(|secret| secret.0), expected, "{holder} {other}");
        }

        // No stored secret is an ancestor of the server's own leaf, or that leaf.
        let holder = NodeId::new(holder);
        let leaf = ca_secret(1).of_node(holder).0;
        for (depth, sibling) in (1..).zip(&secrets.siblings) {
            assert_ne!(sibling.descend(holder, depth).0, leaf);
        }
    }
}

#[test]
fn renewal_keys_match_the_documented_vector() {
    let key = ca_secret(1).of_node(NodeId::new(2)).key(FIRST, PERIOD);
    let document = include_str!("../../../../docs/reference/formats-sealing.md");
    assert!(document.contains(&hex::encode(key.bytes)), "{}", hex::encode(key.bytes));
}

#[test]
fn a_certificate_is_decrypted_only_with_the_key_of_its_holder_and_period() {
    let issued = TestCa::new("node").issue(&CertificateSpec::node(2));
    let secret = ca_secret(1).of_node(NodeId::new(2));
    let mut renewals = Renewals { secrets: Some(server(2)), ..Renewals::default() };
    for period in [PERIOD, PERIOD.next()] {
        renewals.add(&secret.key(FIRST, period), &issued.certificate).unwrap();
    }

    let file = issued.pem() + &renewals.expose_pem();
    let parsed = Renewals::from_key_file(file.as_bytes()).unwrap();

    let right = server(3).of_node(NodeId::new(2)).unwrap().key(FIRST, PERIOD);
    assert_eq!(parsed.decrypt(&right), Some(issued.certificate));

    for wrong in [
        RenewalKey { period: PERIOD.next(), ..right },
        secret.key(Fingerprint::of(b"another certificate"), PERIOD),
        secret.key(FIRST, RenewalPeriod(0)),
        parsed.secrets.as_ref().unwrap().of_node(NodeId::new(3)).unwrap().key(FIRST, PERIOD),
        parsed.secrets.as_ref().unwrap().of_operators().key(FIRST, PERIOD),
    ] {
        assert_eq!(parsed.decrypt(&wrong), None);
    }
}

#[test]
fn a_block_that_lacks_a_line_is_an_error() {
    let issued = TestCa::new("node").issue(&CertificateSpec::node(2));
    let mut renewals = Renewals { secrets: Some(server(2)), ..Renewals::default() };
    renewals.add(&ca_secret(1).key(FIRST, PERIOD), &issued.certificate).unwrap();
    let text = renewals.expose_pem();
    let lines: Vec<&str> = text.lines().collect();

    for lost in 0..lines.len() {
        let damaged = [&lines[..lost], &lines[lost + 1..]].concat().join("\n");
        assert!(Renewals::from_key_file(damaged.as_bytes()).is_err(), "line {lost}");
    }
}
