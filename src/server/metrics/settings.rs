//! Metrics of the replicated settings.

use std::fmt;

use holdfast_core::domain::SettingGroup;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn write_settings(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let problems = self.running.problems.lock().clone();
        out.gauges(
            "settings_not_applied",
            "Whether this server cannot apply a group of the cluster's settings",
            "group",
            SettingGroup::ALL
                .iter()
                .map(|group| (group.as_str(), problems.contains_key(group).into())),
        )
    }
}
