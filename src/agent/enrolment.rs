//! The device's certificate: how it is got with a one-time token, renewed, and kept.
//!
//! The private key is made here and never leaves. Key and certificate are in one file that is replaced as a whole, so that there
//! is no moment when they don't fit. A key is kept before the cluster is asked for its certificate: whoever is cut off asks again
//! with the same key, and gets the same certificate.
//!
//! The device does not know the CA of devices, so that a server that lies can renew a certificate by one that nobody else takes. The one
//! before is therefore kept, and used again if the servers refuse its successor.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_client::console::time;
use holdfast_client::{
    Client, ClientError, DEVICE_ID_SHARED, IdentityFiles, NewCertificate, with_causes,
};
use holdfast_core::crypto::{CryptoError, DeviceKey, EnrolmentToken, certificate_pem};
use holdfast_core::domain::{Actor, ClusterId, DeviceId, FieldError, Fingerprint, Timestamp};
use holdfast_core::fs::private::{create_private_dir, read_private, replace_private};
use holdfast_core::fs::text::read_private_text;
use holdfast_core::tls::Identity;

use super::config::Config;
use super::machine::Machine;
use super::platform;

/// Largest file with a key or a token, in bytes.
const FILE_BYTES: u64 = 64 * 1024;

/// Why a device has no certificate, or no newer one.
#[derive(Debug, thiserror::Error)]
pub enum EnrolmentError {
    /// No enrolment port is configured.
    #[error("enrolment_servers: is missing")]
    NoServers,
    /// What the token file holds is none.
    #[error("{}: {source}", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: FieldError,
    },
    /// A file can't be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A key can't be made or read.
    #[error("the device's private key: {0}")]
    Key(#[from] CryptoError),
    /// The certificate is due to be renewed by the clock of this machine, and not by those of the servers.
    #[error(
        "this machine's clock is ahead: it says {}, and by the servers' clocks it is too early to renew the certificate. Set the clock",
        time(.0.as_millis())
    )]
    ClockAhead(Timestamp),
    /// The certificate has ended by the clock of this machine, and there is no token for another one. No server could say whether that
    /// is right.
    #[error("{}. {}", has_ended(*.at), with_causes(.unanswered))]
    Ended {
        /// When it has.
        at: Timestamp,
        /// Why no server has answered.
        unanswered: ClientError,
    },
    /// Other machines go by the device's id as well, and this one has no other that it could take.
    #[error(
        "other machines use the device id {0} as well, and the help desk can't tell them apart: give each a device_id of its own in the configuration, then enrol them (holdfast-agent enrol --again)"
    )]
    Shared(DeviceId),
    /// Other machines go by the device's id as well, and the servers don't let this one have its other one.
    #[error(
        "other machines have the same firmware UUID, so this one needs the device id {own}, made from its machine id: {}{}",
        with_causes(.source),
        hint(.source)
    )]
    NotOwn {
        /// The id that follows from its machine id.
        own: DeviceId,
        /// Why it can't have it.
        source: ClientError,
    },
    /// The servers refuse, or don't answer.
    #[error("{}", with_causes(.0))]
    Servers(#[from] ClientError),
}

fn not_own(own: DeviceId, source: ClientError) -> EnrolmentError {
    match source {
        source @ ClientError::Refused(_) => EnrolmentError::NotOwn { own, source },
        source => source.into(),
    }
}

/// What a person has to do so that a machine can go by its machine id.
fn hint(error: &ClientError) -> &'static str {
    match error.reason() {
        "DEVICE_ID_TAKEN" => {
            ". Its system was copied with its machine id: give it another one (on Linux see docs/agent.md, \"Enrol\"), then enrol it (holdfast-agent enrol --again)"
        }
        "TOKEN_FOREIGN_DEVICE" => ". It takes a token for that id, or for a group",
        _ => "",
    }
}

/// What is to be done about a certificate that has ended at this time.
pub(crate) fn has_ended(at: Timestamp) -> String {
    format!(
        "it expired at {} by this machine's clock: if that is right, enrol again (holdfast-agent enrol)",
        time(at.as_millis())
    )
}

