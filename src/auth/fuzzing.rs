//! Fuzz targets for client certificates.

use std::net::SocketAddr;

use holdfast_core::crypto::{Leaf, chain_not_before};
use holdfast_core::domain::Actor;
use holdfast_core::fuzzing::{CLUSTER, NOW, authority, node_ca, parts};
use holdfast_core::tls::PeerCertificates;

use super::identity::identify;

/// Splits the input into a certificate chain and identifies its holder. A caller is identified only
/// through the CA of its kind, and its leaf certificate must carry exactly its name.
pub fn certificate(bytes: &[u8]) -> bool {
    let chain: Vec<Vec<u8>> = parts(bytes).into_iter().map(<[u8]>::to_vec).collect();
    // Check that this does not panic: code that stores evidence calls it on unverified chains.
    drop(chain_not_before(&chain));

    let leaf = chain.first().map(|der| Leaf::read(der));
    let peer = PeerCertificates::new(chain, SocketAddr::from(([127, 0, 0, 1], 1)));
    let Ok(caller) = identify(&peer, authorities(), CLUSTER, NOW) else { return false };

    let name = caller.actor().spiffe_uri(CLUSTER);
    assert!(leaf.is_some_and(|leaf| leaf.is_ok_and(|leaf| leaf.uri == name)), "{name}");
    true
}

/// Parses a certificate's URI. An accepted URI must be in canonical form.
pub(crate) fn certificate_name(bytes: &[u8]) -> bool {
    let Ok(uri) = std::str::from_utf8(bytes) else { return false };

    let Ok(actor) = Actor::from_spiffe_uri(uri, CLUSTER) else { return false };

    assert_eq!(actor.spiffe_uri(CLUSTER), uri);
    assert_eq!(actor.to_string().parse().as_ref(), Ok(&actor));
    true
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use holdfast_core::domain::{DeviceId, NodeId};
    use holdfast_core::fuzzing::{issue, join};

    let actors = [
        ("node", Actor::Node(NodeId::new(3))),
        ("agent", Actor::Agent(DeviceId::from_bytes([0xd1; 16]))),
        ("operator", Actor::Operator("alice".parse().unwrap())),
    ];

    let mut seeds = Vec::new();
    for (kind, actor) in actors {
        let uri = actor.spiffe_uri(CLUSTER);
        let chain = join([issue(&actor, &uri).certificate]);
        seeds.push(("certificate", kind.to_owned(), chain));
        seeds.push(("certificate_name", kind.to_owned(), uri.into_bytes()));
    }

    seeds
}

/// All three CAs.
#[allow(clippy::expect_used, reason = "the CAs are constants")]
fn authorities() -> &'static crate::Authorities {
    static CAS: std::sync::OnceLock<crate::Authorities> = std::sync::OnceLock::new();
    CAS.get_or_init(|| {
        let agent = authority("agent", 2);
        let operator = authority("operator", 3);
        crate::Authorities::new(node_ca().clone(), agent, operator).expect("three CAs")
    })
}

holdfast_core::fuzz_targets! {
    certificate => certificate,
    certificate_name => certificate_name,
}
