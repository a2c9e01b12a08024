//! Evaluation of a device's compliance, in MBAM's terms. The verdict is a pure function of the
//! device's report, the policy and the time, so a new policy takes effect for all devices at once.

use std::fmt;

use super::policy::{DevicePolicy, Requirement, Rules, TpmRequirement};
use super::{
    CipherStrength, EncryptionState, Timestamp, UnlockMethod, VolumeCompliance, VolumeKind,
};

/// Whether a device meets its policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ComplianceStatus {
    /// The device meets its policy.
    Compliant,
    /// The device violates its policy; the codes give the reasons.
    NonCompliant,
    /// The device violates its policy, but it, all its users or all volumes at fault are exempt.
    Exempt,
    /// The device violates its policy, and would be exempt if the pending exemption requests were
    /// approved.
    TemporarilyExempt,
    /// The device violates its policy but is still in the grace period, or it meets the policy but
    /// a volume that must be encrypted has no escrowed key.
    PolicyNotEnforced,
    /// The device has not reported, or could not determine its encryption state.
    Unknown,
}

impl ComplianceStatus {
    pub const ALL: [Self; 6] = [
        Self::Compliant,
        Self::NonCompliant,
        Self::Exempt,
        Self::TemporarilyExempt,
        Self::PolicyNotEnforced,
        Self::Unknown,
    ];

    /// Returns the compliance status's display name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Compliant => "Compliant",
            Self::NonCompliant => "Non-compliant",
            Self::Exempt => "Exempt",
            Self::TemporarilyExempt => "Temporarily exempt",
            Self::PolicyNotEnforced => "Policy not enforced",
            Self::Unknown => "Unknown",
        }
    }
}

/// Descriptions of MBAM's non-compliance codes, indexed by code (MBAM 2.5, "Determining why a
/// device receives a noncompliance message"), followed by [`KEY_MISSING`].
const CODE_DESCRIPTIONS: [&str; 18] = [
    "the cipher is weaker than AES 256",
    "a volume has to be encrypted and is not",
    "a volume is encrypted and must not be",
    "the operating system's volume has to be unlocked by the TPM",
    "the operating system's volume has to be unlocked by TPM and PIN",
    "the machine has no TPM, and needs one",
    "a volume is to be unlocked by the TPM, and no TPM was found",
    "a data volume needs a password",
    "a data volume must not have a password",
    "a data volume has to unlock automatically",
    "a data volume must not unlock automatically",
    "the rules of the policy contradict each other",
    "the operating system's volume was not found",
    "protection is suspended",
    "a data volume unlocks automatically, and the operating system's volume is not encrypted",
    "the cipher is weaker than XTS-AES 128",
    "the cipher is weaker than XTS-AES 256",
    "the escrowed recovery key is no longer on its volume",
];

/// The non-compliance code of a volume whose escrowed key is not on it. MBAM has no such code.
const KEY_MISSING: u32 = 17;

/// A set of non-compliance codes: MBAM's 0 to 16, and 17 for a key that is not on its volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ViolationCodes(u32);

impl ViolationCodes {
    /// Number of non-compliance codes.
    pub const COUNT: u32 = 18;

    fn add(&mut self, code: u32, applies: bool) {
        self.0 |= u32::from(applies) << code;
    }

    /// Returns true if the set is empty, which means that the policy is met.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub const fn contains(self, code: u32) -> bool {
        code < Self::COUNT && self.0 & (1 << code) != 0
    }

    /// Returns the non-compliance codes in the set, in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u32> {
        (0..Self::COUNT).filter(move |code| self.contains(*code))
    }
}

impl FromIterator<u32> for ViolationCodes {
    /// Collects non-compliance codes into a set, ignoring numbers that are not valid codes.
    fn from_iter<I: IntoIterator<Item = u32>>(codes: I) -> Self {
        let known = codes.into_iter().filter(|code| *code < Self::COUNT);
        Self(known.fold(0, |bits, code| bits | 1 << code))
    }
}

impl fmt::Display for ViolationCodes {
    /// Writes the descriptions of the non-compliance codes, separated by semicolons.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let meanings = (0..).zip(CODE_DESCRIPTIONS).filter(|(code, _)| self.contains(*code));
        let meanings: Vec<_> = meanings.map(|(_, meaning)| meaning).collect();
        f.write_str(&meanings.join("; "))
    }
}

