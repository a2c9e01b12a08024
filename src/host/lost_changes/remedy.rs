//! The command that repeats a lost change, built from the fields of the change's audit records.

use std::fmt;

use holdfast_client::console::shell_quoted;
use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditOutcome, AuditRecord, CallerKind, Detail, DeviceId,
    Grantee, KeyVersion, REMOVED_SETTING, SettingDefinition, SettingKind,
};

use super::bindings::DeviceBinding;

/// A command line that repeats a change, or that makes up for its loss.
pub(super) struct Remedy<'a> {
    record: &'a AuditRecord,
    subcommand: &'static str,
    /// The positional arguments, quoted for the shell.
    arguments: Vec<String>,
    /// The options with their values, quoted for the shell.
    options: Vec<String>,
    /// Whether an argument would be mistaken for an option unless it follows `--`.
    needs_separator: bool,
    /// For each placeholder in the command, what the administrator has to put in its place.
    pub(super) missing: Vec<String>,
}

impl<'a> Remedy<'a> {
    /// Returns the command for a record, or `None` if there is nothing to repeat.
    #[expect(clippy::too_many_lines, reason = "an exhaustive match with one arm for each action")]
    pub(super) fn of(record: &'a AuditRecord) -> Option<Self> {
        use AuditAction::*;
        let is_automatic = matches!(record.caller_kind, CallerKind::Node | CallerKind::Agent);
        // Servers and agents do their own work again, but an enrolment is lost.
        if record.outcome != AuditOutcome::Ok
            || is_automatic && !matches!(record.action, Enrol | EnrolAgain)
        {
            return None;
        }

        let details = &record.details;
        let run = |subcommand| Self::new(record, subcommand);
        Some(match record.action {
            // Later changes may need the new state version.
            ClusterChange if details.has(Detail::StateVersion) => run("cluster finish-upgrade"),
            // These change no control, are void after a restore, or have a record of their effect.
            LoginLink | LoginUnlock | Find | AuditRead | DeviceEvidence | Login | Logout
            | ClusterChange | NodeAdmit | Unseal | TokenRevoke | ApprovalRequest | ApprovalGrant
            | MassRecoveryPropose | ChangePropose | ChangeApprove | ChangeCancel | ChangeDue
            | DeletionCancel | OperatorRenew | GrantConfirm | UnlockChange | TpmOrder
            | ApprovalDeny | MassRecoveryConfirm | MassRecoveryStart | MassRecoveryEnd
            | ServiceTokenRevoke | BindingTest | NetworkUnlock
            // What these need depends on the restored state, so `LostBindings` decides it.
            | BindingCreate | BindingRevoke
            // These precede every backup, are refusals, or are consequences of another record.
            | Bootstrap | Refuse | Report | Unreadable | Renew | RenewExpired | IdConflict
            | IdConflictEnd | InheritanceBegin | DeviceReturn | DeviceUnplaced | Erasure
            | KeyDelete | DeviceDelete | AuditArchive | PrimaryUser => return None,
            // No second administrator could approve an ordinary grant or link at this point.
            Grant if details.has(Detail::RootKey) => run("user appoint").appointment(),
            UserLink if details.has(Detail::RootKey) => return None,
            Grant => run("user grant")
                .grantee()
                .detail(Detail::Role)
                .options("--group", details.all(Detail::Groups)),
            Revoke => run("user revoke").grantee().detail(Detail::Role),
            UserLink => run("user link").credentials(),
            ServiceTokenIssue => run("user token create")
                .detail(Detail::Identity)
                .duration("--ttl", Detail::Seconds),
            Deny => run("cert deny").denial_subject().reason(),
            Allow => run("cert allow").denial_subject(),
            Seal => run("root-key seal").reason(),
            Rekey if details.has(Detail::KeyShares) => run("root-key rekey")
                .current_root_key()
                .lacks("--share-file", "FILE", "a share of the new root key; repeat the option"),
            Rekey => run("root-key rekey")
                .current_root_key()
                .lacks("--key-file", "FILE", "a file for the new root key"),
            Rotate => run("escrow-key rotate")
                .options("--suite", details.get(Detail::Suite))
                .flag("--allow-downgrade", details.has(Detail::AllowDowngrade)),
            Reseal => run("escrow-key reseal"),
            SignerRenew => {
                run("escrow-key renew-signer").lacks("--pki", "DIR", "the PKI directory")
            }
            AgentCa => run("cert agent-ca create")
                .flag("--replace", details.number(Detail::AgentCa) > Some(1)),
            // This was only the renewal of a further certificate of the same device.
            EnrolAgain if details.has(Detail::PresentedCertificate) => return None,
            // In 0.1.0, this was a second machine under the id. It must not write to the record.
            EnrolAgain => run("cert deny")
                .detail(Detail::Certificate)
                .options("--reason", ["enrolled under the id of another device"]),
            // This concerned one of several enrolments under an id. Repeating it for the whole
            // device would give access to the keys of the others.
            GroupAdd if details.has(Detail::Installation) => return None,
            TokenIssue if record.device.is_some() => return None,
            TokenIssue => run("token create")
                .options("--group", details.get(Detail::Group))
                .options("--count", details.get(Detail::Devices))
                .duration("--ttl", Detail::Seconds),
            GroupCreate => run("device group create").detail(Detail::Group),
            GroupDelete => run("device group delete").detail(Detail::Group),
            Enrol => run("device register").registration(),
            DeviceRegister => run("device register").registration().claims(),
            GroupAdd if details.has(Detail::Certificate) => run("device register").registration(),
            GroupAdd => Self::add_to_group(record),
            GroupRemove => run("device group remove").detail(Detail::Group).device(),
            // Each key of an assignment from a file has a record of its own.
            UserAssign if details.has(Detail::Devices) => return None,
            UserAssign => run("device user add")
                .device()
                .required("user", record.user.as_ref())
                .options("--key-id", record.protector),
            UserRemove => run("device user remove").device().required("user", record.user.as_ref()),
            // The restored cluster does not know that the key was disclosed. An imported key does
            // not have the id that the agent gives its volume.
            Disclose | RotationOrder => {
                let volume = record.volume.filter(|_| record.version != KeyVersion::IMPORTED);
                run("device rotate").device().options("--volume", volume)
            }
            DisclosurePolicy => run("key controls set")
                .options("--per-hour", details.get(Detail::RequesterPerHour))
                .options("--per-day", details.get(Detail::RequesterPerDay))
                .options("--cluster-per-hour", details.get(Detail::ClusterPerHour))
                .duration("--approval-ttl", Detail::ApprovalSeconds)
                .options("--dual-control", details.all(Detail::DualControl))
                .flag("--no-dual-control", !details.has(Detail::DualControl)),
            ModeChange => run("cluster mode").detail(Detail::Mode),
            CompliancePolicy => {
                let digest = details.get(Detail::PolicyDigest).unwrap_or_default();
                run("policy set")
                    .lacks_argument("FILE", format!("the policy with SHA-256 {digest}"))
            }
            ExemptionRequest => run("approval exemption request").exemption(),
            ExemptionGrant => run("approval exemption approve")
                .exemption()
                .options("--days", details.get(Detail::Days)),
            // A restore brings the finding back, and the device's page offers the dismissal again.
            FindingsDismiss => return None,
            ExemptionDeny => run("approval exemption deny").exemption(),
            Escrow => run("key escrow")
                .options("--device", record.device)
                .options("--volume", record.volume)
                .options("--protector", record.protector)
                .options("--host-name", Some(&record.host_name).filter(|name| !name.is_empty()))
                .options("--kind", details.get(Detail::KeyKind))
                .options("--volume-kind", details.get(Detail::VolumeKind))
                .options("--expected-version", record.version.get().checked_sub(1))
                .lacks("--key-file", "FILE", "a file with the recovery key, which is secret"),
            Import => match details.code(Detail::Event) {
                Some(AuditCode::SyncForgotten) => {
                    run("key sync").options("--forget", details.get(Detail::Source))
                }
                Some(AuditCode::KeyReplaced) => {
                    run("key replaced").required("key", record.protector)
                }
                // A comparison changes nothing, and an amendment has one record for all its keys.
                Some(_) if !details.has(Detail::Keys) => return None,
                event => run("key import")
                    .lacks_argument("SOURCE", "the file or the system that has the keys")
                    .flag("--correct", event == Some(AuditCode::ImportCorrected))
                    .flag("--yes", true),
            },
            // Naming the two records would give access that the original merge did not give.
            DeviceMerge if details.has(Detail::NameMatch) => run("device merge --imported --yes"),
            DeviceMerge => run("device merge").detail(Detail::OtherDevice).device(),
            DeviceUnmerge => run("device unmerge").device(),
            ClaimEnd => run("device end-claim")
                .device()
                .options("--device", details.get(Detail::OtherDevice))
                .flag("--all-devices", !details.has(Detail::OtherDevice)),
            InheritanceEnd => run("device end-inheritance")
                .required("volume", record.volume)
                .options("--device", record.device)
                .flag("--all-devices", record.device.is_none()),
            DeviceRetire => run("device retire").device().reason(),
            DeviceLost => run("device mark-lost").device().reason(),
            DeviceFound => run("device mark-found").device().reason(),
            HoldPlace => run("device hold").device().reason(),
            HoldLift => run("device lift-hold").device().reason(),
            DeletionSchedule => run("device delete").device().reason(),
            UserErase => run("user erase")
                .required("user", record.user.as_ref())
                .options("--login", details.all(Detail::Logins))
                .reason(),
            // A command that changed no value has a record that only lists the settings.
            SettingChange if details.has(Detail::Settings) => return None,
            SettingChange if details.get(Detail::Setting) == Some(REMOVED_SETTING) => return None,
            SettingChange => run("settings set").setting(record),
        })
    }

