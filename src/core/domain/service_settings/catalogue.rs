//! The names, kinds, defaults and descriptions of the service settings.

/// A set of settings that is validated, stored and applied together. No rule relates the settings
/// of two groups, except that a login needs `portal.url`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingGroup {
    RecordsFile,
    Syslog,
    Webhook,
    Mail,
    Backup,
    Login,
    Portal,
}

impl SettingGroup {
    /// All groups, in the order in which they are shown.
    pub const ALL: [Self; 7] = [
        Self::RecordsFile,
        Self::Syslog,
        Self::Webhook,
        Self::Mail,
        Self::Backup,
        Self::Login,
        Self::Portal,
    ];

    /// Returns the group's name in record keys, metrics and messages.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RecordsFile => "records-file",
            Self::Syslog => "syslog",
            Self::Webhook => "webhook",
            Self::Mail => "mail",
            Self::Backup => "backup",
            Self::Login => "login",
            Self::Portal => "portal",
        }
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
}

/// The definition of a service setting.
#[derive(Debug, PartialEq, Eq)]
pub struct SettingDefinition {
    /// The name, as `SECTION.KEY`.
    pub name: &'static str,
    pub group: SettingGroup,
    pub kind: SettingKind,
    /// The value that applies while the setting is not set; empty if there is none.
    pub default: &'static str,
    pub description: &'static str,
}

macro_rules! catalogue {
    ($($group:ident { $($name:literal: $kind:ident = $default:literal, $about:literal;)+ })+) => {
        /// All service settings, in the order in which they are shown.
        pub const SERVICE_SETTINGS: &[SettingDefinition] = &[$($(SettingDefinition {
            name: $name,
            group: SettingGroup::$group,
            kind: SettingKind::$kind,
            default: $default,
            description: $about,
        },)+)+];
    };
}

