//! The device certificate: enrolment with a one-time token, renewal, and storage.
//!
//! The private key is generated locally and never leaves the machine. Key and certificate share one
//! file that is replaced atomically, so they always match. A key is saved before its certificate is
//! requested: an interrupted request is repeated with the same key, and gets the same certificate.
//!
//! The device does not know the device CA, so a malicious server could renew a certificate with one
//! that no other server accepts. The previous certificate is therefore kept, and used again if the
//! servers reject its successor.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_client::console::time;
use holdfast_client::enrolment::setup_file::SetupFile;
use holdfast_client::{Client, ClientError, IdentityFiles, NewCertificate, with_causes};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{
    CryptoError, DeviceKey, EnrolmentToken, certificate_pem, chain_not_before,
};
use holdfast_core::domain::{Actor, ClusterId, DeviceId, Fingerprint, Timestamp};
use holdfast_core::fs::private::{create_private_dir, read_private, replace_private};
use holdfast_core::tls::Identity;

use super::cache::ServerCache;
use crate::config::Config;
use crate::platform;
use crate::platform::machine::Machine;
use crate::state::fs::StateFs;
use crate::state::spool::{self, Spool};
use crate::volume::store::{self, VolumeStateStore};

/// Maximum size of a key file, in bytes.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// An error from enrolling this device or renewing its certificate.
#[derive(Debug, thiserror::Error)]
pub enum EnrolmentError {
    /// The set-up file with the token is unreadable or invalid.
    #[error(transparent)]
    SetupFile(ClientError),
    /// A key or certificate file can't be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The device's private key can't be generated or read.
    #[error("the device's private key: {0}")]
    Key(#[from] CryptoError),
    /// The certificate is due for renewal according to the local clock, but not according to the
    /// servers' clocks.
    #[error(
        "this machine's clock is ahead: it shows {}, and by the servers' clocks it is too early \
         to renew the certificate. Set the clock",
        time(.0.as_millis())
    )]
    ClockAhead(Timestamp),
    /// The certificate has expired according to the local clock, and no server has decided on its
    /// renewal yet.
    #[error("{}. {}", expired_message(*.at), with_causes(.unanswered))]
    Expired {
        /// The time at which the device's certificate expired.
        at: Timestamp,
        /// The error from calling the servers.
        unanswered: ClientError,
    },
    /// The certificate has expired, the servers refuse to renew it, and there is no valid token.
    #[error(
        "it expired at {} and can't be renewed: get a token from an administrator, and enrol \
         again (holdfast-agent enrol --again FILE). {}{}",
        time(.at.as_millis()),
        with_causes(.refusal.as_ref()),
        .token_refusal
            .as_ref()
            .map(|reason| format!(". The token in token_file was refused: {reason}"))
            .unwrap_or_default()
    )]
    NotRenewable {
        /// The time at which the device's certificate expired.
        at: Timestamp,
        /// The error with which the servers refused the renewal.
        refusal: Box<ClientError>,
        /// The reason why the servers refused the configured token; `None` if there is no token.
        token_refusal: Option<String>,
    },
    /// The agent needs to enrol again but must wait, because the only key of a volume that is being
    /// encrypted is escrowed under the present device id.
    #[error(
        "this machine enrols again once its volumes are encrypted, because their keys can't be \
         replaced before"
    )]
    Encrypting,
    /// The servers rejected the request or did not respond.
    #[error("{}", with_causes(.0))]
    Servers(#[from] ClientError),
}

/// Returns the message, with advice, for a certificate that expired at the given time.
pub(crate) fn expired_message(at: Timestamp) -> String {
    format!(
        "it expired at {} by this machine's clock: the agent renews it once it reaches a server; \
         otherwise enrol again (holdfast-agent enrol FILE)",
        time(at.as_millis())
    )
}

/// This device's certificate, with its device id and validity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The device that the certificate identifies.
    pub device: DeviceId,
    /// The time at which the certificate expires.
    pub not_after: Timestamp,
    /// The earliest time at which the certificate can be renewed.
    pub renewable_from: Timestamp,
    /// The certificate in DER.
    pub der: Vec<u8>,
}

/// Returns the path of the PEM file with the device's private key and certificate.
pub(crate) fn identity_path(state_dir: &Path) -> PathBuf {
    state_dir.join("identity.pem")
}

/// Returns the path of the file with the previous key and certificate. While the servers reject
/// both certificates, the two files are swapped after each rejection.
fn previous_path(state_dir: &Path) -> PathBuf {
    state_dir.join("identity.previous.pem")
}

fn next_key_path(state_dir: &Path) -> PathBuf {
    state_dir.join("identity.next.key")
}

