//! Certificates for all participants of a simulation, who are identified by their addresses.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_cli::pki::{Pki, Subject, write_root_key};
use holdfast_core::crypto::{NodeSigner, SigningMaterial};
use holdfast_core::domain::{ClusterId, DeviceId, NodeId, Timestamp};
use holdfast_replication::raft::PeerTls;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
/// The issue time of all certificates, which are valid for ten years.
const ISSUED_AT_MS: u64 = 1_600_000_000_000;
/// Maximum number of nodes over the course of a run.
pub(crate) const MAX_NODES: u64 = 9;
/// Number of agents.
pub(crate) const AGENTS: u64 = 3;
/// The device number of an agent that encrypts a key for one protector and escrows it for another.
pub(crate) const FORGER: u64 = 9;
const VALIDITY_DAYS: u32 = 3650;

/// The start time of the simulation. It is halfway through the certificates' validity, so that a
/// node's clock can be off by years and the node is still trusted.
pub(crate) const START_TIME_MS: u64 = ISSUED_AT_MS + 5 * 365 * 86_400_000;

/// The certificate authority and everything that it issued.
pub(crate) struct Credentials {
    directory: tempfile::TempDir,
    pub(crate) authorities: Arc<Authorities>,
    pub(crate) signer: SigningMaterial,
    signers: BTreeMap<u64, Arc<NodeSigner>>,
    chains: BTreeMap<String, Vec<Vec<u8>>>,
}

pub(crate) fn host(node: u64) -> String {
    format!("n{node}")
}

pub(crate) fn agent_host(agent: u64) -> String {
    format!("a{agent}")
}

pub(crate) fn device(agent: u64) -> DeviceId {
    DeviceId::from_bytes([0xd0 + u8::try_from(agent).unwrap(); 16])
}

/// Generates certificates until one has a 71-byte signature, as about half of them do. Signature
/// lengths vary by a byte or two, but the size of stored and sent data must be constant, or the
/// same seed would give a different run.
fn with_fixed_signature_length<T>(make: impl Fn() -> T, der: impl Fn(&T) -> &[u8]) -> T {
    std::iter::repeat_with(make)
        .find(|generated| der(generated).last_chunk::<71>().unwrap().starts_with(&[0x30, 69]))
        .unwrap()
}

impl Credentials {
    pub(crate) fn new() -> Self {
        let issued = Timestamp::from_millis(ISSUED_AT_MS);
        let directory = tempfile::tempdir().unwrap();
        let pki = Pki::init(&directory.path().join("pki"), CLUSTER, issued).unwrap();
        let operator = || Subject::Operator("desk".parse().unwrap());
        let mut subjects = vec![("desk".to_owned(), operator()), ("ops".to_owned(), operator())];
        subjects.push(("reader".to_owned(), operator()));
        subjects.push(("stranger".to_owned(), Subject::Operator("stranger".parse().unwrap())));
        subjects.push(("forger".to_owned(), Subject::Agent(device(FORGER))));
        subjects.extend((1..=AGENTS).map(|n| (agent_host(n), Subject::Agent(device(n)))));
        let issue = |subject: &Subject| {
            with_fixed_signature_length(
                || pki.issue_in_memory(subject, VALIDITY_DAYS, issued).unwrap(),
                |generated| &generated.certificate,
            )
        };
        let mut chains = BTreeMap::new();
        for (host, subject) in subjects {
            let generated = issue(&subject);
            chains.insert(host, vec![generated.certificate.to_vec()]);
        }
        let mut signers = BTreeMap::new();
        for id in 1..=MAX_NODES {
            let subject = Subject::Node { id: NodeId::new(id), hosts: vec![host(id)] };
            let generated = issue(&subject);
            let chain = vec![generated.certificate.to_vec()];
            let signed = vec![chain[0].clone().into()];
            let key = generated.private_key.expose_secret();
            let signer = NodeSigner::new(CLUSTER, NodeId::new(id), signed, key).unwrap();
            signers.insert(id, Arc::new(signer));
            chains.insert(host(id), chain);
        }
        write_root_key(&directory.path().join("root.key")).unwrap();
        let authorities = Arc::new(pki.authorities().unwrap());
        let signer = with_fixed_signature_length(
            || pki.signer(issued).unwrap(),
            |generated| &generated.chain[0],
        );
        Self { signer, authorities, directory, signers, chains }
    }

    pub(crate) fn root_key(&self) -> PathBuf {
        self.directory.path().join("root.key")
    }

    /// Returns the certificate chain that a host would present in a handshake.
    pub(crate) fn chain(&self, host: &str) -> Vec<Vec<u8>> {
        self.chains.get(host).cloned().unwrap_or_default()
    }

    pub(crate) fn node_signer(&self, id: u64) -> Arc<NodeSigner> {
        Arc::clone(&self.signers[&id])
    }

    /// Returns placeholder TLS paths. A simulated node never reads them, because it uses a
    /// simulated dialler.
    pub(crate) fn no_files() -> PeerTls {
        PeerTls { node_ca: PathBuf::new(), cert: PathBuf::new(), key: PathBuf::new() }
    }
}
