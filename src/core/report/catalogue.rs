//! The names and columns of the reports. Reports that MBAM has keep its names and columns (MBAM 2.5,
//! "Understanding MBAM 2.5 stand-alone reports").

macro_rules! reports {
    ($($(#[$doc:meta])* $kind:ident: $name:literal [$($column:literal),+ $(,)?];)+) => {
        /// A report.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Report { $($(#[$doc])* $kind),+ }

        impl Report {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$kind),+];

            /// Its name.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name),+ }
            }

            /// Its columns.
            pub const fn columns(self) -> &'static [&'static str] {
                match self { $(Self::$kind => &[$($column),+]),+ }
            }
        }
    };
}

reports! {
    /// How many devices meet their policy.
    EnterpriseCompliance: "enterprise-compliance" [
        "Managed Computers", "% Compliant", "% Non-Compliant", "% Exempt", "% Non-Exempt",
        "Compliant", "Non-Compliant", "Exempt", "Non-Exempt", "Not Enforced", "Unknown",
    ];
    /// Which do, and which don't.
    EnterpriseComplianceDetails: "enterprise-compliance-details" [
        "Computer Name", "Domain Name", "Compliance Status", "Exemption", "Compliance Status Details",
        "Last Contact", "Device ID",
    ];
    /// Everything about devices.
    ComputerCompliance: "computer-compliance" [
        "Computer Name", "Domain Name", "Computer Type", "Operating System", "Compliance Status",
        "Policy Cipher Strength", "Policy Operating System Drive", "Policy Fixed Data Drive",
        "Policy Removable Data Drive", "Device Users", "Exemption", "Manufacturer", "Model",
        "Compliance Status Details", "Last Contact", "Device ID",
    ];
    /// Their drives, but for removable ones.
    ComputerDrives: "computer-drives" [
        "Computer Name", "Drive Letter", "Drive Type", "Cipher Strength", "Protector Type",
        "Protector State", "Encryption State", "Compliance Status", "Compliance Status Details",
        "Last Contact", "Device ID",
    ];
    /// Drives that are encrypted, and whose keys are not here.
    NoKeyHere: "encrypted-without-key" [
        "Computer Name", "Drive Letter", "Recovery Key IDs", "Device Users", "Last Contact", "Device ID",
    ];
    /// Drives whose newest key was disclosed, or is to be replaced for another reason, and still opens them.
    NotRotated: "disclosed-not-rotated" [
        "Computer Name", "Drive Letter", "Recovery Key ID", "Disclosed", "Device Users", "Last Contact",
        "Device ID",
    ];
    /// Drives whose newest key does not open, is sealed to an old epoch, or was not proven to open them for long.
    KeyHealth: "key-health" [
        "Computer Name", "Drive Letter", "Recovery Key ID", "Epoch", "Last Proven", "Problem", "Last Contact",
        "Device ID",
    ];
    /// How many devices met their policy on each day.
    OverTime: "compliance-over-time" [
        "Day", "Managed Computers", "% Compliant", "Compliant", "Non-Compliant", "Exempt", "Not Enforced",
        "Unknown", "Policy Version", "Log Index",
    ];
    /// Devices that have not called for long, the longest silent last.
    SilentDevices: "silent-devices" [
        "Computer Name", "Domain Name", "Days Silent", "Compliance Status", "Last Contact", "Device ID",
    ];
}

impl Report {
    /// Whether it has a line for each device, or for each drive of it. The other one sums them up.
    pub const fn is_per_device(self) -> bool {
        !matches!(self, Self::EnterpriseCompliance | Self::OverTime)
    }
}
