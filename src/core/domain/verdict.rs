//! Whether a device meets its policy, in MBAM's terms: a function of what it reports, the policy and the time, and of nothing else. So a new
//! policy speaks for all devices at once.

use std::fmt;

use super::policy::{Demand, DevicePolicy, Rules, TpmUse};
use super::{
    CipherStrength, DAY_MS, EncryptionState, Timestamp, UnlockMethod, VolumeCompliance, VolumeKind,
};

/// Whether a device meets its policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ComplianceStatus {
    /// It does.
    Compliant,
    /// It doesn't; the codes say why.
    NonCompliant,
    /// It doesn't, and all its users are exempt.
    Exempt,
    /// It doesn't, and its users are exempt or wait for an answer.
    TemporarilyExempt,
    /// Not yet: there are days of grace left, or nobody has the key of a volume that is encrypted.
    PolicyNotEnforced,
    /// It has not reported, or could not find out.
    Unknown,
}

impl ComplianceStatus {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Compliant,
        Self::NonCompliant,
        Self::Exempt,
        Self::TemporarilyExempt,
        Self::PolicyNotEnforced,
        Self::Unknown,
    ];

    /// Its name for people, as in Configuration Manager's dashboard.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Compliant => "Compliant",
            Self::NonCompliant => "Non-compliant",
            Self::Exempt => "User exempt",
            Self::TemporarilyExempt => "Temporary user exempt",
            Self::PolicyNotEnforced => "Policy not enforced",
            Self::Unknown => "Unknown",
        }
    }
}

/// What MBAM's codes mean, by their numbers (MBAM 2.5, "Determining why a device receives a noncompliance message").
const MEANINGS: [&str; 17] = [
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
];

/// Why a policy is not met: MBAM's codes, 0 to 16.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Codes(u32);

impl Codes {
    /// How many there are.
    pub const COUNT: u32 = 17;

    fn add(&mut self, code: u32, is_so: bool) {
        self.0 |= u32::from(is_so) << code;
    }

    /// Whether the policy is met.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether a code is among them.
    pub const fn contains(self, code: u32) -> bool {
        code < Self::COUNT && self.0 & (1 << code) != 0
    }

    /// The codes, ascending.
    pub fn iter(self) -> impl Iterator<Item = u32> {
        (0..Self::COUNT).filter(move |code| self.contains(*code))
    }
}

impl FromIterator<u32> for Codes {
    /// Numbers that are no codes are left out.
    fn from_iter<I: IntoIterator<Item = u32>>(codes: I) -> Self {
        let known = codes.into_iter().filter(|code| *code < Self::COUNT);
        Self(known.fold(0, |bits, code| bits | 1 << code))
    }
}

impl fmt::Display for Codes {
    /// What they mean.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let meanings = (0..).zip(MEANINGS).filter(|(code, _)| self.contains(*code));
        let meanings: Vec<_> = meanings.map(|(_, meaning)| meaning).collect();
        f.write_str(&meanings.join("; "))
    }
}

/// Ways to unlock a volume, in two bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unlocks(u16);

impl Unlocks {
    fn has(self, any: &[UnlockMethod]) -> bool {
        any.iter().any(|method| self.0 & (1 << *method as u16) != 0)
    }

    /// The ways.
    pub fn iter(self) -> impl Iterator<Item = UnlockMethod> {
        UnlockMethod::ALL.into_iter().filter(move |method| self.has(&[*method]))
    }
}

impl FromIterator<UnlockMethod> for Unlocks {
    fn from_iter<I: IntoIterator<Item = UnlockMethod>>(methods: I) -> Self {
        Self(methods.into_iter().fold(0, |bits, method| bits | 1 << method as u16))
    }
}

