//! The findings of a volume over time. A finding ends when it is repaired or dismissed, and an
//! exemption covers only the findings that preceded it.

use holdfast_core::domain::{
    EncryptionState, Finding, ReasonCodes, Timestamp, UnlockMethod, UnlockMethodSet,
    VolumeCompliance, VolumeKind, VolumeNote,
};

use super::Volume;
use crate::bounds::MAX_FINDING_RECORDS;

/// The unlock methods that are findings.
const FINDING_METHODS: [UnlockMethod; 3] =
    [UnlockMethod::ExposedKey, UnlockMethod::KnownPassword, UnlockMethod::Other];

/// The history of one finding of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FindingRecord {
    /// One of [`ReasonCodes::FINDINGS`].
    pub code: u32,
    /// The id from the report; 0 if there is none.
    pub id: u64,
    /// The sequence number of the newest audit record when the finding first appeared.
    pub since: u64,
    /// Whether an administrator has dismissed the finding.
    pub is_dismissed: bool,
}

impl FindingRecord {
    fn is_of(&self, finding: &Finding) -> bool {
        (self.code, self.id) == (code_of(finding.method), finding.id)
    }

    pub(crate) const fn is_shared_key(&self) -> bool {
        self.code == ReasonCodes::SHARED_VOLUME_KEY
    }

    /// Returns true if the finding is the servers' own, or among the `reported` ones.
    fn is_present(&self, reported: &[Finding]) -> bool {
        self.is_shared_key() || reported.iter().any(|finding| self.is_of(finding))
    }
}

fn code_of(method: UnlockMethod) -> u32 {
    if method == UnlockMethod::ExposedKey {
        ReasonCodes::EXPOSED_KEY
    } else if method == UnlockMethod::KnownPassword {
        ReasonCodes::KNOWN_PASSWORD
    } else {
        ReasonCodes::METHOD_UNEXAMINED
    }
}

impl Volume {
    /// Returns the findings of the last report, with one for each method that lacks its details.
    fn reported_findings(&self) -> Vec<Finding> {
        let Some((report, _)) = &self.compliance else { return Vec::new() };

        let mut findings = report.findings.clone();
        for method in FINDING_METHODS.into_iter().filter(|method| report.unlocks.contains(method)) {
            if findings.iter().all(|finding| code_of(finding.method) != code_of(method)) {
                findings.push(Finding {
                    id: 0,
                    method,
                    name: Default::default(),
                    is_remembered: false,
                });
            }
        }
        findings
    }

    /// Returns the records of the findings that have not been repaired, including dismissed ones.
    pub fn present_findings(&self) -> Vec<FindingRecord> {
        let reported = self.reported_findings();
        self.findings.iter().filter(|record| record.is_present(&reported)).copied().collect()
    }

    /// Stores a report and its findings. `sequence` is the number of the newest audit record.
    pub(crate) fn set_report(&mut self, report: VolumeCompliance, at: Timestamp, sequence: u64) {
        // A record of 0.1.0 has no history, so its findings precede its exemptions.
        self.track_findings(|_| 0);

        // The findings of an agent of 0.1.0 get their ids when that agent is upgraded.
        let earlier = self.present_findings();
        let without_id = |code| earlier.iter().find(|record| (record.code, record.id) == (code, 0));
        self.compliance = Some((report, at));
        self.track_findings(|code| without_id(code).map_or(sequence, |record| record.since));
    }

    /// Records the findings of the last report. `since` returns the age of a new one, by its code.
    fn track_findings(&mut self, since: impl Fn(u32) -> u64) {
        let reported = self.reported_findings();
        for finding in &reported {
            match self.findings.iter_mut().find(|record| record.is_of(finding)) {
                // A dismissal ends when the cause can be seen again.
                Some(record) => record.is_dismissed &= finding.is_remembered,
                None => {
                    let code = code_of(finding.method);
                    let id = finding.id;
                    self.findings.push(FindingRecord {
                        code,
                        id,
                        since: since(code),
                        is_dismissed: false,
                    });
                }
            }
        }

        if self.findings.len() > MAX_FINDING_RECORDS {
            self.findings.retain(|record| record.is_present(&reported));
        }
    }

    /// Returns the record of the finding that another machine has the same volume key.
    pub(crate) fn shared_key(&self) -> Option<&FindingRecord> {
        self.findings.iter().find(|record| record.is_shared_key())
    }

    /// Records that another machine has the same volume key, unless that is known or dismissed.
    pub(crate) fn note_shared_key(&mut self, since: u64) {
        if self.shared_key().is_none() {
            let code = ReasonCodes::SHARED_VOLUME_KEY;
            self.findings.push(FindingRecord { code, id: 0, since, is_dismissed: false });
        }
    }

    /// Returns true for an encrypted data volume that a thief can open, or the help desk cannot.
    /// Neither changes when the volume is closed or detached.
    pub fn has_lasting_finding(&self) -> bool {
        let Some((report, _)) = &self.compliance else { return false };

        // An agent that sends no hash also reports the containers that a user has opened.
        let is_keyless = report.volume_key_hash != 0
            && report.recovery_keys_complete
            && report.recovery_keys.is_empty();
        let opens_volume = |record: &FindingRecord| {
            !record.is_dismissed && record.code != ReasonCodes::METHOD_UNEXAMINED
        };

        (report.kind, report.encryption) == (VolumeKind::FixedData, EncryptionState::Encrypted)
            && (is_keyless
                || self.has_lost_its_key()
                || self.present_findings().iter().any(opens_volume))
    }

    /// Dismisses the findings that no report can end.
    pub(crate) fn dismiss_findings(&mut self) {
        let mut remembered = self.reported_findings();
        remembered.retain(|finding| finding.is_remembered);
        for record in &mut self.findings {
            record.is_dismissed |= record.is_present(&remembered);
        }

        self.is_remembered = false;
    }

    /// Returns the unlock methods that count for the verdict, given the `reported` ones, and the
    /// notes for it. A finding that the policy can accept is a note.
    pub(crate) fn assess_findings(
        &self,
        reported: UnlockMethodSet,
    ) -> (UnlockMethodSet, Vec<VolumeNote>) {
        let mut methods = Vec::new();
        let mut notes = Vec::new();
        for finding in self.reported_findings() {
            if self.findings.iter().any(|record| record.is_dismissed && record.is_of(&finding)) {
                // The key is no longer exposed, but still unlocks the volume.
                methods.push(UnlockMethod::ExternalKey);
                continue;
            }

            notes.extend(finding.is_remembered.then_some(VolumeNote::Remembered));
            match code_of(finding.method) == ReasonCodes::METHOD_UNEXAMINED {
                true => notes.push(VolumeNote::Acceptable(finding.name, finding.method)),
                false => methods.push(finding.method),
            }
        }

        notes.extend(self.gone.then_some(VolumeNote::Remembered));
        let shared = self.shared_key().filter(|record| !record.is_dismissed);
        notes.extend(shared.map(|_| VolumeNote::SharedVolumeKey));

        let examined = reported.iter().filter(|method| !FINDING_METHODS.contains(method));
        (examined.chain(methods).collect(), notes)
    }
}
