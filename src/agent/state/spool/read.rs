//! Loads the spool's files when it is opened.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::{
    Damage, DamagedFile, REPORT_FILE, SEALED, Spool, SpoolError, SpooledEscrow, SpooledReport,
    length,
};
use crate::state::fs::unless_unwritable;

/// Maximum size in bytes of a spool file that is read. A request is at most 1 MiB.
const MAX_FILE_BYTES: u64 = 2 * 1024 * 1024;
/// File name suffix of the temporary file that an interrupted spool write leaves behind.
const TEMPORARY: &str = ".tmp";

impl Spool {
    pub(super) fn read_small(&self, path: &Path) -> io::Result<Vec<u8>> {
        let length = self.fs.file_len(path)?;
        if length > MAX_FILE_BYTES {
            let problem = format!(
                "{} has {length} bytes, and at most {MAX_FILE_BYTES} are read",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
        }

        self.fs.read_file(path)
    }

    /// Removes the temporary files of interrupted writes, which were never acknowledged, and
    /// returns the names of the remaining files.
    pub(super) fn remove_temporary_files(&self, dir: &Path) -> Result<Vec<String>, SpoolError> {
        let mut remaining_names = Vec::new();
        for name in self.fs.read_dir(dir)? {
            if name.ends_with(TEMPORARY) {
                unless_unwritable(self.fs.remove_file(&dir.join(&name)))?;
            } else {
                remaining_names.push(name);
            }
        }
        Ok(remaining_names)
    }

    pub(super) fn read_escrows(
        &mut self,
        dir: &str,
    ) -> Result<BTreeMap<u64, SpooledEscrow>, SpoolError> {
        let mut entries = BTreeMap::new();
        for name in self.remove_temporary_files(&self.dir.join(dir))? {
            let path = self.dir.join(dir).join(&name);
            let number =
                name.strip_suffix(SEALED).and_then(|digits| u64::from_str_radix(digits, 16).ok());
            let Some(number) = number else {
                self.damaged.push(DamagedFile { path, damage: Damage::NoEntry });
                continue;
            };

            // The next number is raised past damaged entries too, so that their files are never
            // overwritten.
            self.next_number = self.next_number.max(number.saturating_add(1));

            match self.load_escrow(&path, number) {
                Ok(entry) => {
                    entries.insert(number, entry);
                }
                Err(damage) => self.damaged.push(DamagedFile { path, damage }),
            }
        }

        Ok(entries)
    }

    /// Reads the file of an entry, and adds its length to the spool's size if it is usable.
    fn load_escrow(&mut self, path: &Path, number: u64) -> Result<SpooledEscrow, Damage> {
        let bytes = self.read_small(path).map_err(|error| Damage::Unreadable(error.to_string()))?;
        let entry = SpooledEscrow::decode(number, &bytes, self.device)?;
        self.bytes = self.bytes.saturating_add(length(&bytes));
        Ok(entry)
    }

    pub(super) fn read_report(&mut self) -> Result<(), SpoolError> {
        let path = self.dir.join(REPORT_FILE);
        if !self.fs.exists(&path)? {
            return Ok(());
        }

        let report = self
            .read_small(&path)
            .map_err(|error| Damage::Unreadable(error.to_string()))
            .and_then(|bytes| SpooledReport::decode(&bytes, self.device));
        match report {
            Ok(report) => {
                self.next_report = report.number.saturating_add(1);
                self.report = Some(report);
            }
            // The unusable file is only listed. This device's next report overwrites it.
            Err(damage) => self.damaged.push(DamagedFile { path, damage }),
        }

        Ok(())
    }
}
