//! Certificates for everybody in a simulation, and who is told from whom by their address.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_cli::pki::{Pki, Subject, write_root_key};
use holdfast_core::crypto::{NodeSigner, SigningMaterial};
use holdfast_core::domain::{ClusterId, DeviceId, NodeId, Timestamp};
use holdfast_replication::raft::PeerTls;

/// The cluster.
pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
/// Everybody's certificate is valid for ten years from here on.
const ISSUED: u64 = 1_600_000_000_000;
/// Most nodes that a run may have, one after another.
pub(crate) const MOST_NODES: u64 = 9;
/// The agents.
pub(crate) const AGENTS: u64 = 3;
/// The device of an agent that seals for one place and escrows for another.
pub(crate) const FORGER: u64 = 9;
const DAYS: u32 = 3650;

/// When the simulation begins: half-way, so that a clock may be years off and its node still be believed.
pub(crate) const BEGIN: u64 = ISSUED + 5 * 365 * 86_400_000;

/// The certificate authority and all that it issued.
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

/// Signatures in certificates differ by a byte or two in length. What is stored and sent must not, or the same seed gave another run: so
/// this makes one after another until it has one with a signature of 71 bytes, as every second is.
fn of_one_length<T>(make: impl Fn() -> T, der: impl Fn(&T) -> &[u8]) -> T {
    std::iter::repeat_with(make)
        .find(|made| der(made).last_chunk::<71>().unwrap().starts_with(&[0x30, 69]))
        .unwrap()
}

impl Credentials {
    pub(crate) fn new() -> Self {
        let issued = Timestamp::from_millis(ISSUED);
        let directory = tempfile::tempdir().unwrap();
        let pki = Pki::init(&directory.path().join("pki"), CLUSTER, issued).unwrap();
        let operator = || Subject::Operator("desk".parse().unwrap());
        let mut subjects = vec![("desk".to_owned(), operator()), ("ops".to_owned(), operator())];
        subjects.push(("reader".to_owned(), operator()));
        subjects.push(("stranger".to_owned(), Subject::Operator("stranger".parse().unwrap())));
        subjects.push(("forger".to_owned(), Subject::Agent(device(FORGER))));
        subjects.extend((1..=AGENTS).map(|n| (agent_host(n), Subject::Agent(device(n)))));
        let issue = |subject: &Subject| {
            of_one_length(|| pki.make(subject, DAYS, issued).unwrap(), |made| &made.certificate)
        };
        let mut chains = BTreeMap::new();
        for (host, subject) in subjects {
            let made = issue(&subject);
            chains.insert(host, vec![made.certificate.to_vec()]);
        }
        let mut signers = BTreeMap::new();
        for id in 1..=MOST_NODES {
            let subject = Subject::Node { id: NodeId::new(id), hosts: vec![host(id)] };
            let made = issue(&subject);
            let chain = vec![made.certificate.to_vec()];
            let signed = vec![chain[0].clone().into()];
            let key = made.private_key.expose_secret();
            let signer = NodeSigner::new(CLUSTER, NodeId::new(id), signed, key).unwrap();
            signers.insert(id, Arc::new(signer));
            chains.insert(host(id), chain);
        }
        write_root_key(&directory.path().join("root.key")).unwrap();
        let authorities = Arc::new(pki.authorities().unwrap());
        let signer = of_one_length(|| pki.signer(issued).unwrap(), |made| &made.chain[0]);
        Self { signer, authorities, directory, signers, chains }
    }

    pub(crate) fn root_key(&self) -> PathBuf {
        self.directory.path().join("root.key")
    }

    /// What a host would present in a handshake.
    pub(crate) fn chain(&self, host: &str) -> Vec<Vec<u8>> {
        self.chains.get(host).cloned().unwrap_or_default()
    }

    pub(crate) fn node_signer(&self, id: u64) -> Arc<NodeSigner> {
        Arc::clone(&self.signers[&id])
    }

    /// Files that a simulated node never reads: it has a dial instead.
    pub(crate) fn no_files() -> PeerTls {
        PeerTls { node_ca: PathBuf::new(), cert: PathBuf::new(), key: PathBuf::new() }
    }
}
