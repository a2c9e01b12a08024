//! The layers of the two ways to log in: an OIDC provider and Active Directory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use holdfast_core::settings::layer;

layer! {
    /// Login at an OIDC provider, and access tokens for the API, in addition to certificates.
    /// Disabled unless oidc.issuer is set.
    OidcLayer {
        /// Issuer URL of the OIDC provider, exactly as it appears in the iss claim of its tokens.
        /// Signing keys are found through OIDC discovery. Default: OIDC is disabled.
        #[arg(id = "oidc-issuer", long = "oidc-issuer", env = "HOLDFAST_OIDC_ISSUER")]
        issuer: String,
        /// Audience (aud claim) of JWT access tokens that programs present to the API: the
        /// provider's identifier for this cluster, never that of a client application. Default:
        /// none, so the API accepts no access tokens of the provider.
        #[arg(id = "oidc-audience", long = "oidc-audience", env = "HOLDFAST_OIDC_AUDIENCE")]
        audience: String,
        /// Accepted signature algorithms of access tokens. Default: RS256,ES256.
        #[arg(id = "oidc-algorithms", long = "oidc-algorithms", env = "HOLDFAST_OIDC_ALGORITHMS", value_delimiter = ',')]
        algorithms: Vec<String>,
        /// PEM file with the CA certificate that verifies the provider. No other CA is trusted.
        /// Required with oidc.issuer.
        #[arg(id = "oidc-ca-file", long = "oidc-ca-file", env = "HOLDFAST_OIDC_CA_FILE")]
        ca_file: PathBuf,
        /// Token claim that permanently identifies a user. Changing this setting changes every
        /// user's identity in Holdfast. Default: sub.
        #[arg(id = "oidc-subject-claim", long = "oidc-subject-claim", env = "HOLDFAST_OIDC_SUBJECT_CLAIM")]
        subject_claim: String,
        /// Token claim that lists a user's groups. Default: groups.
        #[arg(id = "oidc-group-claim", long = "oidc-group-claim", env = "HOLDFAST_OIDC_GROUP_CLAIM")]
        group_claim: String,
        /// Table that maps each group to its roles. ROLE:GROUP limits a role to a device group.
        /// Configuration file only. Required with oidc.issuer.
        #[arg(skip)]
        roles: BTreeMap<String, Vec<String>>,
        /// Values of the acr claim that prove a second factor. They are requested at every login.
        /// If this or oidc.second_factor_amr is set, a person who logs in needs one of the values
        /// to obtain a key. Default: none.
        #[arg(id = "oidc-second-factor-acr", long = "oidc-second-factor-acr", env = "HOLDFAST_OIDC_SECOND_FACTOR_ACR", value_delimiter = ',')]
        second_factor_acr: Vec<String>,
        /// Values of the amr claim that prove a second factor, such as mfa,otp. Default: none.
        #[arg(id = "oidc-second-factor-amr", long = "oidc-second-factor-amr", env = "HOLDFAST_OIDC_SECOND_FACTOR_AMR", value_delimiter = ',')]
        second_factor_amr: Vec<String>,
        /// Maximum age of an access token, regardless of its own expiry time, in seconds (60 to 900).
        /// Default: 900.
        #[arg(id = "oidc-max-age-s", long = "oidc-max-age-s", env = "HOLDFAST_OIDC_MAX_AGE_S")]
        max_age_s: u64,
        /// Allowed clock skew between the provider and this server, in seconds. Default: 30.
        #[arg(id = "oidc-leeway-s", long = "oidc-leeway-s", env = "HOLDFAST_OIDC_LEEWAY_S")]
        leeway_s: u64,
        /// Interval at which the provider's signing keys are refreshed, in seconds. Default: 300.
        #[arg(id = "oidc-keys-refresh-s", long = "oidc-keys-refresh-s", env = "HOLDFAST_OIDC_KEYS_REFRESH_S")]
        keys_refresh_s: u64,
        /// Time for which cached signing keys stay valid while they cannot be refreshed, in
        /// seconds. Must be at least oidc.keys_refresh_s. Default: 3600.
        #[arg(id = "oidc-keys-max-age-s", long = "oidc-keys-max-age-s", env = "HOLDFAST_OIDC_KEYS_MAX_AGE_S")]
        keys_max_age_s: u64,
    }
}

layer! {
    /// Login at the portal with an Active Directory account, without an OIDC provider. Disabled
    /// unless directory.controllers is set.
    DirectoryLayer {
        /// One to four controllers of the domain, as ldaps://HOST or ldaps://HOST:PORT. The first
        /// that answers is used. Default: login with Active Directory is disabled.
        #[arg(id = "directory-controllers", long = "directory-controllers", env = "HOLDFAST_DIRECTORY_CONTROLLERS", value_delimiter = ',')]
        controllers: Vec<String>,
        /// PEM file with the CA of the controllers' certificates, or with those certificates
        /// themselves. Required with directory.controllers.
        #[arg(id = "directory-ca-file", long = "directory-ca-file", env = "HOLDFAST_DIRECTORY_CA_FILE")]
        ca_file: PathBuf,
        /// Unprivileged service account that looks up people and their groups, as name@domain.
        /// Required with directory.controllers.
        #[arg(id = "directory-user", long = "directory-user", env = "HOLDFAST_DIRECTORY_USER")]
        user: String,
        /// File with the password of directory.user. Required with directory.controllers.
        #[arg(id = "directory-password-file", long = "directory-password-file", env = "HOLDFAST_DIRECTORY_PASSWORD_FILE")]
        password_file: PathBuf,
        /// Table that maps each security group, by account name or SID, to its roles. ROLE:GROUP
        /// limits a role to a device group. Configuration file only. Required with
        /// directory.controllers.
        #[arg(skip)]
        roles: BTreeMap<String, Vec<String>>,
    }
}