/// Returns this device's certificate; `None` if it has no certificate of its own.
pub fn certificate(
    config: &Config,
    machine: &Machine,
) -> Result<Option<Certificate>, EnrolmentError> {
    let path = identity_path(&config.state_dir);
    if machine.is_copy || !path.try_exists()? {
        return Ok(None);
    }

    let device = machine.device();
    let identity = Identity::load(&path, &path).map_err(|error| {
        let problem = with_causes(&error);
        EnrolmentError::Servers(ClientError::File { path: path.clone(), problem })
    })?;
    let leaf = identity.leaf();

    // The certificate may name another device, because a command may have enrolled the machine
    // again since `machine` was identified.
    let is_own = leaf.uri.ends_with(&format!("/{}", Actor::Agent(device)));
    if !is_own {
        return Ok(None);
    }

    Ok(identity.chain().first().map(|der| Certificate {
        device,
        not_after: leaf.not_after,
        renewable_from: leaf.renewable_from(),
        der: der.to_vec(),
    }))
}

/// Returns the paths of the device's key and certificate, for a client.
pub(crate) fn identity_files(config: &Config) -> IdentityFiles {
    let path = identity_path(&config.state_dir);
    IdentityFiles { cert: path.clone(), key: path }
}

/// Returns the cluster id in the device's certificate; `None` if there is no readable certificate.
pub(crate) fn cluster(config: &Config) -> Option<ClusterId> {
    certificate_subject(config).map(|(cluster, _)| cluster)
}

/// Returns the device id in the stored certificate; `None` if there is no readable agent
/// certificate.
pub(crate) fn certified_device(config: &Config) -> Option<DeviceId> {
    match certificate_subject(config)? {
        (_, Actor::Agent(device)) => Some(device),
        (_, Actor::Node(_) | Actor::Operator(_) | Actor::Oidc(_) | Actor::Service(_)) => None,
    }
}

fn certificate_subject(config: &Config) -> Option<(ClusterId, Actor)> {
    let path = identity_path(&config.state_dir);
    let identity = Identity::load(&path, &path).ok()?;
    Actor::parse_spiffe_uri(&identity.leaf().uri).ok()
}

/// Opens a client that presents no certificate.
fn anonymous_client(config: &Config) -> Result<Client, ClientError> {
    let learned_addresses = ServerCache::open(&config.state_dir).addresses(&config.servers);
    Client::open(config.client_options(learned_addresses.as_ref(), None))
}

/// Enrols this machine as a new device, and returns its resulting identity. An interrupted call is
/// repeated with the same key, and creates no second device.
pub async fn enrol(
    config: &Config,
    machine: &Machine,
    token: &EnrolmentToken,
) -> Result<(Machine, NewCertificate), EnrolmentError> {
    create_private_dir(&config.state_dir)?;
    // The directories are created now, so that an enrolled agent can later start and report even
    // without free disk space.
    Spool::create(&StateFs.into(), &config.state_dir.join(spool::DIRECTORY))?;
    VolumeStateStore::create(&StateFs.into(), &config.state_dir.join(store::DIRECTORY))?;

    // The file name contains the hardware id. Otherwise all machines cloned from one disk image
    // could share a saved key, and would get the same device id.
    let key_path = config.state_dir.join(format!("identity.{}.key", machine.hardware_id()));
    let key = load_or_create_key(&key_path)?;
    let client = anonymous_client(config)?;
    let new_certificate = client.enrol(token, machine.firmware_uuid, &key).await?;

    // Enrolment with a token supersedes all earlier certificates, and their pending renewal.
    for path in [previous_path(&config.state_dir), next_key_path(&config.state_dir)] {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
    }

    save_identity(config, &key, &key_path, &new_certificate)?;

    let machine = Machine::identify(config, &platform::machine()?);
    Ok((machine, new_certificate))
}

/// Renews the certificate, authenticating with the current one.
///
/// # Errors
/// Fails if it is too early. After any failure, the old certificate stays in use.
pub async fn renew(
    config: &Config,
    client: &Client,
    old: &Certificate,
) -> Result<NewCertificate, EnrolmentError> {
    let key = load_or_create_key(&next_key_path(&config.state_dir))?;
    let new_certificate =
        client.renew_certificate(old.device, Fingerprint::of(&old.der), &key).await?;
    install_renewed(config, old, &key, &new_certificate)?;
    Ok(new_certificate)
}

/// Renews the certificate after it has expired. TLS rejects such a certificate, so the request is
/// sent without it, signed with the certificate's key.
pub(crate) async fn renew_expired(
    config: &Config,
    old: &Certificate,
) -> Result<NewCertificate, EnrolmentError> {
    let path = identity_path(&config.state_dir);
    let old_key = DeviceKey::from_pem(&read_private(&path, MAX_FILE_BYTES)?)?;
    let key = load_or_create_key(&next_key_path(&config.state_dir))?;

    let client = anonymous_client(config)?;
    let new_certificate =
        client.renew_expired_certificate(old.device, &old.der, &old_key, &key).await?;
    install_renewed(config, old, &key, &new_certificate)?;
    Ok(new_certificate)
}