/// A certificate of this device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The device.
    pub device: DeviceId,
    /// Until when it is valid.
    pub not_after: Timestamp,
    /// From when the next one is to be had.
    pub renewable_from: Timestamp,
    /// Its fingerprint.
    pub fingerprint: Fingerprint,
}

/// The file with key and certificate.
pub(crate) fn identity_path(state_dir: &Path) -> PathBuf {
    state_dir.join("identity.pem")
}

/// The same with the ones before. While both are refused, they change places each time.
fn previous_path(state_dir: &Path) -> PathBuf {
    state_dir.join("identity.previous.pem")
}

fn next_key_path(state_dir: &Path) -> PathBuf {
    state_dir.join("identity.next.key")
}

/// The certificate that this device has; `None` if it has none of its own.
///
/// # Errors
/// If there is one that can't be used.
pub fn certificate(
    config: &Config,
    machine: &Machine,
) -> Result<Option<Certificate>, EnrolmentError> {
    let path = identity_path(&config.state_dir);
    if machine.double().is_some() || !path.try_exists()? {
        return Ok(None);
    }
    let device = machine.device;
    let identity = Identity::load(&path, &path).map_err(|error| {
        let what = with_causes(&error);
        EnrolmentError::Servers(ClientError::File { path: path.clone(), what })
    })?;
    let leaf = identity.leaf();
    // One that was copied here with the disk is not this device's.
    let own = leaf.uri.ends_with(&format!("/{}", Actor::Agent(device)));
    let der = identity.chain().first().filter(|_| own);
    Ok(der.map(|der| Certificate {
        device,
        not_after: leaf.not_after,
        renewable_from: leaf.renewable_from(),
        fingerprint: Fingerprint::of(der),
    }))
}

/// The files of the device's certificate, for a client.
pub(crate) fn identity_files(config: &Config) -> IdentityFiles {
    let path = identity_path(&config.state_dir);
    IdentityFiles { cert: path.clone(), key: path }
}

/// The cluster that the certificate is of. `None` if there is none that can be read.
pub fn cluster(config: &Config) -> Option<ClusterId> {
    named(config).map(|(cluster, _)| cluster)
}

/// The device that the certificate is of. `None` if there is none that can be read.
pub(crate) fn certified(config: &Config) -> Option<DeviceId> {
    match named(config)? {
        (_, Actor::Agent(device)) => Some(device),
        (_, Actor::Node(_) | Actor::Operator(_) | Actor::Oidc(_)) => None,
    }
}

fn named(config: &Config) -> Option<(ClusterId, Actor)> {
    let path = identity_path(&config.state_dir);
    let identity = Identity::load(&path, &path).ok()?;
    Actor::with_cluster(&identity.leaf().uri).ok()
}

