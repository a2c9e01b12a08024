//! The reasons of a refusal on which clients act.

holdfast_core::named_enum! {
    /// A reason code of `docs/reference/errors.md` on which a client acts. A test of the server
    /// checks that servers return each of them.
    pub enum ErrorReason {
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
        DeletionScheduled = "DELETION_SCHEDULED",
        DeviceIdShared = "DEVICE_ID_SHARED",
        DirectoryUnavailable = "DIRECTORY_UNAVAILABLE",
        ExemptionDecided = "EXEMPTION_DECIDED",
        ForeignVolume = "FOREIGN_VOLUME",
        IntegrityCheckFailed = "INTEGRITY_CHECK_FAILED",
        LearnerNotCaughtUp = "LEARNER_NOT_CAUGHT_UP",
        LocalFault = "LOCAL_FAULT",
        NoDeletion = "NO_DELETION",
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
}

impl ErrorReason {
    /// Returns true if `code` is the code of any of `reasons`.
    pub fn is_among(code: &str, reasons: &[Self]) -> bool {
        reasons.iter().any(|reason| reason.as_str() == code)
    }
}