    /// Returns the command that revokes a binding which the record has revoked or made expire.
    pub(super) fn revoke_binding(record: &'a AuditRecord, (device, id): DeviceBinding) -> Self {
        Self::new(record, "device revoke-binding").argument(device).options("--binding", [id])
    }

    /// Returns the command that creates a group which the record names.
    pub(super) fn create_group(record: &'a AuditRecord, group: &str) -> Self {
        Self::new(record, "device group create").argument(group)
    }

    /// Returns the command that adds the record's device to the record's group.
    pub(super) fn add_to_group(record: &'a AuditRecord) -> Self {
        Self::new(record, "device group add").detail(Detail::Group).device()
    }

    /// Returns the command that creates the record of a device of the configured agent CA, which
    /// the command for `record` needs.
    pub(super) fn register(record: &'a AuditRecord, device: DeviceId) -> Self {
        Self::new(record, "device register").argument(device)
    }

    /// Returns the command that gives a device the key ids and the host name in the record.
    pub(super) fn register_claims(record: &'a AuditRecord, device: DeviceId) -> Self {
        Self::register(record, device).claims()
    }

    /// Returns the command for an enrolment of 0.1.0 into an existing record. It leaves the device
    /// unplaced, because the token's group did not cover the keys that the record already had.
    pub(super) fn register_unplaced(record: &'a AuditRecord, device: DeviceId) -> Self {
        Self::register(record, device)
            .options("--certificate", record.details.get(Detail::Certificate))
    }

