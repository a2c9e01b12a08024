//! Ports that not every cluster has.

use super::error::LocalError;
use super::files::{io, write_atomically};
use super::{LocalCluster, ports};

impl LocalCluster {
    /// Gives each server a port in its configuration, such as `enrolment_listen`, which it reads when it is started next. Answers their
    /// addresses.
    ///
    /// # Errors
    /// If no port is free, or a configuration can't be written.
    pub fn open_ports(&mut self, key: &str) -> Result<Vec<String>, LocalError> {
        let mut doors = Vec::new();
        for node in &self.nodes {
            let (port, claim) = ports::choose_one()?;
            self.claims.push(claim);
            let door = format!("127.0.0.1:{port}");
            let path = node.config_path();
            let config = std::fs::read_to_string(&path).map_err(io(&path))?;
            let config = format!("{key} = \"{door}\"\n{config}");
            write_atomically(&path, config.as_bytes())?;
            doors.push(door);
        }
        Ok(doors)
    }
}