/// A set of unlock methods, packed into two bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnlockMethodSet(u16);

impl UnlockMethodSet {
    fn has(self, any: &[UnlockMethod]) -> bool {
        any.iter().any(|method| self.0 & (1 << *method as u16) != 0)
    }

    pub fn iter(self) -> impl Iterator<Item = UnlockMethod> {
        UnlockMethod::ALL.into_iter().filter(move |method| self.has(&[*method]))
    }
}

impl FromIterator<UnlockMethod> for UnlockMethodSet {
    fn from_iter<I: IntoIterator<Item = UnlockMethod>>(methods: I) -> Self {
        Self(methods.into_iter().fold(0, |bits, method| bits | 1 << method as u16))
    }
}

/// The state of one volume that its compliance verdict depends on, packed into eight bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumePosture {
    pub kind: VolumeKind,
    pub encryption: EncryptionState,
    /// True if the volume's protection is on (not suspended).
    pub protection_on: bool,
    /// The strength of the volume's cipher; `None` if the volume reports no cipher.
    pub strength: Option<CipherStrength>,
    pub unlocks: UnlockMethodSet,
    /// True if a key of the volume is escrowed.
    pub escrowed: bool,
    /// True if the newest escrowed key is not on the volume, and no earlier key is verified.
    pub key_missing: bool,
}

impl VolumePosture {
    /// Extracts the state that the compliance verdict depends on from a volume's report.
    pub fn new(report: &VolumeCompliance, escrowed: bool) -> Self {
        Self {
            kind: report.kind,
            encryption: report.encryption,
            protection_on: report.protection_on,
            // A locked volume reports no cipher. A reported cipher of unknown strength counts as
            // having no strength.
            strength: report
                .strength
                .or_else(|| (!report.cipher.as_str().is_empty()).then_some(CipherStrength::Other)),
            unlocks: report.unlocks.iter().copied().collect(),
            escrowed,
            key_missing: false,
        }
    }

    const fn is_encrypted(self) -> bool {
        matches!(self.encryption, EncryptionState::Encrypted)
    }
}

/// Whether a device, a user or a volume is exempt from the compliance policy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// No exemption applies.
    #[default]
    None,
    /// An exemption applies while its request awaits a decision.
    Temporary,
    /// An approved exemption applies.
    Granted,
}

/// The state of a device that its compliance verdict depends on.
#[derive(Debug, Clone, Copy)]
pub struct DevicePosture<'a> {
    /// The volumes in the device's last compliance report.
    pub drives: &'a [VolumePosture],
    /// Whether the device has a TPM; `None` if unknown.
    pub has_tpm: Option<bool>,
    /// Time of the device's first check-in, at which the grace period starts.
    pub first_seen: Timestamp,
    pub exemption: Exemption,
}

/// A device's compliance status and the reasons for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    pub status: ComplianceStatus,
    /// The reasons for non-compliance.
    pub codes: ViolationCodes,
}

impl Verdict {
    /// Returns a human-readable explanation of the status; empty if none is needed.
    pub fn details(&self) -> String {
        match self.status {
            ComplianceStatus::PolicyNotEnforced if self.codes.is_empty() => {
                "the servers have no key of an encrypted volume".to_owned()
            }
            ComplianceStatus::PolicyNotEnforced => {
                format!("there are days of grace left: {}", self.codes)
            }
            ComplianceStatus::Unknown if self.codes.is_empty() => {
                "it has reported no volume yet, or could not tell whether one is encrypted"
                    .to_owned()
            }
            _ if self.codes.is_empty() => String::new(),
            _ => self.codes.to_string(),
        }
    }
}