    /// Returns true if one command changed the setting of `next` together with this remedy's. They
    /// have to be repeated together, because the settings of a service are valid only as a whole.
    pub(super) fn is_continued_by(&self, next: &AuditRecord) -> bool {
        let command = |record: &AuditRecord| (record.action, record.log_index, record.request_id);
        next.action == AuditAction::SettingChange && command(self.record) == command(next)
    }

    /// Adds the setting that a `setting-change` record has changed.
    pub(super) fn setting(self, record: &AuditRecord) -> Self {
        let name = record.details.get(Detail::Setting);
        let value = record.details.get(Detail::NewValue);
        let (Some(name), Some(value)) = (name, value) else {
            return self.required("setting", name).required("value", value);
        };

        let content = match SettingDefinition::of(name).map(|definition| definition.kind) {
            _ if value.is_empty() => return self.options("--unset", [name]),
            Some(SettingKind::Secret) => "the secret",
            Some(SettingKind::File) => value,
            _ => return self.argument(name).argument(value),
        };

        let placeholder = format!("{}_FILE", name.replace('.', "_").to_uppercase());
        self.argument(format!("{name}_file"))
            .lacks_argument(&placeholder, format!("a file with the value of {name} ({content})"))
    }

    const fn new(record: &'a AuditRecord, subcommand: &'static str) -> Self {
        Self {
            record,
            subcommand,
            arguments: Vec::new(),
            options: Vec::new(),
            needs_separator: false,
            missing: Vec::new(),
        }
    }

    fn argument(mut self, value: impl fmt::Display) -> Self {
        let value = value.to_string();
        self.needs_separator |= value.starts_with('-');
        self.arguments.push(shell_quoted(value));
        self
    }

    /// Adds an option once for each value.
    fn options(mut self, name: &str, values: impl IntoIterator<Item: fmt::Display>) -> Self {
        for value in values.into_iter().map(|value| value.to_string()) {
            let separator = if value.starts_with('-') { '=' } else { ' ' };
            self.options.push(format!("{name}{separator}{}", shell_quoted(value)));
        }
        self
    }

    fn flag(mut self, name: &str, is_set: bool) -> Self {
        self.options.extend(is_set.then(|| name.to_owned()));
        self
    }

    /// Returns a placeholder, and records what must replace it. The angle brackets are not quoted,
    /// so that a shell does not pass the placeholder on as a value.
    fn placeholder(&mut self, name: &str, description: impl fmt::Display) -> String {
        self.missing.push(format!("<{name}>: {description}"));
        format!("<{name}>")
    }

    fn lacks(mut self, option: &str, name: &str, description: impl fmt::Display) -> Self {
        let placeholder = self.placeholder(name, description);
        self.options.push(format!("{option} {placeholder}"));
        self
    }

