//! Metrics of the root key and its source.

use std::fmt;

use holdfast_state::query;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn root_key(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        out.gauge(
            "root_key_source_failing",
            "Whether this server is unsealed, but its file or command would not provide the root key after a restart",
            self.sealing.root_key_source_problem().is_some().into(),
        )?;
        // A state store failure stops the node elsewhere, and is logged there.
        let Ok(Some(keyring)) = query::keyring(self.context.consensus().state_store()) else {
            return Ok(());
        };
        out.gauges(
            "root_key_info",
            "Always 1; the label is the check value of the current root key, which is not secret",
            "check",
            [(hex::encode(keyring.root_check).as_str(), 1)].into_iter(),
        )
    }
}
