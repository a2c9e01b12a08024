//! All operations of the public API, a line each: the RPC, and who may call it. Which roles have a right is [`Right`]'s table.

use holdfast_core::domain::Right;

/// Who may call an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// Any agent.
    AnyAgent,
    /// Any agent, or an operator with this right.
    AnyAgentOr(Right),
    /// The agent of the device that the request names.
    OwnAgent,
    /// The agent of the device that the request names, or an operator whose right reaches that device.
    OwnAgentOr(Right),
    /// Any operator, granted anything or not.
    AnyOperator,
    /// A person with an access token, whatever roles it gives.
    Person,
    /// An operator with this right.
    Has(Right),
}

macro_rules! operations {
    ($($name:ident: $rule:expr;)+) => {
        /// What a caller may ask for: an RPC of the public API, by its name.
        #[allow(missing_docs, reason = "the .proto files explain each")]
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Operation { $($name),+ }

        impl Operation {
            /// All operations.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The RPC's name, as refusals and their audit records show it.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name)),+ }
            }

            pub(super) const fn rule(self) -> Rule {
                use Right::*;
                use Rule::*;
                match self { $(Self::$name => $rule),+ }
            }
        }
    };
}

operations! {
    GetEscrowKey: AnyAgentOr(ImportKeys);
    EscrowRecoveryKey: OwnAgentOr(ImportKeys);
    ImportKeys: Has(ImportKeys);
    ReportCompliance: OwnAgent;
    RenewCertificate: AnyAgent;

    SetCompliancePolicy: Has(ChangeCompliance);
    ListCompliancePolicies: Has(ReadDevices);
    RequestExemption: OwnAgentOr(RequestExemptions);
    DecideExemption: Has(ChangeCompliance);
    ListExemptions: Has(ReadDevices);
    RunReport: Has(ReadDevices);
    ExportReports: Has(ReadDevices);

    FindKeys: Has(FindKeys);
    ListKeys: Has(ReadDevices);
    DiscloseKey: Has(DiscloseKeys);
    ListReasons: Has(ReadStatus);
    ListOwnKeys: Person;
    DiscloseOwnKey: Person;
    RequestApproval: Has(DiscloseKeys);
    DecideApproval: Has(ApproveDisclosures);
    ListApprovals: Has(ReadApprovals);
    GetDisclosureStatus: Has(ReadStatus);
    SetDisclosurePolicy: Has(ChangeDisclosureControls);
    ProposeMassRecovery: Has(ChangeDisclosureControls);
    ConfirmMassRecovery: Has(ChangeDisclosureControls);
    EndMassRecovery: Has(ChangeDisclosureControls);
    ListChanges: Has(ReadPendingChanges);
    ApproveChange: Has(DecidePendingChanges);
    CancelChange: Has(DecidePendingChanges);

    CreateBackup: Has(ChangeCluster);

    ListRecords: Has(ReadAudit);
    RunRecoveryAudit: Has(ReadAudit);
    GetHead: Has(ReadAudit);

    GetDevice: Has(ReadDevices);
    ListDevices: Has(ReadDevices);
    ListDeviceGroups: Has(ReadDevices);
    AddDeviceToGroup: Has(ChangeGroups);
    RemoveDeviceFromGroup: Has(ChangeGroups);
    OrderRotation: Has(OrderRotations);
    ListNamesakes: Has(ChangeGroups);
    JoinDevice: Has(ChangeGroups);
    UnjoinDevice: Has(ChangeGroups);
    ConfirmRestore: Has(ChangeCluster);
    ListGrants: Has(ReadGrants);
    GrantRole: Has(ChangeGrants);
    RevokeRole: Has(ChangeGrants);
    ListDenials: Has(ReadDenials);
    DenyCertificate: Has(ChangeDenials);
    AllowCertificate: Has(ChangeDenials);
    ListAgentCas: Has(ReadEnrolment);
    CreateAgentCa: Has(ChangeEnrolment);
    ListTokens: Has(ReadEnrolment);
    IssueToken: Has(ChangeEnrolment);
    RevokeToken: Has(ChangeEnrolment);

    GetSealStatus: Has(ReadStatus);
    GiveShare: Has(GiveShares);
    SealCluster: Has(ChangeKeyring);
    UnsealCluster: Has(ChangeKeyring);
    RotateEscrowKey: Has(ChangeKeyring);
    ResealKeys: Has(ChangeKeyring);
    RekeyRootKey: Has(ChangeKeyring);
    RenewEscrowSigner: Has(ChangeKeyring);

    GetStatus: Has(ReadStatus);
    // There are no grants yet; that it happens once only is for the state machine to see.
    InitCluster: AnyOperator;
    AdmitNode: Has(ChangeCluster);
    AddLearner: Has(ChangeCluster);
    PromoteNode: Has(ChangeCluster);
    RemoveNode: Has(ChangeCluster);
    TransferLeadership: Has(ChangeCluster);
}

impl Operation {
    /// The right that it takes of an operator; `None` if none may call it, or all.
    pub const fn right(self) -> Option<Right> {
        match self.rule() {
            Rule::Has(right) | Rule::AnyAgentOr(right) | Rule::OwnAgentOr(right) => Some(right),
            Rule::AnyAgent | Rule::OwnAgent | Rule::AnyOperator | Rule::Person => None,
        }
    }
}