impl DevicePosture<'_> {
    /// Evaluates the device against the compliance policy, and returns its status and violations.
    pub fn evaluate(&self, policy: &DevicePolicy, now: Timestamp) -> Verdict {
        let rules = &policy.rules;
        let mut codes = ViolationCodes::default();
        if self.drives.is_empty() {
            return Verdict { status: ComplianceStatus::Unknown, codes };
        }
        codes.0 |= self.device_codes(policy).0;
        for drive in self.drives {
            codes.0 |= self.evaluate_volume(*drive, rules).0;
        }
        let in_grace = rules.grace_remaining_ms(self.first_seen, now) > 0;
        let required =
            |drive: &&VolumePosture| rules.encryption(drive.kind) == Some(Requirement::Required);
        let mut required = self.drives.iter().filter(required);
        let status = match (codes.is_empty(), self.exemption) {
            // Exemptions and the grace period excuse a volume from encryption. They do not help a
            // user who is locked out of an encrypted one.
            _ if codes.contains(KEY_MISSING) => ComplianceStatus::NonCompliant,
            (false, Exemption::Granted) => ComplianceStatus::Exempt,
            (false, Exemption::Temporary) => ComplianceStatus::TemporarilyExempt,
            (false, Exemption::None) if in_grace => ComplianceStatus::PolicyNotEnforced,
            (false, Exemption::None) => ComplianceStatus::NonCompliant,
            _ if required.clone().any(|drive| drive.encryption == EncryptionState::Unknown) => {
                ComplianceStatus::Unknown
            }
            _ if required.any(|drive| !drive.escrowed) => ComplianceStatus::PolicyNotEnforced,
            _ => ComplianceStatus::Compliant,
        };
        Verdict { status, codes }
    }

    /// Returns the exemption that the device has through its volumes: the weakest among the volumes
    /// that violate the policy. `exemptions` has one item per volume, in the order of `drives`.
    pub fn exemption_by_volumes(
        &self,
        exemptions: impl Iterator<Item = Exemption>,
        policy: &DevicePolicy,
    ) -> Exemption {
        let volumes = self.drives.iter().zip(exemptions);
        let at_fault =
            volumes.filter(|(drive, _)| !self.evaluate_volume(**drive, &policy.rules).is_empty());
        let weakest = at_fault.map(|(_, exemption)| exemption).min();
        weakest.filter(|_| self.device_codes(policy).is_empty()).unwrap_or_default()
    }

    /// Returns the violations that belong to no volume.
    fn device_codes(&self, policy: &DevicePolicy) -> ViolationCodes {
        let mut codes = ViolationCodes::default();
        let needs_os_volume = policy.rules.encrypt_operating_system == Some(Requirement::Required);
        codes.add(11, policy.conflict);
        codes.add(12, needs_os_volume && !self.has_os_volume());
        codes
    }

    fn has_os_volume(&self) -> bool {
        self.drives.iter().any(|drive| drive.kind == VolumeKind::OperatingSystem)
    }

    /// Returns the non-compliance codes of the rules that a volume violates.
    pub fn evaluate_volume(&self, drive: VolumePosture, rules: &Rules) -> ViolationCodes {
        use UnlockMethod::{
            ExternalKey, Network, Password, Tpm, TpmPin, TpmPinStartupKey, TpmStartupKey,
        };
        let mut codes = ViolationCodes::default();
        codes.add(KEY_MISSING, drive.key_missing && drive.is_encrypted());
        let Some(demand) = rules.encryption(drive.kind) else { return codes };
        let plain = drive.encryption == EncryptionState::NotEncrypted;
        if demand == Requirement::Forbidden {
            codes.add(2, !plain && drive.encryption != EncryptionState::Unknown);
            return codes;
        }
        if !drive.is_encrypted() {
            codes.add(1, drive.encryption != EncryptionState::Unknown);
            return codes;
        }
        codes.add(13, !drive.protection_on);
        let too_weak = rules.cipher.filter(|required| {
            // A locked volume reports no cipher, which does not count as a violation.
            drive.strength.is_some_and(|strength| !strength.meets(*required))
        });
        match too_weak {
            Some(CipherStrength::XtsAes128) => codes.add(15, true),
            Some(CipherStrength::XtsAes256) => codes.add(16, true),
            Some(_) => codes.add(0, true),
            None => {}
        }
        let with_tpm = drive.unlocks.has(&[Tpm, TpmStartupKey, TpmPin, TpmPinStartupKey]);
        // The PIN is not asked for if the TPM also releases the key without it.
        let with_pin = with_tpm && !drive.unlocks.has(&[Tpm, TpmStartupKey]);
        codes.add(6, with_tpm && self.has_tpm == Some(false));
        if drive.kind == VolumeKind::OperatingSystem {
            let lacks_tpm = rules.tpm.is_some() && self.has_tpm == Some(false);
            codes.add(5, lacks_tpm);
            codes.add(3, !lacks_tpm && rules.tpm == Some(TpmRequirement::Required) && !with_tpm);
            codes.add(4, !lacks_tpm && rules.tpm == Some(TpmRequirement::WithPin) && !with_pin);
            return codes;
        }
        let (password, automatic) = (
            drive.unlocks.has(&[Password]),
            drive.unlocks.has(&[ExternalKey, Network]) || with_tpm,
        );
        codes.add(7, rules.password == Some(Requirement::Required) && !password);
        codes.add(8, rules.password == Some(Requirement::Forbidden) && password);
        codes.add(9, rules.auto_unlock == Some(Requirement::Required) && !automatic);
        codes.add(10, rules.auto_unlock == Some(Requirement::Forbidden) && automatic);
        let mut systems = self.drives.iter().filter(|one| one.kind == VolumeKind::OperatingSystem);
        codes.add(14, automatic && systems.any(|system| !system.is_encrypted()));
        codes
    }
}

