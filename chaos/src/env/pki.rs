//! Certificates and configuration files, created with the `holdfast` CLI as the operations manual
//! describes.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use holdfast_cli::pki::{Pki, Subject, Term};
use holdfast_client::IdentityFiles;
use holdfast_core::domain::{NodeId, Timestamp};
use uuid::Uuid;

use super::command::call_blocking;
use super::files;
use super::server::Server;

/// The first administrator.
pub const ADMINISTRATOR: &str = "admin";
/// The user with the help-desk role.
pub const HELP_DESK: &str = "helen";
/// The user with the auditor role.
pub const AUDITOR: &str = "arthur";
/// The user with the report-reader role.
pub const READER: &str = "rita";

/// The certificates and keys of a run's clients and servers.
#[derive(Debug, Clone)]
pub struct TestPki {
    program: String,
    dir: PathBuf,
}

impl TestPki {
    /// Creates the CAs, the root key and the operators' certificates.
    pub fn create(program: &Path, dir: PathBuf) -> anyhow::Result<Self> {
        let credentials = Self { program: program.display().to_string(), dir };
        std::fs::create_dir_all(&credentials.dir).context("a directory for certificates")?;

        let pki = path_text(&credentials.pki());
        let root_key = path_text(&credentials.root_key());
        credentials.run_holdfast(&["cert", "init-pki", "--no-ca-passphrase", "--dir", &pki])?;
        credentials.run_holdfast(&["root-key", "generate", "--out", &root_key])?;

        for name in [ADMINISTRATOR, HELP_DESK, AUDITOR, READER] {
            credentials.issue_operator(name)?;
        }

        Ok(credentials)
    }

    fn run_holdfast(&self, args: &[&str]) -> anyhow::Result<String> {
        call_blocking(&self.program, args, "")
    }

    fn issue(&self, command: &[&str]) -> anyhow::Result<String> {
        let pki = path_text(&self.pki());
        let out = path_text(&self.dir);
        self.run_holdfast(&[command, &["--dir", &pki, "--out", &out]].concat())
    }

    /// Returns the directory that `cert init-pki` created.
    pub fn pki(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// Returns the path of the CA certificate that clients pin.
    pub fn client_ca(&self) -> PathBuf {
        self.pki().join("node-ca.pem")
    }

    pub(super) fn root_key(&self) -> PathBuf {
        self.dir.join("root.key")
    }

    /// Returns the paths of an operator's certificate and private key.
    pub fn operator(&self, name: &str) -> IdentityFiles {
        self.identity_files(&format!("operator-{name}"))
    }

    /// Issues an operator's certificate.
    pub fn issue_operator(&self, name: &str) -> anyhow::Result<IdentityFiles> {
        self.issue(&["user", "create", name])?;
        Ok(self.operator(name))
    }

    /// Issues a device's certificate.
    pub fn issue_agent(&self, device: Uuid) -> anyhow::Result<IdentityFiles> {
        self.issue(&["cert", "issue", "agent", "--device", &device.to_string()])?;
        Ok(self.identity_files(&format!("agent-{device}")))
    }

    fn identity_files(&self, stem: &str) -> IdentityFiles {
        IdentityFiles {
            cert: self.dir.join(format!("{stem}.pem")),
            key: self.dir.join(format!("{stem}.key")),
        }
    }

    fn cluster_id(&self) -> anyhow::Result<String> {
        let path = self.pki().join("cluster.json");
        let bytes = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let cluster: serde_json::Value = serde_json::from_slice(&bytes)?;
        let id = cluster.get("cluster_id").and_then(|id| id.as_str()).context("no cluster id")?;
        Ok(id.to_owned())
    }

    /// Replaces a server's certificate and key with ones that were issued at `time`. This uses the
    /// library directly, because the CLI cannot backdate a certificate.
    pub fn reissue_at(&self, server: &Server, time: Timestamp) -> anyhow::Result<()> {
        let id = NodeId::new(server.id());
        let hosts = vec![host_of(server).to_owned()];
        let pki = Pki::open(&self.pki())?;
        let identity = pki.issue_in_memory(&Subject::Node { id, hosts }, Term::Default, time)?;

        let IdentityFiles { cert, key } = self.identity_files(&format!("node-{id}"));
        files::write(&key, identity.private_key_pem().as_bytes())?;
        files::write(&cert, identity.certificate_pem.as_bytes())
    }

    /// Issues a certificate for the server's current node ID and writes its configuration.
    pub fn provision(&self, server: &Server, settings: &toml::Table) -> anyhow::Result<()> {
        let id = server.id();
        self.issue(&["cert", "issue", "node", "--id", &id.to_string(), "--host", host_of(server)])?;
        let IdentityFiles { cert, key } = self.identity_files(&format!("node-{id}"));

        let mut portal = toml::Table::new();
        for (name, value) in [("cert", path_text(&cert)), ("key", path_text(&key))] {
            portal.insert(name.to_owned(), value.into());
        }

        let mut tls = toml::Table::new();
        for (name, path) in [
            ("node_ca", self.pki().join("node-ca.pem")),
            ("agent_ca", self.pki().join("agent-ca.pem")),
            ("operator_ca", self.pki().join("operator-ca.pem")),
            ("cert", cert),
            ("key", key),
        ] {
            tls.insert(name.to_owned(), path_text(&path).into());
        }

        let mut config = settings.clone();
        config.insert("node_id".to_owned(), i64::try_from(id)?.into());
        for (name, value) in [
            ("cluster_id", self.cluster_id()?),
            ("data_dir", path_text(&server.data_dir())),
            ("client_listen", server.addresses.client_listen.clone()),
            ("peer_listen", server.addresses.peer_listen.clone()),
            ("http_listen", server.addresses.http.clone()),
            ("portal_listen", server.addresses.portal_listen.clone()),
            ("network_unlock_listen", server.addresses.unlock.clone()),
            // Advertise the proxy's addresses; otherwise the server would conclude that its address
            // has changed.
            ("client_address", server.addresses.client.clone()),
            ("peer_address", server.addresses.peer.clone()),
            ("auto_unseal_key_file", path_text(&self.root_key())),
        ] {
            config.insert(name.to_owned(), value.into());
        }
        config.insert("tls".to_owned(), tls.into());
        config.insert("portal".to_owned(), portal.into());

        files::write(&server.config_path(), config.to_string().as_bytes())
    }
}

fn host_of(server: &Server) -> &str {
    server.addresses.client.rsplit_once(':').map_or("", |(host, _)| host)
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
}