/// Installs a renewed certificate, and keeps the one that it replaces as the previous certificate.
pub(crate) fn install_renewed(
    config: &Config,
    old: &Certificate,
    key: &DeviceKey,
    new_certificate: &NewCertificate,
) -> Result<(), EnrolmentError> {
    // A renewal must not shorten the validity, unless the old certificate is not valid yet. In that
    // case it came from servers whose clocks were ahead, and it also ends too late.
    let is_premature = chain_not_before(&[&old.der]).is_ok_and(|begins| SystemClock.now() < begins);
    if new_certificate.not_after_ms < old.not_after.as_millis() && !is_premature {
        let problem = "the new certificate ends before the one that it is to follow".to_owned();
        return Err(ClientError::BadResponse(problem).into());
    }

    let old_identity = read_private(&identity_path(&config.state_dir), MAX_FILE_BYTES)?;
    replace_private(&previous_path(&config.state_dir), &old_identity)?;
    save_identity(config, key, &next_key_path(&config.state_dir), new_certificate)
}

/// Swaps the newest certificate, which the servers reject, with the previous one. Returns false if
/// there is no unexpired previous certificate.
pub(crate) fn fall_back(config: &Config, now: Timestamp) -> io::Result<bool> {
    let path = identity_path(&config.state_dir);
    let previous_file = previous_path(&config.state_dir);
    if !Identity::load(&previous_file, &previous_file)
        .is_ok_and(|identity| now < identity.leaf().not_after)
    {
        return Ok(false);
    }

    let newest_identity = read_private(&path, MAX_FILE_BYTES)?;
    let previous_identity = read_private(&previous_file, MAX_FILE_BYTES)?;

    replace_private(&path, &previous_identity)?;
    replace_private(&previous_file, &newest_identity)?;
    Ok(true)
}

/// Returns the path at which `holdfast-agent enrol` leaves the set-up file for the service. While
/// the file exists, the service starts without its random delay.
pub(crate) fn pending_setup_path(state_dir: &Path) -> PathBuf {
    state_dir.join("setup.toml")
}

/// Removes the pending set-up file, if any, so that its token cannot be taken from this device.
pub(crate) fn remove_pending_setup(state_dir: &Path) -> io::Result<()> {
    let path = pending_setup_path(state_dir);
    if path.try_exists()? { std::fs::remove_file(path) } else { Ok(()) }
}

/// Returns the token of the pending set-up file, or else of `token_file`; `None` if neither exists.
///
/// # Errors
/// Fails if the file is unreadable, accessible to other users, or invalid.
pub(crate) fn stored_token(config: &Config) -> Result<Option<EnrolmentToken>, EnrolmentError> {
    let paths = [Some(pending_setup_path(&config.state_dir)), config.token_file.clone()];
    let Some(path) = paths.into_iter().flatten().find(|path| path.exists()) else {
        return Ok(None);
    };
    let setup_file = SetupFile::read_private(&path).map_err(EnrolmentError::SetupFile)?;
    Ok(Some(setup_file.token))
}

fn load_or_create_key(path: &Path) -> Result<DeviceKey, EnrolmentError> {
    if path.try_exists()? {
        let pem = read_private(path, MAX_FILE_BYTES)?;
        match DeviceKey::from_pem(&pem) {
            Ok(key) => return Ok(key),
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    event = "agent.next_key_invalid",
                    "the saved key for the next certificate is not valid: generating a new one"
                )
            }
        }
    }

    let key = DeviceKey::generate()?;
    replace_private(path, key.expose_pem().as_bytes())?;
    Ok(key)
}

fn save_identity(
    config: &Config,
    key: &DeviceKey,
    key_path: &Path,
    new_certificate: &NewCertificate,
) -> Result<(), EnrolmentError> {
    let Some(leaf) = new_certificate.chain.first() else {
        return Err(ClientError::BadResponse("there is no certificate in it".to_owned()).into());
    };

    let mut pem = key.expose_pem();
    // Allocate the full size up front, so that no reallocation leaves part of the key in memory.
    let certificate = certificate_pem(leaf);
    let mut identity =
        zeroize::Zeroizing::new(String::with_capacity(pem.len() + certificate.len()));
    identity.push_str(&pem);
    identity.push_str(&certificate);
    zeroize::Zeroize::zeroize(&mut *pem);

    replace_private(&identity_path(&config.state_dir), identity.as_bytes())?;
    if let Err(error) = std::fs::remove_file(key_path) {
        tracing::warn!(
            %error,
            event = "agent.next_key_remove_failed",
            "the file of the next certificate's key can't be removed"
        );
    }

    Ok(())
}