catalogue! {
    RecordsFile {
        "audit.records_file": Text = "",
            "File on each server to which the leader appends audit records: an absolute path \
             that ends in .jsonl, outside the data directory and the syslog spool";
    }
    Syslog {
        "audit.syslog": Text = "",
            "Syslog server for checkpoints and audit records: tls://HOST:PORT or tcp://HOST:PORT";
        "audit.syslog_ca": File = "", "CA (PEM) of the syslog server; required for tls://";
    }
    Webhook {
        "audit.webhook": Text = "", "HTTPS URL to which the leader posts audit records";
        "audit.webhook_ca": File = "", "The only CAs (PEM) that verify the webhook; required";
        "audit.webhook_secret": Secret = "",
            "Secret that signs webhook requests: whsec_ and 24 to 64 bytes in Base64; required";
    }
    Mail {
        "mail.server": Text = "",
            "SMTP server that notifies users of disclosures, such as smtps://HOST or \
             smtp://HOST?tls=required";
        "mail.from": Text = "", "Sender, such as Holdfast <holdfast@example.org>; required";
        "mail.user": Text = "", "User name for SMTP authentication; mail.server must enforce TLS";
        "mail.password": Secret = "", "Password of mail.user";
        "mail.addresses": Table = "",
            "Address template of each account domain, such as {name}@corp.example; required";
    }
    Backup {
        "backup.to": Text = "",
            "Location of scheduled backups: s3://BUCKET/PREFIX, or the absolute path of a \
             directory on each server, outside the data directory and the syslog spool";
        "backup.at": List = "02:00", "Times of day of the backups, as HH:MM in UTC";
        "backup.keep_days": Text = "7", "Number of recent days whose last backup is kept";
        "backup.keep_weeks": Text = "4", "Number of recent weeks whose last backup is kept";
        "backup.keep_months": Text = "12", "Number of recent months whose last backup is kept";
        "backup.access_key_id": Text = "", "Access key id; required for s3://";
        "backup.secret_access_key": Secret = "", "Secret access key; required for s3://";
        "backup.region": Text = "", "Region of the bucket";
        "backup.endpoint": Text = "", "URL of the object store, unless it is Amazon S3";
        "backup.ca": File = "", "CAs (PEM) of the object store, instead of the system's";
    }
    Login {
        "oidc.issuer": Text = "", "Issuer URL of the OIDC provider, exactly as in the iss claim";
        "oidc.ca": File = "", "The only CAs (PEM) that verify the provider; required";
        "oidc.roles": Table = "",
            "Roles of each group; ROLE:GROUP limits a role to a device group; required";
        "oidc.audience": Text = "",
            "The provider's identifier for this cluster in access tokens, never that of a client; \
             without it, the API accepts none of the provider's tokens";
        "oidc.algorithms": List = "RS256,ES256", "Accepted signature algorithms of access tokens";
        "oidc.subject_claim": Text = "sub",
            "Claim that permanently identifies a user; a change gives every user a new identity";
        "oidc.group_claim": Text = "groups", "Claim that lists a user's groups";
        "oidc.second_factor_acr": List = "",
            "Values of acr that prove a second factor, which a login then needs to obtain a key";
        "oidc.second_factor_amr": List = "",
            "Values of amr that prove a second factor, such as mfa,otp";
        "oidc.max_age_s": Text = "900", "Maximum age of an access token, in seconds (60 to 900)";
        "oidc.leeway_s": Text = "30", "Allowed clock skew to the provider, in seconds (0 to 120)";
        "oidc.keys_refresh_s": Text = "300",
            "Seconds between fetches of the provider's signing keys (1 to 3600)";
        "oidc.keys_max_age_s": Text = "3600",
            "Seconds for which signing keys stay valid while they cannot be fetched";
        "directory.controllers": List = "",
            "One to four Active Directory controllers, as ldaps://HOST or ldaps://HOST:PORT";
        "directory.ca": File = "",
            "CA (PEM) of the controllers' certificates, or those certificates; required";
        "directory.user": Text = "",
            "Unprivileged account that looks up people and groups, as NAME@DOMAIN; required";
        "directory.password": Secret = "", "Password of directory.user; required";
        "directory.roles": Table = "",
            "Roles of each security group, by account name or SID; required";
        "self_service.claims": Table = "",
            "Claim with the account name in each account domain, or sAMAccountName with Active \
             Directory; enables self-service";
        "self_service.without": List = "", "Device groups that are excluded from self-service";
        "portal.client_id": Text = "", "The portal's client id at the OIDC provider";
        "portal.client_secret": Secret = "", "The portal's client secret, if it has one";
        "portal.scope": Text = "",
            "OAuth scopes, instead of openid and those of profile, email and groups that the \
             provider lists";
        "portal.resource": Text = "", "Resource indicator (RFC 8707), if the provider needs one";
        "portal.max_login_age_s": Text = "3600",
            "Seconds until a person must authenticate at the provider again (300 to 28800)";
    }
    Portal {
        "portal.url": Text = "",
            "The portal's only URL, such as https://keys.example.org; required for logins other \
             than with a certificate";
        "portal.self_service_url": Text = "", "URL of the port at portal_self_service_listen";
        "portal.notice": Text = "", "Notice that users see first, such as opening hours";
        "portal.help_desk": Text = "", "Telephone number or https:// URL of the help desk";
        "portal.color": Text = "", "Colour of links and buttons, as #rrggbb, under white text";
        "portal.logo": File = "", "Logo: an SVG or PNG file of at most 32 KiB";
    }
}

impl SettingDefinition {
    /// Returns the definition of the setting, the table or the table entry named `key`.
    pub fn of(key: &str) -> Option<&'static Self> {
        SERVICE_SETTINGS.iter().find(|one| one.name == key || one.entry(key).is_some())
    }

    /// Returns the name of the entry of this table that `key` names, or `None` if it names none.
    pub fn entry<'a>(&self, key: &'a str) -> Option<&'a str> {
        let entry = key.strip_prefix(self.name)?.strip_prefix('.');
        entry.filter(|entry| self.kind == SettingKind::Table && !entry.is_empty())
    }

    /// Returns the part of the name before the dot, such as `oidc`.
    pub fn section(&self) -> &'static str {
        self.name.split('.').next().unwrap_or_default()
    }
}