#[cfg(test)]
mod tests {
    use super::super::DAY_MS;
    use super::super::policy::CompliancePolicy;
    use super::*;

    fn drive(kind: VolumeKind) -> VolumePosture {
        VolumePosture {
            kind,
            encryption: EncryptionState::Encrypted,
            protection_on: true,
            strength: Some(CipherStrength::XtsAes128),
            unlocks: [UnlockMethod::RecoveryKey, UnlockMethod::Tpm].into_iter().collect(),
            escrowed: true,
            key_missing: false,
        }
    }

    fn judged(drives: &[VolumePosture], has_tpm: Option<bool>, rules: &str) -> Vec<u32> {
        let policy = CompliancePolicy::parse(&format!("[all]\n{rules}")).unwrap();
        let first_seen = Timestamp::from_millis(0);
        let device = DevicePosture { drives, has_tpm, first_seen, exemption: Exemption::None };
        let now = Timestamp::from_millis(DAY_MS);
        device.evaluate(&policy.for_groups(&Default::default()), now).codes.iter().collect()
    }

    #[test]
    fn each_mbam_code_is_reported_for_its_violation() {
        use EncryptionState::{Encrypting, NotEncrypted};
        use VolumeKind::{FixedData, OperatingSystem};
        let (system, data) = (drive(OperatingSystem), drive(FixedData));
        let unlocked_by = |drive: VolumePosture, methods: &[UnlockMethod]| VolumePosture {
            unlocks: methods.iter().copied().collect(),
            ..drive
        };
        let system_rule = "encrypt_operating_system = \"required\"\n";
        let both = &format!("{system_rule}encrypt_fixed_data = \"required\"\n");
        let plain = VolumePosture { encryption: NotEncrypted, ..system };
        for (codes, drives, has_tpm, rules) in [
            (vec![], vec![system, data], Some(true), both.clone()),
            (vec![0], vec![system], None, format!("{system_rule}cipher = \"aes-256\"")),
            (vec![1], vec![plain], None, system_rule.to_owned()),
            (vec![1], vec![VolumePosture { encryption: Encrypting, ..system }], None, both.clone()),
            (vec![2], vec![system], None, "encrypt_operating_system = \"forbidden\"".to_owned()),
            (
                vec![3],
                vec![unlocked_by(system, &[UnlockMethod::Password])],
                Some(true),
                format!("{system_rule}tpm = \"required\""),
            ),
            (vec![4], vec![system], None, format!("{system_rule}tpm = \"with-pin\"")),
            (
                vec![4],
                vec![unlocked_by(system, &[UnlockMethod::Tpm, UnlockMethod::TpmPin])],
                None,
                format!("{system_rule}tpm = \"with-pin\""),
            ),
            (
                vec![5],
                vec![unlocked_by(system, &[UnlockMethod::Password])],
                Some(false),
                format!("{system_rule}tpm = \"with-pin\""),
            ),
            (vec![6], vec![system], Some(false), system_rule.to_owned()),
            (vec![7], vec![system, data], None, format!("{both}password = \"required\"")),
            (
                vec![8],
                vec![system, unlocked_by(data, &[UnlockMethod::Password])],
                None,
                format!("{both}password = \"forbidden\""),
            ),
            (
                vec![9],
                vec![system, unlocked_by(data, &[UnlockMethod::Password])],
                None,
                format!("{both}auto_unlock = \"required\""),
            ),
            (vec![10], vec![system, data], None, format!("{both}auto_unlock = \"forbidden\"")),
            (vec![12], vec![data], None, both.clone()),
            (vec![13], vec![VolumePosture { protection_on: false, ..system }], None, both.clone()),
            (vec![14], vec![plain, data], None, "encrypt_fixed_data = \"required\"".to_owned()),
            (vec![16], vec![system], None, format!("{system_rule}cipher = \"xts-aes-256\"")),
        ] {
            assert_eq!(judged(&drives, has_tpm, &rules), codes, "{rules}");
        }
        let old = VolumePosture { strength: Some(CipherStrength::Aes256), ..system };
        let xts = format!("{system_rule}cipher = \"xts-aes-128\"");
        assert_eq!(judged(&[old], None, &xts), [15]);
    }

