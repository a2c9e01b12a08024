//! The catalogue of the settings, with one row for each: its name, kind, default, class and
//! description.
//!
//! A new row needs a state version, and only the description of a released row may change
//! (docs/develop/state-versions.md).

use std::fmt;

use crate::domain::limits;

crate::named_enum! {
    /// A set of settings that is validated, stored and applied together. No rule relates the
    /// settings of two groups, except that a login needs `portal.url`.
    #[derive(PartialOrd, Ord)]
    pub enum SettingGroup {
        Device = "device",
        Retention = "retention",
        User = "user",
        RecordsFile = "records-file",
        Syslog = "syslog",
        Webhook = "webhook",
        Mail = "mail",
        Backup = "backup",
        Login = "login",
        Portal = "portal",
        NetworkUnlock = "network-unlock",
    }
}

impl SettingGroup {
    /// Returns whether the state machine itself applies the group. Its settings are then always in
    /// force, are independent of each other, and are validated by their kinds alone.
    pub const fn is_applied_by_state_machine(self) -> bool {
        matches!(self, Self::Device | Self::Retention | Self::User)
    }
}

/// The form of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingKind {
    /// One line of text, which may be a number.
    Text,
    /// Texts separated by commas.
    List,
    /// Any number of entries, each of which is a setting named `TABLE.ENTRY`.
    Table,
    /// The content of a file, in Base64. Only its SHA-256 is shown.
    File,
    /// A text that is stored encrypted and is never shown.
    Secret,
    /// A number of days from a minimum to a maximum, or `off`.
    Days(u32, u32),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A list of domains with their other names, as [`crate::domain::UserDomains`] parses it.
    Domains,
}

/// Formats the kind for the manual and for error messages.
impl fmt::Display for SettingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text => f.write_str("text"),
            Self::List => f.write_str("list"),
            Self::Table => f.write_str("table"),
            Self::File => f.write_str("file"),
            Self::Secret => f.write_str("secret"),
            Self::Days(min, max) => write!(f, "a number of days from {min} to {max}, or `off`"),
            Self::Choice(words) => write!(f, "`{}`", words.join("` or `")),
            Self::Domains => f.write_str("list of domains"),
        }
    }
}

/// What a change of a setting needs, with the strictest class last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingClass {
    /// One administrator can change the setting in both modes. A secret has this class if the
    /// account that it belongs to and the host that receives it are separate settings.
    Alone,
    /// A change needs two administrators in two-person mode, unless it only narrows network unlock.
    Two,
    /// The setting is a retention period. Shortening it needs two administrators in two-person
    /// mode, and takes effect only after a waiting period in both modes. One administrator can
    /// extend it.
    Destructive,
}

/// The definition of a setting.
#[derive(Debug, PartialEq, Eq)]
pub struct SettingDefinition {
    /// The name, as `SECTION.KEY`.
    pub name: &'static str,
    pub group: SettingGroup,
    pub kind: SettingKind,
    /// The value that applies while the setting is not set; empty if there is none.
    pub default: &'static str,
    pub class: SettingClass,
    pub description: &'static str,
}

macro_rules! catalogue {
    ($($group:ident { $(
        $name:literal: $kind:ident $(($($bounds:expr),+))? = $default:literal,
        $class:ident, $about:literal;
    )+ })+) => {
        /// All settings, in the order in which they are shown.
        pub const SETTINGS: &[SettingDefinition] = &[$($(SettingDefinition {
            name: $name,
            group: SettingGroup::$group,
            kind: SettingKind::$kind $(($($bounds),+))?,
            default: $default,
            class: SettingClass::$class,
            description: $about,
        },)+)+];
    };
}

