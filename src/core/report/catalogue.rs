//! The names and columns of the reports. Reports that also exist in MBAM use its names and columns
//! (MBAM 2.5, "Understanding MBAM 2.5 stand-alone reports").

macro_rules! reports {
    ($($(#[$doc:meta])* $kind:ident: $name:literal [$($column:literal),+ $(,)?];)+) => {
        /// A kind of report.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Report { $($(#[$doc])* $kind),+ }

        impl Report {
            /// All reports.
            pub const ALL: &[Self] = &[$(Self::$kind),+];

            /// Returns the report's name.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name),+ }
            }

            /// Returns the report's column names.
            pub const fn columns(self) -> &'static [&'static str] {
                match self { $(Self::$kind => &[$($column),+]),+ }
            }
        }
    };
}

reports! {
    /// The summary report of how many devices comply with their policy.
    EnterpriseCompliance: "enterprise-compliance" [
        "Managed Computers", "% Compliant", "% Non-Compliant", "% Exempt", "% Non-Exempt",
        "Compliant", "Non-Compliant", "Exempt", "Non-Exempt", "Not Enforced", "Unknown", "Retired",
        "Unmanaged", "Merged",
    ];
    /// The report that lists the compliance status of each device.
    EnterpriseComplianceDetails: "enterprise-compliance-details" [
        "Computer Name", "Domain Name", "Compliance Status", "Exemption", "Compliance Status Details",
        "Last Contact", "Device ID",
    ];
    /// The report that lists each device's compliance, policy, users and hardware.
    ComputerCompliance: "computer-compliance" [
        "Computer Name", "Domain Name", "Computer Type", "Operating System", "Compliance Status",
        "Policy Cipher Strength", "Policy Operating System Drive", "Policy Fixed Data Drive",
        "Policy Removable Data Drive", "Device Users", "Exemption", "Manufacturer", "Model",
        "Compliance Status Details", "Last Contact", "Device ID",
    ];
    /// The report that lists the volumes of each device, except removable volumes.
    ComputerDrives: "computer-drives" [
        "Computer Name", "Drive Letter", "Drive Type", "Cipher Strength", "Protector Type",
        "Protector State", "Encryption State", "Compliance Status", "Compliance Status Details",
        "Last Contact", "Device ID",
    ];
    /// The report that lists encrypted volumes without an escrowed key.
    NoKeyHere: "encrypted-without-key" [
        "Computer Name", "Drive Letter", "Recovery Key IDs", "Device Users", "Last Contact", "Device ID",
    ];
    /// The report that lists escrowed and imported keys that were disclosed, or are due for
    /// rotation for another reason, and may still unlock their volumes.
    NotRotated: "disclosed-not-rotated" [
        "Computer Name", "Drive Letter", "Recovery Key ID", "Disclosed", "Device Users",
        "Key Status", "Replacement", "Kept Until", "Last Contact", "Device ID",
    ];
    /// The report that lists volumes whose newest key is not on the volume, cannot be decrypted, is
    /// encrypted to an old epoch, or has not been verified for a long time.
    KeyHealth: "key-health" [
        "Computer Name", "Drive Letter", "Recovery Key ID", "Epoch", "Last Verified", "Problem",
        "Key Status", "Last Contact", "Device ID",
    ];
    /// The report that lists devices whose certificate expired too long ago to be renewed, except
    /// retired devices.
    ExpiredCertificates: "expired-certificates" [
        "Computer Name", "Certificate Expired", "Renewable Until", "Device Users", "Last Contact",
        "Device ID",
    ];
    /// The report of how many devices complied with their policy on each day.
    OverTime: "compliance-over-time" [
        "Day", "Managed Computers", "% Compliant", "Compliant", "Non-Compliant", "Exempt", "Not Enforced",
        "Unknown", "Policy Version", "Log Index",
    ];
    /// The report that lists devices whose id several running machines use at the same time.
    IdConflicts: "id-conflicts" [
        "Computer Name", "Serial Number", "Last Detected", "Device Users", "Last Contact", "Device ID",
    ];
    /// The report that lists devices that have not checked in for a long time, with the longest
    /// silence last.
    SilentDevices: "silent-devices" [
        "Computer Name", "Domain Name", "Days Silent", "Compliance Status", "Last Contact", "Device ID",
    ];
}

impl Report {
    /// Returns true if the report has a line per device or per volume. The other reports are
    /// summaries.
    pub const fn is_per_device(self) -> bool {
        !matches!(self, Self::EnterpriseCompliance | Self::OverTime)
    }
}