/// Enrols this device with the token of a file, and says which one it is then: where other machines have the same id, another one. Asking
/// again with the same token is safe.
///
/// # Errors
/// If the token does not let the device in, no server answers, or the certificate can't be kept.
pub async fn enrol(
    config: &Config,
    machine: &Machine,
    token: &EnrolmentToken,
) -> Result<(Machine, NewCertificate), EnrolmentError> {
    if config.enrolment_servers.is_empty() {
        return Err(EnrolmentError::NoServers);
    }
    create_private_dir(&config.state_dir)?;
    let key = next_key(&config.state_dir)?;
    let client = Client::open(config.client_options(&config.enrolment_servers, None))?;
    let (machine, got) = match client.enrol(token, machine.device, None, &key).await {
        Err(error) if error.reason() == DEVICE_ID_SHARED => {
            let (shared_id, machine) = (Some(machine.device), machine.apart()?);
            let got = client.enrol(token, machine.device, shared_id, &key).await;
            (machine, got.map_err(|error| not_own(machine.device, error))?)
        }
        got => (*machine, got?),
    };
    // A token has taken the place of whatever was there.
    match std::fs::remove_file(previous_path(&config.state_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        Ok(()) | Err(_) => {}
    }
    keep(config, &key, &got)?;
    machine.keep(config, &platform::machine()?)?;
    Ok((machine, got))
}

/// Gets the next certificate by the one that the device has.
///
/// # Errors
/// If it is too early, no server answers, or the certificate can't be kept: then the old one stays in use.
pub async fn renew(
    config: &Config,
    client: &Client,
    old: &Certificate,
) -> Result<NewCertificate, EnrolmentError> {
    let key = next_key(&config.state_dir)?;
    let got = client.renew_certificate(old.device, old.fingerprint, &key).await?;
    succeed(config, old, &key, &got)?;
    Ok(got)
}

/// Gets a certificate for the id that this machine has besides the one that others have as well.
///
/// # Errors
/// If it has no other, no server answers, or the certificate can't be kept: then the old one stays in use.
pub(crate) async fn leave_shared_id(
    config: &Config,
    client: &Client,
    machine: &Machine,
    old: &Certificate,
) -> Result<Machine, EnrolmentError> {
    let machine = machine.apart()?;
    let key = next_key(&config.state_dir)?;
    let got = client.leave_shared_id(machine.device, old.fingerprint, &key).await;
    let got = got.map_err(|error| not_own(machine.device, error))?;
    succeed(config, old, &key, &got)?;
    machine.keep(config, &platform::machine()?)?;
    Ok(machine)
}

/// Puts a certificate in the place of the one that it was got by, and keeps that one.
pub(crate) fn succeed(
    config: &Config,
    old: &Certificate,
    key: &DeviceKey,
    got: &NewCertificate,
) -> Result<(), EnrolmentError> {
    if got.not_after_ms < old.not_after.as_millis() {
        let what = "the new certificate ends before the one that it is to follow".to_owned();
        return Err(ClientError::Answer(what).into());
    }
    let before = read_private(&identity_path(&config.state_dir), FILE_BYTES)?;
    replace_private(&previous_path(&config.state_dir), &before)?;
    keep(config, key, got)
}

/// Takes up the certificate before the newest one again, since the servers refuse that, and keeps the newest in its place. Says whether there
/// was one that has not ended.
///
/// # Errors
/// If they can't be read or written.
pub(crate) fn fall_back(config: &Config, now: Timestamp) -> io::Result<bool> {
    let (path, previous) = (identity_path(&config.state_dir), previous_path(&config.state_dir));
    if !Identity::load(&previous, &previous).is_ok_and(|known| now < known.leaf().not_after) {
        return Ok(false);
    }
    let [newest, before] = [read_private(&path, FILE_BYTES)?, read_private(&previous, FILE_BYTES)?];
    replace_private(&path, &before)?;
    replace_private(&previous, &newest)?;
    Ok(true)
}

/// Reads an enrolment token from its file, which is for its owner alone.
///
/// # Errors
/// If it can't be read or is no token.
pub fn read_token(path: &Path) -> Result<EnrolmentToken, EnrolmentError> {
    let text = read_private_text(path, FILE_BYTES)?;
    text.trim().parse().map_err(|source| EnrolmentError::Token { path: path.to_owned(), source })
}

fn next_key(state_dir: &Path) -> Result<DeviceKey, EnrolmentError> {
    let path = next_key_path(state_dir);
    if path.try_exists()? {
        let pem = read_private(&path, FILE_BYTES)?;
        match DeviceKey::from_pem(&pem) {
            Ok(key) => return Ok(key),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the saved key for the next certificate is not valid: making a new one")
            }
        }
    }
    let key = DeviceKey::generate()?;
    replace_private(&path, key.expose_pem().as_bytes())?;
    Ok(key)
}

fn keep(config: &Config, key: &DeviceKey, got: &NewCertificate) -> Result<(), EnrolmentError> {
    let Some(first) = got.chain.first() else {
        return Err(ClientError::Answer("there is no certificate in it".to_owned()).into());
    };
    let mut pem = key.expose_pem();
    // Grown at once, so that no part of the key is left behind.
    let certificate = certificate_pem(first);
    let mut both = zeroize::Zeroizing::new(String::with_capacity(pem.len() + certificate.len()));
    both.push_str(&pem);
    both.push_str(&certificate);
    zeroize::Zeroize::zeroize(&mut *pem);
    replace_private(&identity_path(&config.state_dir), both.as_bytes())?;
    if let Err(error) = std::fs::remove_file(next_key_path(&config.state_dir)) {
        tracing::warn!(%error, "the file of the next certificate's key can't be removed");
    }
    Ok(())
}