catalogue! {
    Device {
        // A device on leave must not be retired. A retired device keeps its keys, and any
        // administrator can retire one.
        "device.retire_after_days": Days(30, 3650) = "off", Alone,
            "Days without contact until a device is retired";
        "device.expired_renewal_days": Days(1, 3650) = "365", Two,
            "Days for which a device can still renew its expired certificate";
    }
    Retention {
        "retention.audit_days": Days(limits::MIN_AUDIT_RETENTION_DAYS, 36_500) = "off",
            Destructive,
            "Days until audit records are archived and dropped";
        "retention.privileged_caller_days": Days(limits::MIN_AUDIT_RETENTION_DAYS, 36_500) = "730",
            Destructive,
            "Days until the caller and the approver of a privileged action can be erased";
    }
    User {
        "user.domains": Domains = "", Two,
            "Domains in which equal user names are one person, such as \
             corp.example=CORP,lab.example";
        "self_service.users": Choice(&["primary", "recent"]) = "primary", Two,
            "Users of a device who get self-service: the assigned or primary user, or everyone \
             who logged in recently";
    }
    RecordsFile {
        "audit.records_file": Text = "", Two,
            "File on each server to which the leader appends audit records: an absolute path \
             that ends in .jsonl, outside the data directory and the syslog spool";
    }
    Syslog {
        "audit.syslog": Text = "", Two,
            "Syslog server for checkpoints and audit records: tls://HOST:PORT or tcp://HOST:PORT";
        "audit.syslog_ca": File = "", Two, "CA (PEM) of the syslog server; required for tls://";
    }
    Webhook {
        "audit.webhook": Text = "", Two, "HTTPS URL to which the leader posts audit records";
        "audit.webhook_ca": File = "", Two, "The only CAs (PEM) that verify the webhook; required";
        // At a hosted receiver, a token selects the account that gets the audit log.
        "audit.webhook_secret": Secret = "", Two,
            "Secret that signs webhook requests (whsec_ and 24 to 64 bytes in Base64), or else the \
             value of their Authorization header; required";
    }
    Mail {
        "mail.server": Text = "", Two,
            "SMTP server that notifies users of disclosures, such as smtps://HOST or \
             smtp://HOST?tls=required";
        "mail.ca": File = "", Two, "CAs (PEM) of the mail server, instead of the system's";
        "mail.from": Text = "", Two, "Sender, such as Holdfast <holdfast@example.org>; required";
        "mail.user": Text = "", Two,
            "User name for SMTP authentication; mail.server must enforce TLS";
        "mail.password": Secret = "", Alone, "Password of mail.user";
        "mail.administrators": List = "", Two,
            "Addresses that get the administrators' mail and the test mail; at most 10";
        "mail.addresses": Table = "", Two,
            "Address template of each account domain, such as {name}@corp.example, for people \
             without an entered address or one in Active Directory; required";
    }
    Backup {
        "backup.to": Text = "", Two,
            "Location of scheduled backups: s3://BUCKET/PREFIX, or the absolute path of a \
             directory on each server, outside the data directory and the syslog spool";
        "backup.at": List = "02:00", Alone, "Times of day of the backups, as HH:MM in UTC";
        "backup.keep_days": Text = "7", Destructive,
            "Number of recent days whose last backup is kept";
        "backup.keep_weeks": Text = "4", Destructive,
            "Number of recent weeks whose last backup is kept";
        "backup.keep_months": Text = "12", Destructive,
            "Number of recent months whose last backup is kept";
        "backup.deleted_by": Choice(&["holdfast", "store"]) = "holdfast", Destructive,
            "Who deletes expired backups: the servers, or a lifecycle rule of the store";
        "backup.accept_loss_before": Text = "", Two,
            "Date or time before which a missing or altered backup or audit archive is no fault";
        "backup.access_key_id": Text = "", Two, "Access key id; required for s3://";
        "backup.secret_access_key": Secret = "", Alone, "Secret access key; required for s3://";
        "backup.region": Text = "", Two, "Region of the bucket";
        "backup.endpoint": Text = "", Two, "URL of the object store, unless it is Amazon S3";
        "backup.ca": File = "", Two, "CAs (PEM) of the object store, instead of the system's";
    }
    Login {
        "oidc.issuer": Text = "", Two,
            "Issuer URL of the OIDC provider, exactly as in the iss claim";
        "oidc.ca": File = "", Two, "CAs (PEM) of the provider, instead of the system's";
        "oidc.audience": Text = "", Two,
            "The provider's identifier for this cluster in access tokens, never that of a client; \
             without it, the API accepts none of the provider's tokens";
        "oidc.algorithms": List = "RS256,ES256", Two,
            "Accepted signature algorithms of access tokens";
        "oidc.subject_claim": Text = "sub", Two,
            "Claim that permanently identifies a user; a change gives every user a new identity";
        "oidc.group_claim": Text = "groups", Two, "Claim that lists a user's groups";
        "oidc.second_factor_acr": List = "", Two,
            "Values of acr that prove a second factor, which a login then needs to obtain a key, \
             to approve and to change anything";
        "oidc.second_factor_amr": List = "", Two,
            "Values of amr that prove a second factor, such as mfa,otp";
        "oidc.max_age_s": Text = "900", Two,
            "Maximum age of an access token, in seconds (60 to 900)";
        "oidc.leeway_s": Text = "30", Two,
            "Allowed clock skew to the provider, in seconds (0 to 120)";
        "oidc.keys_refresh_s": Text = "300", Two,
            "Seconds between fetches of the provider's signing keys (1 to 3600)";
        "oidc.keys_max_age_s": Text = "3600", Two,
            "Seconds for which signing keys stay valid while they cannot be fetched";
        "directory.controllers": List = "", Two,
            "One to four Active Directory controllers, as ldaps://HOST or ldaps://HOST:PORT";
        "directory.ca": File = "", Two,
            "CA (PEM) of the controllers' certificates, or those certificates; required";
        "directory.user": Text = "", Two,
            "Unprivileged account that looks up people and groups, as NAME@DOMAIN; required";
        "directory.password": Secret = "", Alone, "Password of directory.user; required";
        "self_service.claims": Table = "", Two,
            "Claim with the account name in each account domain, or sAMAccountName with Active \
             Directory; enables self-service";
        "self_service.without": List = "", Two,
            "Device groups that are excluded from self-service";
        "portal.client_id": Text = "", Two, "The portal's client id at the OIDC provider";
        "portal.client_secret": Secret = "", Alone, "The portal's client secret, if it has one";
        "portal.scope": Text = "", Two,
            "OAuth scopes, instead of openid and those of profile, email and groups that the \
             provider lists";
        "portal.resource": Text = "", Two,
            "Resource indicator (RFC 8707), if the provider needs one";
        "portal.max_login_age_s": Text = "3600", Two,
            "Seconds until a person must authenticate at the provider again (300 to 28800)";
        "portal.reauthentication": Choice(&["strict", "max-age", "prompt", "off"]) = "strict",
            Two,
            "What a login demands of the provider: prompt=login and max_age, one of them, or \
             neither; without max_age, a session at the provider is enough to log in";
    }
    Portal {
        "portal.url": Text = "", Two,
            "The portal's only URL, such as https://keys.example.org; required for logins other \
             than with a certificate";
        "portal.self_service_url": Text = "", Two, "URL of the port at portal_self_service_listen";
        "portal.certificate": File = "", Two,
            "Certificate chain (PEM) for the portal's URLs, which all servers present instead of \
             their own";
        "portal.private_key": Secret = "", Alone, "Private key (PEM) of portal.certificate";
        "portal.notice": Text = "", Alone, "Notice that users see first, such as opening hours";
        "portal.help_desk": Text = "", Alone, "Telephone number or https:// URL of the help desk";
        "portal.checklist": Choice(&["shown", "hidden"]) = "shown", Alone,
            "Whether the home page lists the unfinished steps of the installation";
        "portal.color": Text = "", Alone,
            "Colour of links and buttons, as #rrggbb, under white text";
        "portal.logo": File = "", Alone, "Logo: an SVG or PNG file of at most 32 KiB";
    }
    NetworkUnlock {
        "network_unlock.groups": List = "", Two,
            "Device groups whose Linux machines may boot unattended; one administrator can \
             remove a group";
        "network_unlock.networks": List = "", Two,
            "Networks from which they may do so, such as 192.0.2.0/24; required, and one \
             administrator can narrow them";
    }
}

impl SettingDefinition {
    /// Returns the definition of the setting, the table or the table entry named `key`.
    pub fn of(key: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|definition| definition.name == key || definition.entry(key).is_some())
    }

    /// Returns the name of the entry of this table that `key` names, or `None` if it names none.
    pub fn entry<'a>(&self, key: &'a str) -> Option<&'a str> {
        if self.kind != SettingKind::Table {
            return None;
        }

        key.strip_prefix(self.name)?.strip_prefix('.').filter(|entry| !entry.is_empty())
    }

    /// Returns the part of the name before the dot, such as `oidc`.
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(section, _)| section)
    }
}
