//! What was committed to the tables that reports are made of, for whoever keeps them in memory. A commit only notes it here, and waits for
//! nobody.

use bytes::Bytes;
use holdfast_state::{Table, WriteSet};
use parking_lot::Mutex;

/// Tables whose changes are noted.
const FOLLOWED: [Table; 5] =
    [Table::Devices, Table::Enrolments, Table::DeviceGroups, Table::Policies, Table::Exemptions];

/// Changes since somebody last asked, the oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether all records were replaced: then everything has to be read anew.
    pub replaced: bool,
    /// Records by their keys; `None` for one that was removed.
    pub records: Vec<(Table, Bytes, Option<Bytes>)>,
}

/// `None` as long as nobody follows.
#[derive(Debug, Default)]
pub(super) struct Feed(Mutex<Option<Changes>>);

impl Feed {
    /// Notes changes from now on.
    pub(super) fn follow(&self) {
        self.0.lock().get_or_insert_default();
    }

    pub(super) fn note(&self, changes: &WriteSet) {
        let Some(noted) = &mut *self.0.lock() else { return };
        let followed = changes.0.iter().filter(|((table, _), _)| FOLLOWED.contains(table));
        let record = |((table, key), value): (&(Table, Bytes), &Option<Bytes>)| {
            (*table, key.clone(), value.clone())
        };
        noted.records.extend(followed.map(record));
    }

    pub(super) fn note_replaced(&self) {
        if let Some(noted) = &mut *self.0.lock() {
            *noted = Changes { replaced: true, records: Vec::new() };
        }
    }

    pub(super) fn take(&self) -> Changes {
        self.0.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }
}
