//! The servers, as the daemon keeps them: one client at a time, opened when it is wanted and closed when nothing more is to be
//! said, so that a fleet does not hold its connections open. Which escrow key was the newest outlives it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_client::{Client, ClientError, NewEscrow, Receipt, SealedEscrow};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{RecoveryKey, Rules, Timestamp};
use holdfast_proto::v1;
use parking_lot::Mutex;

use super::config::Config;
use super::courier::Servers;
use super::enrolment::{cluster, fall_back, identity_files, identity_path};
use super::epoch::NewestEpoch;
use super::wanted::Wanted;

/// The servers of the configuration. A clone shares the connection.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

struct Inner {
    config: Config,
    client: Mutex<Option<Client>>,
    newest: NewestEpoch,
    wanted: Wanted,
    /// Why nobody is called now.
    held_back: Mutex<Option<String>>,
    /// Why the certificate that is there may not be used.
    not_own: Mutex<Option<String>>,
    /// Why none did it in this conversation.
    away: Mutex<Option<String>>,
    /// The longest pause that servers asked for in this conversation.
    pause: Mutex<Option<Duration>>,
    /// When one last answered.
    answered_at: Mutex<Option<Timestamp>>,
    /// Whether the servers want the device to have another certificate, whatever is left of the life of this one.
    wants_another: AtomicBool,
}

impl Link {
    /// Not connected yet.
    pub fn new(config: Config) -> Self {
        Self(Arc::new(Inner {
            newest: NewestEpoch::open(&config.state_dir),
            wanted: Wanted::open(&config.state_dir),
            config,
            client: Mutex::default(),
            held_back: Mutex::default(),
            not_own: Mutex::default(),
            away: Mutex::default(),
            pause: Mutex::default(),
            answered_at: Mutex::default(),
            wants_another: AtomicBool::new(false),
        }))
    }

    /// Has every call fail for this reason, until there is none.
    pub fn hold_back(&self, why: Option<&str>) {
        *self.0.held_back.lock() = why.map(str::to_owned);
    }

    /// Has every call fail for this reason, until there is none: the certificate that is there is another machine's.
    pub fn disown(&self, why: Option<&str>) {
        *self.0.not_own.lock() = why.map(str::to_owned);
    }

    /// The client that is open, or a new one with the certificate that the device has now.
    ///
    /// # Errors
    /// If the device has no certificate, or a file can't be used.
    pub fn client(&self) -> Result<Client, ClientError> {
        for why in [&self.0.held_back, &self.0.not_own, &self.0.away] {
            if let Some(why) = &*why.lock() {
                return Err(ClientError::NotYet(why.clone()));
            }
        }
        let mut open = self.0.client.lock();
        if let Some(client) = &*open {
            return Ok(client.clone());
        }
        let path = identity_path(&self.0.config.state_dir);
        if !path.exists() {
            let why = "this device is not enrolled yet (holdfast-agent enrol)".to_owned();
            return Err(ClientError::NotYet(why));
        }
        let identity = Some(identity_files(&self.0.config));
        let mut options = self.0.config.client_options(&self.0.config.servers, identity);
        options.escrow_epoch = cluster(&self.0.config).map(|of| self.0.newest.of(of));
        let client = Client::open(options)?;
        *open = Some(client.clone());
        Ok(client)
    }

