//! The checks after a run: how the servers stop, what they logged, and every byte that they wrote.

use std::path::PathBuf;

use anyhow::Context as _;

use super::Run;
use crate::scan;

impl Run {
    /// Stops the servers cleanly, so that data in memory is written to disk too.
    pub(super) async fn stop_servers(&self) {
        for server in self.world.all() {
            server.set_at_risk(true);
            if server.pid().is_some()
                && let Err(error) = server.stop().await
            {
                self.world.record_anomaly("panic", format!("{error:#}: {}", server.last_line()));
            }

            let log = server.log();
            let lines = log.lines().count();
            let panics = scan::find_panics(&log);
            let host = server.host;

            for panic in &panics {
                self.world.record_anomaly("panic", format!("host {host}: {panic}"));
            }
            if panics.is_empty() {
                self.world.record_clean_result(
                    "panic",
                    format!("host {host}: none in {lines} lines of its log"),
                );
            }
        }
    }

    fn search_paths(&self, paths: &[PathBuf], subject: &str) -> anyhow::Result<()> {
        let search = scan::Search::new(scan::read_keys(self.recorder.path())?);
        let Some(first) = search.some_key() else { return Ok(()) };
        let control = scan::run_positive_control(&search, first, &self.options.out)?;

        let scan::ScanReport { locations, summary } = scan::search_files(&search, paths)?;
        for location in &locations {
            self.world.record_anomaly("plaintext", location.clone());
        }
        if locations.is_empty() {
            self.world.record_clean_result(
                "plaintext",
                format!("{subject}: none in {summary}; {control}"),
            );
        }

        Ok(())
    }

    pub(super) fn search_files(&self) -> anyhow::Result<()> {
        let mut paths = Vec::new();
        for server in self.world.all() {
            paths.extend(crate::env::files::all_below(&server.data_dir()));
            // A spare host that was never used has no log.
            let log = server.log_path();
            if log.exists() {
                paths.push(log);
            }
        }

        self.search_paths(&paths, "data and logs")
    }

    /// Scans the disk images, which also contain deleted files, if `search` is set. Then removes
    /// them unless they are to be kept.
    pub(super) fn search_images(&self, search: bool) -> anyhow::Result<()> {
        let images: Vec<PathBuf> = self
            .world
            .all()
            .filter_map(|server| server.disk.as_ref())
            .flat_map(|disk| disk.images())
            .collect();
        if images.is_empty() {
            return Ok(());
        }

        if search {
            self.search_paths(&images, "disk images")?;
        }

        if !self.options.keep {
            for image in &images {
                std::fs::remove_file(image).with_context(|| image.display().to_string())?;
            }
        }

        Ok(())
    }
}
