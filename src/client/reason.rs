//! The reasons of a refusal on which clients act.

macro_rules! reasons {
    ($($variant:ident = $code:literal,)+) => {
        /// A reason code of `docs/reference/errors.md` on which a client acts. A test of the server
        /// checks that servers return each of them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ErrorReason { $(#[doc = concat!("The code `", $code, "`.")] $variant),+ }

        impl ErrorReason {
            /// All reasons on which clients act.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Returns the reason's code in the API.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $code),+ }
            }
        }
    };
}

reasons! {
    AgentCaNumber = "AGENT_CA_NUMBER",
    AgentCaWithdrawn = "AGENT_CA_WITHDRAWN",
    ApprovalRequired = "APPROVAL_REQUIRED",
    Bug = "BUG",
    CertificateDenied = "CERTIFICATE_DENIED",
    CertificateNotExpired = "CERTIFICATE_NOT_EXPIRED",
    CertificateSuperseded = "CERTIFICATE_SUPERSEDED",
    ChangePending = "CHANGE_PENDING",
    ClusterAlreadyInitialised = "CLUSTER_ALREADY_INITIALISED",
    ClusterNotInitialised = "CLUSTER_NOT_INITIALISED",
    ClusterSealed = "CLUSTER_SEALED",
    DeviceIdShared = "DEVICE_ID_SHARED",
    ExemptionDecided = "EXEMPTION_DECIDED",
    ForeignVolume = "FOREIGN_VOLUME",
    IntegrityCheckFailed = "INTEGRITY_CHECK_FAILED",
    LearnerNotCaughtUp = "LEARNER_NOT_CAUGHT_UP",
    LocalFault = "LOCAL_FAULT",
    NodeIdRemoved = "NODE_ID_REMOVED",
    NodeNotReady = "NODE_NOT_READY",
    NodeStopped = "NODE_STOPPED",
    NotBootstrapped = "NOT_BOOTSTRAPPED",
    NotGranted = "NOT_GRANTED",
    OtherRootKey = "OTHER_ROOT_KEY",
    OutsideGroups = "OUTSIDE_GROUPS",
    Overloaded = "OVERLOADED",
    PolicyChanged = "POLICY_CHANGED",
    QuotaExceeded = "QUOTA_EXCEEDED",
    RenewalTooEarly = "RENEWAL_TOO_EARLY",
    RenewalTooLate = "RENEWAL_TOO_LATE",
    RequestIdReused = "REQUEST_ID_REUSED",
    RoleMissing = "ROLE_MISSING",
    Sealed = "SEALED",
    SettingsChanged = "SETTINGS_CHANGED",
    StaleVersion = "STALE_VERSION",
    TokenExists = "TOKEN_EXISTS",
    TooManyGroups = "TOO_MANY_GROUPS",
    TooManyRecords = "TOO_MANY_RECORDS",
    UnknownCertificate = "UNKNOWN_CERTIFICATE",
    UnknownDevice = "UNKNOWN_DEVICE",
    UnknownEpoch = "UNKNOWN_EPOCH",
    UnknownGroup = "UNKNOWN_GROUP",
}

impl ErrorReason {
    /// Returns the reason with this code, or `None` if no client acts on the code.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.as_str() == code)
    }

    /// Returns true if `code` is that of one of `reasons`.
    pub fn is_among(code: &str, reasons: &[Self]) -> bool {
        reasons.iter().any(|reason| reason.as_str() == code)
    }
}