    /// Where all servers were tried in vain, the rest of a round does not try them again: each time would take as long.
    fn noted<T>(&self, outcome: Result<T, ClientError>) -> Result<T, ClientError> {
        let asked = outcome.as_ref().err().and_then(ClientError::retry_after);
        let mut pause = self.0.pause.lock();
        *pause = asked.max(*pause);
        if outcome.as_ref().is_err_and(is_withdrawn) {
            self.0.wants_another.store(true, Ordering::Relaxed);
        }
        match &outcome {
            Err(error @ ClientError::Unreachable { .. }) => {
                *self.0.away.lock() = Some(error.to_string());
            }
            Ok(_) | Err(ClientError::Refused(_)) => {
                *self.0.answered_at.lock() = Some(SystemClock.now());
            }
            // The next conversation is with the other one.
            Err(ClientError::IdentityRefused { .. }) => {
                match fall_back(&self.0.config, SystemClock.now()) {
                    Ok(true) => {
                        let what = "the servers refuse the device's newest certificate: using the previous one again";
                        tracing::warn!("{what}");
                        // The client that is open still has the refused one, and refused once more it would come back.
                        *self.0.away.lock() = Some(what.to_owned());
                    }
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(%error, "the previous certificate can't be used")
                    }
                }
            }
            Err(_) => {}
        }
        outcome
    }

    /// What the cluster's policy wants of this device.
    pub fn rules(&self) -> Rules {
        self.0.wanted.rules()
    }

    /// When a server last answered; `None` if none has since the agent started.
    pub fn answered_at(&self) -> Option<Timestamp> {
        *self.0.answered_at.lock()
    }

    /// The longest pause that servers have asked for since the link was last hung up.
    pub fn asked_pause(&self) -> Option<Duration> {
        *self.0.pause.lock()
    }

    /// Whether the servers want the device to have another certificate: its CA is to be withdrawn, or is.
    pub fn wants_another(&self) -> bool {
        self.0.wants_another.load(Ordering::Relaxed)
    }

    /// Notes that it has another one.
    pub fn has_another(&self) {
        self.0.wants_another.store(false, Ordering::Relaxed);
    }

    /// Closes the connection. The next call makes a new one, with the certificate of then.
    pub fn hang_up(&self) {
        (*self.0.away.lock(), *self.0.pause.lock()) = (None, None);
        *self.0.client.lock() = None;
    }
}

/// Whether the device's certificate is good for nothing any more, and only a token gets it another one.
pub(crate) fn is_withdrawn(error: &ClientError) -> bool {
    ["AGENT_CA_WITHDRAWN", "UNKNOWN_CERTIFICATE"].contains(&error.reason())
}

impl Servers for Link {
    async fn seal(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> Result<SealedEscrow, ClientError> {
        let client = self.client()?;
        // Keys are few and agents run for months: each is sealed to what is newest then.
        let newest = self.noted(client.refresh_escrow_key().await)?;
        self.0.newest.keep(newest.which());
        let package = package.filter(|_| self.rules().escrow_key_packages != Some(false));
        SealedEscrow::seal(&newest, escrow, key, package.map(Secret::expose_secret))
    }

    async fn escrow(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        self.noted(self.client()?.send(sealed).await)
    }

    async fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        let answer = self.noted(self.client()?.report_compliance(request.clone()).await)?;
        self.0.wanted.keep(&answer.policy);
        if answer.renew_certificate {
            self.0.wants_another.store(true, Ordering::Relaxed);
        }
        Ok(answer)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use holdfast_client::NewCertificate;
    use holdfast_core::crypto::DeviceKey;
    use holdfast_core::crypto::testing::{DEVICE, Order, TestCa};
    use holdfast_core::domain::Actor;

    use super::*;
    use crate::config::tests::{config, write};
    use crate::enrolment::{certificate, succeed};
    use crate::machine::Machine;

    #[test]
    fn a_new_certificate_that_the_servers_refuse_gives_way_to_the_one_before_it() {
        let (_dir, config) = config();
        let path = identity_path(&config.state_dir);
        let order = || Order::actor(&Actor::Agent(DEVICE));
        write(&path, &TestCa::new("agent").make(&order()).pem());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let machine = Machine::from(DEVICE);
        let known = || certificate(&config, &machine).unwrap().unwrap();
        let old = known();

        // A server that lies makes one up.
        let renew = |order: &Order| {
            let made = TestCa::new("nobody's").make(order);
            let not_after_ms =
                holdfast_core::crypto::not_after(&made.certificate).unwrap().as_millis();
            let got = NewCertificate { chain: made.chain(), not_after_ms, again: false };
            succeed(&config, &old, &DeviceKey::from_pem(made.pem().as_bytes()).unwrap(), &got)
        };
        assert!(renew(&order().expired()).unwrap_err().to_string().contains("ends before"));
        assert_eq!(known(), old);
        renew(&order()).unwrap();
        let new = known();
        assert_ne!(new, old);

        let link = Link::new(config.clone());
        // If both are refused, a person may have shut the device out for a while: neither is lost.
        for next in [&old, &new, &old] {
            let (endpoint, what) = ("keys1:7401".to_owned(), "unknown CA".to_owned());
            let refused = ClientError::IdentityRefused { endpoint, what, outcome_unknown: false };
            link.noted::<()>(Err(refused)).unwrap_err();
            assert_eq!(known(), *next);
            // Nobody is called again in this conversation: refused twice, the certificate would be back.
            assert!(matches!(link.client(), Err(ClientError::NotYet(_))));
            link.hang_up();
        }
    }
}
