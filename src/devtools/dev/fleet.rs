//! The example fleet of `holdfast dev`: a company with three offices, whose devices have the
//! problems that real ones have. Everything goes through the public API.

use std::path::Path;

use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_cli::pki::Subject;
use holdfast_client::console::CliError;
use holdfast_client::{ApprovalRequest, Client, DisclosureRequest, NewEscrow, wire};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{
    DeviceId, ExemptionSubject, KeyVersion, ProtectorId, ProtectorKind, Reason, RecoveryKey, Text,
    User, VolumeId, VolumeKind,
};
use holdfast_proto::v1;
use uuid::Uuid;

use crate::local_cluster::{LocalCluster, LocalError};

/// Number of devices that are set up at the same time.
const CONCURRENT_DEVICES: usize = 8;
const POLICY: &str = "\
[all]
encrypt_operating_system = \"required\"
encrypt_fixed_data = \"required\"

# These laptops hold the company's accounts.
[groups.finance]
tpm = \"with-pin\"
";
/// The groups of the offices, with the prefixes of their host names.
const OFFICES: [(&str, &str); 3] = [("berlin", "BER"), ("lyon", "LYS"), ("seoul", "SEL")];
const GIVEN_NAMES: [&str; 17] = [
    "amara", "ben", "chloe", "daniel", "elif", "felix", "grace", "hana", "ivan", "jisoo", "karim",
    "lena", "mateo", "nora", "omar", "priya", "sofia",
];
const SURNAMES: [&str; 19] = [
    "adler", "bernard", "choi", "dubois", "evans", "fischer", "garcia", "haddad", "ito", "jensen",
    "kim", "lopez", "martin", "novak", "okafor", "park", "rossi", "silva", "weber",
];
const MODELS: [(&str, &str); 4] = [
    ("Lenovo", "ThinkPad T14 Gen 5"),
    ("Dell Inc.", "Latitude 7450"),
    ("HP", "EliteBook 840 G11"),
    ("Lenovo", "ThinkPad X1 Carbon Gen 12"),
];

/// What is special about a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Story {
    Healthy,
    NotEncrypted,
    Suspended,
    NoKey,
    DeadKey,
    Disclosed,
    AwaitsApproval,
    Exempt,
    AsksForExemption,
    Retired,
}

/// The stories, each with the interval at which it recurs. Every story occurs among the first
/// devices, so that a small fleet has them all. No device is lost, because grants would then wait
/// for a second administrator.
const STORIES: [(Story, usize); 9] = [
    (Story::NotEncrypted, 31),
    (Story::Suspended, 67),
    (Story::NoKey, 83),
    (Story::DeadKey, 149),
    (Story::Disclosed, 59),
    (Story::AwaitsApproval, 173),
    (Story::Exempt, 101),
    (Story::AsksForExemption, 157),
    (Story::Retired, 47),
];
/// The number of devices after which no more keys are disclosed, to stay within the quotas.
const MAX_HELP_DESK_DEVICES: usize = 500;

/// One device of the example fleet.
struct Device {
    number: usize,
    story: Story,
    escrow: NewEscrow,
}

fn pick<T: Copy + Default>(choices: &[T], number: usize) -> T {
    choices.get(number % choices.len()).copied().unwrap_or_default()
}

impl Device {
    fn new(number: usize) -> Result<Self, CliError> {
        let mut stories = STORIES.iter().enumerate();
        let story = stories.find(|(offset, (_, interval))| number % interval == *offset);
        let story = story.map_or(Story::Healthy, |(_, (story, _))| *story);
        let account = format!("{}.{}", pick(&GIVEN_NAMES, number), pick(&SURNAMES, number));
        // The factor spreads the devices with a story over the range of asset numbers.
        let name = format!("{}-LT-{:04}", pick(&OFFICES, number).1, (number * 389 + 517) % 10_000);
        let escrow = NewEscrow {
            device: DeviceId::new(Uuid::new_v4()),
            volume: VolumeId::new(Uuid::new_v4()),
            volume_kind: VolumeKind::OperatingSystem,
            protector: ProtectorId::new(Uuid::new_v4()),
            expected_version: KeyVersion::NONE,
            host_name: Text::name("host_name", name)?,
            users: vec![User::new("CORP", account)?],
        };
        Ok(Self { number, story, escrow })
    }

    const fn is_linux(&self) -> bool {
        self.number % 5 == 4
    }

    const fn is_in_finance(&self) -> bool {
        self.number % 10 == 5
    }

    const fn is_encrypted(&self) -> bool {
        !matches!(self.story, Story::NotEncrypted | Story::Exempt | Story::AsksForExemption)
    }

