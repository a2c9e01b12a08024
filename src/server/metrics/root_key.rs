//! Metrics of the root key and its source.

use std::fmt;

use holdfast_state::query;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn write_root_key(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        // Skip this metric if the state store fails. Other code logs the failure and stops the
        // node.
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
