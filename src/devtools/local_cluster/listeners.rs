//! Optional listeners of a local cluster.

use super::error::LocalError;
use super::files::{io, write_atomically};
use super::{LocalCluster, ports};

impl LocalCluster {
    /// Adds a listen address such as `portal_listen` to each server's configuration, effective
    /// at its next start. Returns the addresses.
    pub fn open_ports(&mut self, key: &str) -> Result<Vec<String>, LocalError> {
        let mut addresses = Vec::new();
        for node in &self.nodes {
            let (port, claim) = ports::choose_one()?;
            self.claims.push(claim);
            let address = format!("127.0.0.1:{port}");

            let path = node.config_path();
            let old_config = std::fs::read_to_string(&path).map_err(io(&path))?;

            // The key is prepended, because top-level keys in TOML must come before the first
            // table.
            let config = format!("{key} = \"{address}\"\n{old_config}");
            write_atomically(&path, config.as_bytes())?;

            addresses.push(address);
        }

        Ok(addresses)
    }
}