/// What the verdict on a volume depends on, in eight bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DriveFacts {
    /// What it is used for.
    pub kind: VolumeKind,
    /// How much of it is encrypted.
    pub encryption: EncryptionState,
    /// Whether protection is on.
    pub protection_on: bool,
    /// Its cipher.
    pub strength: Option<CipherStrength>,
    /// How it can be unlocked.
    pub unlocks: Unlocks,
    /// Whether the servers have a key of it.
    pub escrowed: bool,
}

impl DriveFacts {
    /// Of a report.
    pub fn new(report: &VolumeCompliance, escrowed: bool) -> Self {
        Self {
            kind: report.kind,
            encryption: report.encryption,
            protection_on: report.protection_on,
            // A locked volume names no cipher. One without a known strength has none.
            strength: report
                .strength
                .or_else(|| (!report.cipher.as_str().is_empty()).then_some(CipherStrength::Other)),
            unlocks: report.unlocks.iter().copied().collect(),
            escrowed,
        }
    }

    const fn is_encrypted(self) -> bool {
        matches!(self.encryption, EncryptionState::Encrypted)
    }
}

/// Whether the users of a device are exempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// At least one is not, or it has none.
    #[default]
    None,
    /// At least one waits for an answer, and the others are exempt.
    Temporary,
    /// All are.
    Granted,
}

/// What the verdict on a device depends on.
#[derive(Debug, Clone, Copy)]
pub struct DeviceFacts<'a> {
    /// The volumes of its last report.
    pub drives: &'a [DriveFacts],
    /// Whether it has a TPM; `None` if that is not known.
    pub has_tpm: Option<bool>,
    /// When it first called.
    pub first_seen: Timestamp,
    /// Whether its users are exempt.
    pub exemption: Exemption,
}

/// Whether a device meets its policy, and why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// Whether it does.
    pub status: ComplianceStatus,
    /// Why not.
    pub codes: Codes,
}

impl Verdict {
    /// Why it is so, for a person; empty if there is nothing to say.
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

impl DeviceFacts<'_> {
    /// Judges the device.
    pub fn judge(&self, policy: &DevicePolicy, now: Timestamp) -> Verdict {
        let rules = &policy.rules;
        let mut codes = Codes::default();
        if self.drives.is_empty() {
            return Verdict { status: ComplianceStatus::Unknown, codes };
        }
        codes.add(11, policy.conflict);
        codes.add(
            12,
            rules.encrypt_operating_system == Some(Demand::Required) && !self.has_system(),
        );
        for drive in self.drives {
            codes.0 |= self.judge_drive(*drive, rules).0;
        }
        let grace = u64::from(rules.grace_days.unwrap_or_default()).saturating_mul(DAY_MS);
        // Without days of grace there is none, even if this server's clock is behind the one that saw the device first.
        let in_grace =
            grace > 0 && now.as_millis() < self.first_seen.as_millis().saturating_add(grace);
        let wanted = |drive: &&DriveFacts| rules.encryption(drive.kind) == Some(Demand::Required);
        let mut wanted = self.drives.iter().filter(wanted);
        let status = match (codes.is_empty(), self.exemption) {
            (false, Exemption::Granted) => ComplianceStatus::Exempt,
            (false, Exemption::Temporary) => ComplianceStatus::TemporarilyExempt,
            (false, Exemption::None) if in_grace => ComplianceStatus::PolicyNotEnforced,
            (false, Exemption::None) => ComplianceStatus::NonCompliant,
            _ if wanted.clone().any(|drive| drive.encryption == EncryptionState::Unknown) => {
                ComplianceStatus::Unknown
            }
            _ if wanted.any(|drive| !drive.escrowed) => ComplianceStatus::PolicyNotEnforced,
            _ => ComplianceStatus::Compliant,
        };
        Verdict { status, codes }
    }

    fn has_system(&self) -> bool {
        self.drives.iter().any(|drive| drive.kind == VolumeKind::OperatingSystem)
    }

