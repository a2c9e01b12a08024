//! The `BACKUP_KEY` file, with which a node writes backups even while it is sealed.
//!
//! The file is not part of the replicated state, so no backup contains it. A node that has the root
//! key replaces a missing or damaged file.

use std::io;

use holdfast_core::crypto::{BackupKey, Secret};

use super::layout::DataDir;

const FILE: &str = "BACKUP_KEY";

impl DataDir {
    /// Reads the node's backup key. Returns `None` if there is none, or if it is damaged, which is
    /// logged.
    pub fn backup_key(&self) -> io::Result<Option<BackupKey>> {
        let file = self.path().join(FILE);
        let identity = self.identity();
        if !self.fs().exists(&file)? {
            return Ok(None);
        }

        let stored = Secret::new(self.fs().read_file(&file)?);
        let key = BackupKey::from_secret(&stored, identity.cluster, identity.node);
        if key.is_none() {
            tracing::warn!(
                file = %file.display(),
                event = "backup.key_damaged",
                "the backup key is damaged; it is replaced as soon as this server is unsealed"
            );
        }

        Ok(key)
    }

    /// Stores the node's backup key durably, in place of any earlier one.
    pub fn store_backup_key(&self, key: &BackupKey) -> io::Result<()> {
        key.write(self.fs(), &self.path().join(FILE))
    }
}