    #[test]
    fn missing_key_is_non_compliant_despite_policy_grace_and_exemption() {
        let text = "[all]\nencrypt_operating_system = \"required\"\ngrace_days = 7";
        let policy = CompliancePolicy::parse(text).unwrap().for_groups(&Default::default());
        let data = VolumePosture { key_missing: true, ..drive(VolumeKind::FixedData) };
        let (drives, first_seen) =
            (&[drive(VolumeKind::OperatingSystem), data], Timestamp::default());
        for exemption in [Exemption::None, Exemption::Granted] {
            let device = DevicePosture { drives, has_tpm: None, first_seen, exemption };
            let verdict = device.evaluate(&policy, first_seen);
            assert_eq!(verdict.status, ComplianceStatus::NonCompliant);
            assert_eq!(verdict.details(), "the escrowed recovery key is no longer on its volume");
        }
    }

    #[test]
    fn non_compliant_device_may_be_exempt_or_in_its_grace_period() {
        let text = "[all]\nencrypt_operating_system = \"required\"\ngrace_days = 7";
        let policy = CompliancePolicy::parse(text).unwrap().for_groups(&Default::default());
        let system = drive(VolumeKind::OperatingSystem);
        let plain = [VolumePosture { encryption: EncryptionState::NotEncrypted, ..system }];
        let status = |drives: &[VolumePosture], exemption, days: u64| {
            let first_seen = Timestamp::from_millis(DAY_MS);
            let device = DevicePosture { drives, has_tpm: None, first_seen, exemption };
            device.evaluate(&policy, Timestamp::from_millis(days * DAY_MS)).status
        };
        use ComplianceStatus as Status;
        assert_eq!(status(&plain, Exemption::None, 7), Status::PolicyNotEnforced);
        assert_eq!(status(&plain, Exemption::None, 8), Status::NonCompliant);
        assert_eq!(status(&plain, Exemption::Temporary, 8), Status::TemporarilyExempt);
        assert_eq!(status(&plain, Exemption::Granted, 8), Status::Exempt);
        assert_eq!(status(&[system], Exemption::Granted, 8), Status::Compliant);
        // A clock that is behind must not create a grace period that the policy does not grant.
        let text = "[all]\nencrypt_operating_system = \"required\"";
        let strict = CompliancePolicy::parse(text).unwrap().for_groups(&Default::default());
        let first_seen = Timestamp::from_millis(DAY_MS);
        let device =
            DevicePosture { drives: &plain, has_tpm: None, first_seen, exemption: Exemption::None };
        assert_eq!(
            device.evaluate(&strict, Timestamp::from_millis(1)).status,
            Status::NonCompliant
        );
        let not_escrowed = [VolumePosture { escrowed: false, ..system }];
        assert_eq!(status(&not_escrowed, Exemption::None, 8), Status::PolicyNotEnforced);
        let unseen = [VolumePosture { encryption: EncryptionState::Unknown, ..system }];
        assert_eq!(status(&unseen, Exemption::None, 8), Status::Unknown);
        assert_eq!(status(&[], Exemption::None, 8), Status::Unknown);
    }
}