    /// Why a volume does not meet the rules.
    pub fn judge_drive(&self, drive: DriveFacts, rules: &Rules) -> Codes {
        use UnlockMethod::{
            ExternalKey, Network, Password, Tpm, TpmPin, TpmPinStartupKey, TpmStartupKey,
        };
        let mut codes = Codes::default();
        let Some(demand) = rules.encryption(drive.kind) else { return codes };
        let plain = drive.encryption == EncryptionState::NotEncrypted;
        if demand == Demand::Forbidden {
            codes.add(2, !plain && drive.encryption != EncryptionState::Unknown);
            return codes;
        }
        if !drive.is_encrypted() {
            codes.add(1, drive.encryption != EncryptionState::Unknown);
            return codes;
        }
        codes.add(13, !drive.protection_on);
        let too_weak = rules.cipher.filter(|wanted| {
            // What a locked volume does not say is not held against it.
            drive.strength.is_some_and(|strength| !strength.meets(*wanted))
        });
        match too_weak {
            Some(CipherStrength::XtsAes128) => codes.add(15, true),
            Some(CipherStrength::XtsAes256) => codes.add(16, true),
            Some(_) => codes.add(0, true),
            None => {}
        }
        let with_pin = drive.unlocks.has(&[TpmPin, TpmPinStartupKey]);
        let with_tpm = with_pin || drive.unlocks.has(&[Tpm, TpmStartupKey]);
        codes.add(6, with_tpm && self.has_tpm == Some(false));
        if drive.kind == VolumeKind::OperatingSystem {
            let lacks_tpm = rules.tpm.is_some() && self.has_tpm == Some(false);
            codes.add(5, lacks_tpm);
            codes.add(3, !lacks_tpm && rules.tpm == Some(TpmUse::Required) && !with_tpm);
            codes.add(4, !lacks_tpm && rules.tpm == Some(TpmUse::WithPin) && !with_pin);
            return codes;
        }
        let (password, automatic) = (
            drive.unlocks.has(&[Password]),
            drive.unlocks.has(&[ExternalKey, Network]) || with_tpm,
        );
        codes.add(7, rules.password == Some(Demand::Required) && !password);
        codes.add(8, rules.password == Some(Demand::Forbidden) && password);
        codes.add(9, rules.auto_unlock == Some(Demand::Required) && !automatic);
        codes.add(10, rules.auto_unlock == Some(Demand::Forbidden) && automatic);
        let mut systems = self.drives.iter().filter(|one| one.kind == VolumeKind::OperatingSystem);
        codes.add(14, automatic && systems.any(|system| !system.is_encrypted()));
        codes
    }
}

#[cfg(test)]
mod tests {
    use super::super::policy::CompliancePolicy;
    use super::*;

    fn drive(kind: VolumeKind) -> DriveFacts {
        DriveFacts {
            kind,
            encryption: EncryptionState::Encrypted,
            protection_on: true,
            strength: Some(CipherStrength::XtsAes128),
            unlocks: [UnlockMethod::RecoveryKey, UnlockMethod::Tpm].into_iter().collect(),
            escrowed: true,
        }
    }

    fn judged(drives: &[DriveFacts], has_tpm: Option<bool>, rules: &str) -> Vec<u32> {
        let policy = CompliancePolicy::parse(&format!("[all]\n{rules}")).unwrap();
        let first_seen = Timestamp::from_millis(0);
        let device = DeviceFacts { drives, has_tpm, first_seen, exemption: Exemption::None };
        let now = Timestamp::from_millis(DAY_MS);
        device.judge(&policy.of(&Default::default()), now).codes.iter().collect()
    }