    fn volume(&self) -> v1::VolumeCompliance {
        let plain = v1::VolumeCompliance {
            volume_id: self.escrow.volume.to_string(),
            volume_kind: v1::VolumeKind::OperatingSystem.into(),
            mount_point: if self.is_linux() { "/" } else { "C:" }.to_owned(),
            encryption_state: v1::EncryptionState::NotEncrypted.into(),
            ..Default::default()
        };
        if !self.is_encrypted() {
            return plain;
        }
        let method = match self.is_linux() {
            true => v1::UnlockMethod::Password,
            // One in seven laptops of the finance group still lacks its PIN.
            false if self.is_in_finance() && self.number % 7 != 1 => v1::UnlockMethod::TpmPin,
            false => v1::UnlockMethod::Tpm,
        };
        let has_key = !matches!(self.story, Story::NoKey | Story::DeadKey);
        let key_id =
            if has_key { self.escrow.protector.to_string() } else { Uuid::new_v4().to_string() };
        let proven_at_ms = SystemClock.now().as_millis();
        v1::VolumeCompliance {
            encryption_state: v1::EncryptionState::Encrypted.into(),
            protection_on: self.story != Story::Suspended,
            cipher: if self.is_linux() { "aes-xts-plain64 512" } else { "XTS-AES 256" }.to_owned(),
            cipher_strength: v1::CipherStrength::XtsAes256.into(),
            unlock_methods: vec![v1::UnlockMethod::RecoveryKey.into(), method.into()],
            proven_key: has_key.then(|| v1::ProvenKey {
                protector_id: key_id.clone(),
                version: 1,
                proven_at_ms,
            }),
            recovery_key_ids: vec![key_id],
            recovery_keys_complete: true,
            ..plain
        }
    }

    fn report(&self) -> v1::ReportComplianceRequest {
        let (manufacturer, model) = pick(&MODELS, self.number);
        let systems = if self.is_linux() {
            ["Ubuntu 24.04 LTS", "Fedora Linux 42"]
        } else {
            ["Windows 11 Enterprise", "Windows 11 Pro"]
        };
        v1::ReportComplianceRequest {
            device_id: self.escrow.device.to_string(),
            host_name: self.escrow.host_name.to_string(),
            operating_system: pick(&systems, self.number / 7).to_owned(),
            manufacturer: manufacturer.to_owned(),
            model: model.to_owned(),
            serial_number: format!("PF{:06X}", (self.number * 104_729 + 0x3A_0000) % 0x100_0000),
            users: self.escrow.users.iter().map(wire::user).collect(),
            volumes: vec![self.volume()],
            has_tpm: Some(true),
            is_portable: Some(true),
            ..Default::default()
        }
    }

    /// Does what the device's agent would do: escrows its key and reports.
    async fn run_agent(&self, cluster: &LocalCluster, scratch: &Path) -> Result<(), CliError> {
        let subject = Subject::Agent(self.escrow.device);
        let identity = cluster
            .pki()
            .issue(&subject, 1, scratch, SystemClock.now())
            .map_err(LocalError::from)?;
        let agent = cluster.client(&identity)?;
        if self.is_encrypted() && self.story != Story::NoKey {
            let kind = match self.is_linux() {
                true => ProtectorKind::Luks2RecoveryKey,
                false => ProtectorKind::BitLockerRecoveryPassword,
            };
            let key = RecoveryKey::generate(kind, &mut system_rng());
            agent.escrow(&self.escrow, &key, None).await?;
        }
        agent.report_compliance(self.report()).await?;
        Ok(())
    }

    /// Does what the administrator and the help desk have done with the device.
    async fn act_out(&self, administrator: &Client, help_desk: &Client) -> Result<(), CliError> {
        let (id, whole) = (self.escrow.device, &ExemptionSubject::Device);
        administrator.add_to_group(id, &pick(&OFFICES, self.number).0.parse()?).await?;
        if self.is_in_finance() {
            administrator.add_to_group(id, &"finance".parse()?).await?;
        }
        let (protector, version) = (self.escrow.protector, KeyVersion::NONE);
        let code = pick(&["LOST_PIN", "BIOS_CHANGED", "TPM_RESET"], self.number);
        let (reason, user) = (Reason::new(code, "")?, self.escrow.users.first().cloned());
        let ticket = Text::name("ticket", format!("INC-{}", 20_400 + self.number))?;
        match self.story {
            Story::Disclosed if self.number < MAX_HELP_DESK_DEVICES => {
                let request = DisclosureRequest {
                    protector,
                    version,
                    reason,
                    user,
                    ticket,
                    with_package: false,
                    approval: None,
                };
                help_desk.disclose(&request).await?;
            }
            Story::AwaitsApproval if self.number < MAX_HELP_DESK_DEVICES => {
                help_desk
                    .request_approval(&ApprovalRequest { protector, version, reason, user, ticket })
                    .await?;
            }
            Story::Exempt => {
                administrator
                    .decide_exemption(whole, Some(id), Some(90), "Controls a measuring instrument")
                    .await?
            }
            Story::AsksForExemption => {
                help_desk
                    .request_exemption(whole, Some(id), "The disk is replaced next week")
                    .await?;
            }
            Story::Retired => administrator.retire_device(id, "The lease has ended").await?,
            _ => {}
        }
        Ok(())
    }
}

/// Sets a policy, and adds `count` devices to the cluster.
pub(super) async fn create(
    cluster: &LocalCluster,
    help_desk: &Client,
    count: u16,
) -> Result<(), CliError> {
    let administrator = cluster.administrator()?;
    // Without this CA, no device could enrol with a set-up file from the console.
    if administrator.agent_cas().await?.is_empty() {
        administrator.create_agent_ca(1).await?;
    }
    administrator.set_compliance_policy(0, POLICY).await?;
    // The devices never call again, so their certificates are not kept.
    let scratch = tempfile::tempdir_in(cluster.dir())
        .map_err(|error| CliError::failed(format!("creating a temporary directory: {error}")))?;
    let (administrator, directory) = (&administrator, scratch.path());
    let devices = futures::stream::iter(0..usize::from(count)).map(Device::new);
    devices
        .try_for_each_concurrent(CONCURRENT_DEVICES, |device| async move {
            device.run_agent(cluster, directory).await?;
            device.act_out(administrator, help_desk).await
        })
        .await
}