    fn lacks_argument(mut self, name: &str, description: impl fmt::Display) -> Self {
        let placeholder = self.placeholder(name, description);
        self.arguments.push(placeholder);
        self
    }

    /// Adds an argument that the record has unless an erasure has removed it.
    fn required(self, name: &str, value: Option<impl fmt::Display>) -> Self {
        match value {
            Some(value) => self.argument(value),
            None => self.lacks_argument(&name.to_uppercase(), format!("the erased {name}")),
        }
    }

    fn detail(self, detail: Detail) -> Self {
        let value = self.record.details.get(detail);
        self.required(detail.name(), value)
    }

    fn device(self) -> Self {
        let device = self.record.device;
        self.required("device", device)
    }

    fn reason(self) -> Self {
        match self.record.details.get(Detail::Reason) {
            None if self.record.subject.is_erased() => {
                self.lacks("--reason", "REASON", "the erased reason")
            }
            reason => self.options("--reason", [reason.unwrap_or_default()]),
        }
    }

    /// Adds a period in the largest unit that expresses it exactly.
    fn duration(self, option: &str, detail: Detail) -> Self {
        let text = self.record.details.number(detail).map(|seconds| {
            let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter();
            let mut exact = units.filter(|(size, _)| seconds.is_multiple_of(*size));
            let (size, unit) = exact.next().unwrap_or((1, 's'));
            format!("{}{unit}", seconds / size)
        });
        self.options(option, text)
    }

    fn current_root_key(self) -> Self {
        let description =
            "the file with the backup's root key; omit the option if that key is in shares";
        self.lacks("--current-key-file", "CURRENT_FILE", description)
    }

    /// Adds the grantee in a form that cannot be taken for the name of a login.
    fn grantee(self) -> Self {
        let details = &self.record.details;
        match (details.get(Detail::Grantee), details.get(Detail::GranteeGroup)) {
            (Some(name), _) => self.argument(format!("operator/{name}")),
            (None, Some(group)) => self.argument(format!("{}{group}", Grantee::GROUP_PREFIX)),
            (None, None) => self.detail(Detail::GranteeLogin),
        }
    }

    fn appointment(self) -> Self {
        let link = self.record.details.all(Detail::Credentials);
        let has_login =
            link.iter().any(|credential| matches!(credential.parse(), Ok(Actor::Oidc(_))));
        let description = "the file with the root key; omit the option if that key is in shares";

        self.grantee()
            .options("--link", link.iter().filter(|_| has_login || link.len() > 1))
            .flag("--no-login", !link.is_empty() && !has_login)
            .lacks("--key-file", "FILE", description)
    }

    fn credentials(self) -> Self {
        let credentials = self.record.details.all(Detail::Credentials);
        if credentials.is_empty() {
            return self.detail(Detail::Credentials);
        }

        let has_login =
            credentials.iter().any(|credential| matches!(credential.parse(), Ok(Actor::Oidc(_))));
        credentials.iter().fold(self, Self::argument).flag("--no-login", !has_login)
    }

    fn denial_subject(self) -> Self {
        let details = &self.record.details;
        match (details.get(Detail::AgentCa), details.get(Detail::Certificate)) {
            (Some(number), _) => self.argument(format!("agent-ca/{number}")),
            (None, Some(certificate)) => self.argument(certificate),
            (None, None) => self.detail(Detail::Identity),
        }
    }

    /// Adds the device, and its certificate and firmware UUID as far as the record has them. With a
    /// group, the command could wait for an approval, and the device's marks would find no record.
    fn registration(self) -> Self {
        let details = &self.record.details;
        self.device()
            .options("--certificate", details.get(Detail::Certificate))
            .options("--firmware-uuid", details.get(Detail::FirmwareUuid))
    }

    fn claims(self) -> Self {
        let record = self.record;
        self.options("--host-name", Some(&record.host_name).filter(|name| !name.is_empty()))
            .options("--key-id", record.details.all(Detail::KeyIds))
    }

    fn exemption(self) -> Self {
        let record = self.record;
        // Without its erased user, the command would exempt the whole device.
        let may_name_user = record.subject.is_erased() && record.volume.is_none();
        let named = match record.user.as_ref() {
            None if !may_name_user => self,
            user => self.required("user", user),
        };
        named.options("--device", record.device).options("--volume", record.volume).reason()
    }
}

/// Writes the command line for a POSIX shell.
impl fmt::Display for Remedy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = ["--".to_owned()];
        let words: [&[String]; 3] = match self.needs_separator {
            true => [&self.options, &separator, &self.arguments],
            false => [&self.arguments, &self.options, &[]],
        };

        write!(f, "holdfast {}", self.subcommand)?;
        words.into_iter().flatten().try_for_each(|word| write!(f, " {word}"))
    }
}