    #[test]
    fn each_code_of_mbam_is_given_for_what_it_means() {
        use EncryptionState::{Encrypting, NotEncrypted};
        use VolumeKind::{FixedData, OperatingSystem};
        let (system, data) = (drive(OperatingSystem), drive(FixedData));
        let unlocked_by = |drive: DriveFacts, methods: &[UnlockMethod]| DriveFacts {
            unlocks: methods.iter().copied().collect(),
            ..drive
        };
        let system_rule = "encrypt_operating_system = \"required\"\n";
        let both = &format!("{system_rule}encrypt_fixed_data = \"required\"\n");
        let plain = DriveFacts { encryption: NotEncrypted, ..system };
        for (codes, drives, has_tpm, rules) in [
            (vec![], vec![system, data], Some(true), both.clone()),
            (vec![0], vec![system], None, format!("{system_rule}cipher = \"aes-256\"")),
            (vec![1], vec![plain], None, system_rule.to_owned()),
            (vec![1], vec![DriveFacts { encryption: Encrypting, ..system }], None, both.clone()),
            (vec![2], vec![system], None, "encrypt_operating_system = \"forbidden\"".to_owned()),
            (
                vec![3],
                vec![unlocked_by(system, &[UnlockMethod::Password])],
                Some(true),
                format!("{system_rule}tpm = \"required\""),
            ),
            (vec![4], vec![system], None, format!("{system_rule}tpm = \"with-pin\"")),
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
            (vec![13], vec![DriveFacts { protection_on: false, ..system }], None, both.clone()),
            (vec![14], vec![plain, data], None, "encrypt_fixed_data = \"required\"".to_owned()),
            (vec![16], vec![system], None, format!("{system_rule}cipher = \"xts-aes-256\"")),
        ] {
            assert_eq!(judged(&drives, has_tpm, &rules), codes, "{rules}");
        }
        let old = DriveFacts { strength: Some(CipherStrength::Aes256), ..system };
        let xts = format!("{system_rule}cipher = \"xts-aes-128\"");
        assert_eq!(judged(&[old], None, &xts), [15]);
    }

    #[test]
    fn a_device_that_does_not_comply_may_be_exempt_or_have_days_left() {
        let text = "[all]\nencrypt_operating_system = \"required\"\ngrace_days = 7";
        let policy = CompliancePolicy::parse(text).unwrap().of(&Default::default());
        let system = drive(VolumeKind::OperatingSystem);
        let plain = [DriveFacts { encryption: EncryptionState::NotEncrypted, ..system }];
        let status = |drives: &[DriveFacts], exemption, days: u64| {
            let first_seen = Timestamp::from_millis(DAY_MS);
            let device = DeviceFacts { drives, has_tpm: None, first_seen, exemption };
            device.judge(&policy, Timestamp::from_millis(days * DAY_MS)).status
        };
        use ComplianceStatus as Status;
        assert_eq!(status(&plain, Exemption::None, 7), Status::PolicyNotEnforced);
        assert_eq!(status(&plain, Exemption::None, 8), Status::NonCompliant);
        assert_eq!(status(&plain, Exemption::Temporary, 8), Status::TemporarilyExempt);
        assert_eq!(status(&plain, Exemption::Granted, 8), Status::Exempt);
        assert_eq!(status(&[system], Exemption::Granted, 8), Status::Compliant);
        // A clock that is behind gives no grace that the policy does not have.
        let text = "[all]\nencrypt_operating_system = \"required\"";
        let strict = CompliancePolicy::parse(text).unwrap().of(&Default::default());
        let first_seen = Timestamp::from_millis(DAY_MS);
        let device =
            DeviceFacts { drives: &plain, has_tpm: None, first_seen, exemption: Exemption::None };
        assert_eq!(device.judge(&strict, Timestamp::from_millis(1)).status, Status::NonCompliant);
        let nobody_has_its_key = [DriveFacts { escrowed: false, ..system }];
        assert_eq!(status(&nobody_has_its_key, Exemption::None, 8), Status::PolicyNotEnforced);
        let unseen = [DriveFacts { encryption: EncryptionState::Unknown, ..system }];
        assert_eq!(status(&unseen, Exemption::None, 8), Status::Unknown);
        assert_eq!(status(&[], Exemption::None, 8), Status::Unknown);
    }
}
