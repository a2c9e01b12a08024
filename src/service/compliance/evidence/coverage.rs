//! The periods that the cluster's records cover. A missing record proves nothing outside them.

use holdfast_core::domain::Timestamp;
use holdfast_state::{StateMeta, Store, StoreError, query};

use super::{format_date, format_field};

/// The reasons that this server knows for which records can be missing.
pub(super) struct Coverage {
    meta: StateMeta,
    /// The time of the oldest stored audit record.
    start: Timestamp,
    /// Whether a backup has records that the cluster lacks, as after an unnoticed rollback.
    has_newer_backup: bool,
}

impl Coverage {
    /// Reads the coverage of the present state.
    pub(super) fn read(store: &impl Store, has_newer_backup: bool) -> Result<Self, StoreError> {
        let oldest = query::audit_records(store, 1, u64::MAX, 1)?.pop();
        let meta = StateMeta::load(store)?;
        let start = oldest.map_or(meta.time, |record| record.time);
        Ok(Self { meta, start, has_newer_backup })
    }

    /// Returns the section of the evidence that is produced at `now`.
    pub(super) fn lines(&self, now: Timestamp) -> Vec<String> {
        let mut lines = self.period_lines(now);
        let mut add_note = |text: &str| lines.extend(text.lines().map(|line| format!("  {line}")));

        if self.meta.restored.is_some() {
            add_note(
                "WARNING: the cluster was restored from a backup or from disk copies. \
                 Disclosures,\n\
                 answers for network unlock, reports, keys and marks of a period that is not\n\
                 covered are unknown. So is anything that the former servers did afterwards.",
            );
        }
        if self.has_newer_backup {
            add_note(
                "WARNING: a backup has records that this cluster lacks. Records may therefore be\n\
                 missing even within the covered periods.",
            );
        }
        if self.meta.keys_deleted > 0 {
            add_note("This cluster has deleted keys. Only the audit log has their disclosures.");
        }

        add_note(
            "These are the records of this cluster only. They do not show the use of a key's copy\n\
             in a backup, or in another system, such as the one from which it was imported.",
        );
        lines
    }

    /// Returns the warning for a section that lists `events`, if records may have been lost.
    pub(super) fn warning(&self, events: &str) -> Option<String> {
        let may_be_missing = self.meta.restored.is_some() || self.has_newer_backup;
        may_be_missing
            .then(|| format!("  WARNING: {events} may be missing. See the periods above."))
    }

    fn period_lines(&self, now: Timestamp) -> Vec<String> {
        let format_period =
            |from, until| format!("{} to {}", format_date(from), format_date(until));
        let cause = match self.meta.audit_start().sequence {
            0 => "the cluster did not exist".to_owned(),
            last => format!("audit records 1 to {last} were archived"),
        };
        let mut lines = vec![format_field(
            "Not covered",
            format!("before {} ({cause})", format_date(self.start)),
        )];

        // A wrong clock can make lost periods overlap, so `covered_from` only ever moves forward.
        let mut covered_from = self.start;
        for lost in self.meta.lost_periods.iter().filter(|lost| lost.until >= self.start) {
            if covered_from < lost.from {
                lines.push(format_field("Covered", format_period(covered_from, lost.from)));
            }

            // Round the end up, because dates are printed in whole seconds and the lost period must
            // not appear shorter than it was.
            let until = Timestamp::from_millis(lost.until.as_millis().saturating_add(999));
            let period = format_period(lost.from.max(self.start), until);
            lines.push(format_field("NOT COVERED", format!("{period} (restore or rollback)")));
            covered_from = covered_from.max(until);
        }

        if covered_from <= now {
            lines.push(format_field("Covered", format_period(covered_from, now)));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use holdfast_core::domain::AuditPosition;
    use holdfast_state::{ArchivedAudit, LostPeriod};

    use super::*;

    fn minute(number: u64) -> Timestamp {
        Timestamp::from_millis(number * 60_000)
    }

    #[test]
    fn archived_lost_and_overlapping_periods_are_not_covered() {
        let lost = [(1, 2), (4, 6), (10, 20), (12, 15)];
        let lost =
            lost.map(|(from, until)| LostPeriod { from: minute(from), until: minute(until) });
        let last = AuditPosition { sequence: 7, hash: [0; 32] };
        let archived = Some(ArchivedAudit { last });
        let meta = StateMeta { lost_periods: lost.into(), archived, ..StateMeta::default() };
        let coverage = Coverage { meta, start: minute(5), has_newer_backup: false };

        let text = coverage.period_lines(minute(30)).join("\n");
        let expected = [
            "  Not covered:      before 05 (audit records 1 to 7 were archived)",
            "  NOT COVERED:      05 to 06 (restore or rollback)",
            "  Covered:          06 to 10",
            "  NOT COVERED:      10 to 20 (restore or rollback)",
            "  NOT COVERED:      12 to 15 (restore or rollback)",
            "  Covered:          20 to 30",
        ];
        assert_eq!(text.replace("1970-01-01 00:", "").replace(":00 UTC", ""), expected.join("\n"));
    }

    #[test]
    fn newer_backup_and_deleted_keys_are_stated() {
        let meta = StateMeta { keys_deleted: 1, ..StateMeta::default() };
        let coverage = Coverage { meta, start: minute(1), has_newer_backup: true };

        let text = coverage.lines(minute(2)).concat();
        assert!(text.contains("a backup has records") && text.contains("deleted keys"), "{text}");
        assert!(coverage.warning("Disclosures").is_some());
    }
}
