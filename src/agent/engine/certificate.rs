//! The agent and its certificate: whether it has one, and how it gets the next.

use holdfast_client::console::{CliError, Exit, exit_of};
use holdfast_client::{ClientError, DEVICE_ID_SHARED, ErrorKind};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DAY_MS, Timestamp};

use super::Agent;
use super::obstacle::unavailable;
use crate::courier::Obstacle;
use crate::enrolment::{self, Certificate, EnrolmentError, has_ended};
use crate::machine::Machine;
use crate::platform;
use crate::servers::is_withdrawn;
use crate::status::{CertificateStatus, Standing, VolumeStatus};

/// The servers' reason not to renew a certificate that has more than a third of its life before it.
const TOO_EARLY: &str = "RENEWAL_TOO_EARLY";

impl Agent {
    /// The device's certificate: enrols by the token of the configuration, and renews when that is due. Also what is in the way if
    /// no server has answered.
    pub(super) async fn certify(&mut self) -> (Option<Certificate>, Option<Obstacle>) {
        let certified = self.certify_as(&self.machine_now()).await;
        // The servers, or a command meanwhile, may have made it another device.
        let machine = self.machine_now();
        if machine.device != self.machine.device {
            self.traits.device.id = machine.device;
            self.keeper.be(machine.device);
        }
        self.machine = machine;
        certified
    }

    /// This machine as it is known now: a command may have enrolled it since the agent has started.
    fn machine_now(&self) -> Machine {
        let now = platform::machine().map_err(Into::into);
        now.and_then(|facts| Machine::identify(&self.config, &facts)).unwrap_or(self.machine)
    }

    async fn certify_as(&self, machine: &Machine) -> (Option<Certificate>, Option<Obstacle>) {
        // The file with the certificate was copied as well: nobody is called with it.
        self.link.disown(machine.double().as_deref());
        let certified = self.try_certify(machine).await;
        if let Err(EnrolmentError::Servers(ClientError::NotYet(_))) = &certified {
            // Nobody was called: what was wrong before is wrong still, as far as anybody knows.
            return (self.known_certificate(machine), None);
        }
        let unanswered = match &certified {
            Err(
                EnrolmentError::Servers(error) | EnrolmentError::Ended { unanswered: error, .. },
            ) if error.kind() == ErrorKind::Unavailable => {
                let retry_after = error.retry_after();
                Some(Obstacle { retry_after, ..unavailable(error.to_string()) })
            }
            Ok(_) | Err(_) => None,
        };
        let (certificate, fault) = match certified {
            Ok(Some(certificate)) => (Some(certificate), None),
            Ok(None) => (None, Some(self.why_nameless(machine))),
            Err(error @ EnrolmentError::Ended { .. }) => (None, Some(error.to_string())),
            // The one that can't be renewed yet is good still.
            Err(error) => (self.known_certificate(machine), Some(error.to_string())),
        };
        self.fault("certificate", fault);
        (certificate, unanswered)
    }

    /// Tells at once which device this is and what certificate it has: a round may take minutes.
    pub(super) fn note_certificate(&self, certificate: Option<&Certificate>) {
        let mut status = self.status.lock();
        status.device_id = Some(self.machine.device);
        self.traits.device.host_name.as_str().clone_into(&mut status.host_name);
        status.certificate = certificate.map(CertificateStatus::from);
    }

    /// The same at the start, by what is on the disk: a command may have enrolled the device while no agent ran.
    pub(super) fn note_enrolment(&self) {
        let known = self.known_certificate(&self.machine);
        let mut status = self.status.lock();
        if known.as_ref().map(CertificateStatus::from) != status.certificate {
            // What was wrong was so of the one before.
            status.fault("certificate", None, SystemClock.now());
        }
        drop(status);
        self.note_certificate(known.as_ref());
    }

    fn why_nameless(&self, machine: &Machine) -> String {
        if let Some(why) = machine.double() {
            return why;
        }
        match (machine.copied_from, self.known_certificate(machine)) {
            (Some(from), _) => format!(
                "this disk was copied from the device {from}: this machine is another device, and has to enrol as one (holdfast-agent enrol)"
            ),
            (None, Some(old)) => has_ended(old.not_after),
            (None, None) => "this device is not enrolled: holdfast-agent enrol".to_owned(),
        }
    }

    fn known_certificate(&self, machine: &Machine) -> Option<Certificate> {
        enrolment::certificate(&self.config, machine).ok().flatten()
    }

    async fn try_certify(&self, machine: &Machine) -> Result<Option<Certificate>, EnrolmentError> {
        let now = SystemClock.now();
        match enrolment::certificate(&self.config, machine)? {
            Some(known) if now < known.renewable_from && !self.link.wants_another() => {
                Ok(Some(known))
            }
            Some(known) => self.next_certificate(machine, known, now).await,
            // Which of the two goes on as the device is for a person to say.
            None if machine.double().is_some() => Ok(None),
            None => self.enrol_by_file(machine).await,
        }
    }

    /// The certificate that follows one which is due to be renewed, or has ended, by this machine's clock. That clock may be wrong, and
    /// then each enrolment would use up a token for nothing: whether a certificate has ended is for the servers to say.
    async fn next_certificate(
        &self,
        machine: &Machine,
        known: Certificate,
        now: Timestamp,
    ) -> Result<Option<Certificate>, EnrolmentError> {
        let ended = now >= known.not_after;
        let error = match self.renew(machine, &known).await {
            Err(EnrolmentError::Servers(error)) => error,
            renewed => return renewed,
        };
        match error {
            // Where some servers don't take it and another one is down, it is the latter that the error speaks of.
            ClientError::IdentityRefused { .. } if ended => self.enrol_by_file(machine).await,
            unanswered @ ClientError::Unreachable { .. } if ended => {
                let enrolled = self.enrol_by_file(machine).await?;
                let at = known.not_after;
                enrolled.map(Some).ok_or(EnrolmentError::Ended { at, unanswered })
            }
            // No certificate follows this one. Without a token a person has to give one.
            error if is_withdrawn(&error) => {
                let enrolled = self.enrol_by_file(machine).await?;
                enrolled.map(Some).ok_or_else(|| error.into())
            }
            error if error.reason() == DEVICE_ID_SHARED => {
                self.leave_shared_id(machine, known).await
            }
            error if error.reason() == TOO_EARLY => {
                self.link.has_another();
                let ahead = now.as_millis().saturating_sub(known.renewable_from.as_millis());
                // Clocks may differ by a day before that is worth a word.
                if ahead < DAY_MS { Ok(Some(known)) } else { Err(EnrolmentError::ClockAhead(now)) }
            }
            error => Err(error.into()),
        }
    }

    /// Goes on as a device of this machine's own, since others have its id. Not while a volume is being encrypted: the one key on it can't be
    /// escrowed for another device, and no other one can take its place yet.
    async fn leave_shared_id(
        &self,
        machine: &Machine,
        shared: Certificate,
    ) -> Result<Option<Certificate>, EnrolmentError> {
        let encrypting = |volume: &VolumeStatus| volume.standing == Standing::Encrypting;
        if self.status.lock().volumes.iter().any(encrypting) {
            return Ok(Some(shared));
        }
        let client = self.link.client()?;
        let own = enrolment::leave_shared_id(&self.config, &client, machine, &shared).await?;
        self.link.hang_up();
        self.link.has_another();
        tracing::warn!(shared = %shared.device, device = %own.device, "other machines have the same firmware UUID: this one now has a new device id, made from its machine id, and its volumes get new keys");
        enrolment::certificate(&self.config, &own)
    }

    async fn renew(
        &self,
        machine: &Machine,
        old: &Certificate,
    ) -> Result<Option<Certificate>, EnrolmentError> {
        let client = self.link.client()?;
        let got = enrolment::renew(&self.config, &client, old).await?;
        self.link.hang_up();
        self.link.has_another();
        tracing::info!(until = got.not_after_ms, "the device's certificate is renewed");
        enrolment::certificate(&self.config, machine)
    }

    /// Enrols by the token that the configuration names, if there is one.
    async fn enrol_by_file(
        &self,
        machine: &Machine,
    ) -> Result<Option<Certificate>, EnrolmentError> {
        let token = self.config.token_file.as_ref().filter(|path| path.exists());
        let Some(path) = token else { return Ok(None) };
        let token = enrolment::read_token(path)?;
        // One connection at a time, and none with the certificate of before.
        self.link.hang_up();
        let (machine, got) = enrolment::enrol(&self.config, machine, &token).await?;
        self.link.has_another();
        tracing::info!(device = %machine.device, again = got.again, "the device is enrolled");
        enrolment::certificate(&self.config, &machine)
    }
}

impl From<&Certificate> for CertificateStatus {
    fn from(certificate: &Certificate) -> Self {
        Self { not_after_ms: certificate.not_after.as_millis() }
    }
}

impl From<EnrolmentError> for CliError {
    fn from(error: EnrolmentError) -> Self {
        let exit = match &error {
            EnrolmentError::NoServers | EnrolmentError::Token { .. } => Exit::Usage,
            EnrolmentError::Io(_) | EnrolmentError::Key(_) | EnrolmentError::ClockAhead(_) => {
                Exit::Failed
            }
            EnrolmentError::Shared(_) => Exit::Conflict,
            EnrolmentError::NotOwn { source: error, .. }
            | EnrolmentError::Servers(error)
            | EnrolmentError::Ended { unanswered: error, .. } => exit_of(error.kind()),
        };
        Self::new(exit, error.to_string())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use holdfast_client::console::Show as _;
    use holdfast_core::crypto::testing::{DEVICE, Order, TestCa};
    use holdfast_core::domain::Actor;

    use super::*;
    use crate::config::Config;
    use crate::config::tests::{config, write};
    use crate::enrolment::identity_path;
    use crate::status::{Status, StatusView};

    /// An agent whose device has had a certificate for so many days.
    fn agent_since(config: &mut Config, days: u64) -> Agent {
        agent_with(config, |order| order.valid_from(days_ago(days)))
    }

    fn days_ago(days: u64) -> Timestamp {
        Timestamp::from_millis(SystemClock.now().as_millis() - days * DAY_MS)
    }

    /// An agent whose device has such a certificate.
    fn agent_with(config: &mut Config, such: impl FnOnce(Order) -> Order) -> Agent {
        config.device_id = Some(DEVICE);
        let path = identity_path(&config.state_dir);
        let order = such(Order::actor(&Actor::Agent(DEVICE)));
        write(&path, &TestCa::new("agent").make(&order).pem());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        Agent::open(config, super::super::SharedStatus::default()).unwrap()
    }

    #[test]
    fn an_enrolled_device_is_told_as_one_before_the_first_round() {
        let (_dir, mut config) = config();
        // What an agent has left that ended before the device was enrolled.
        let mut before = Status::default();
        before.device_id = Some(DEVICE);
        before.fault("certificate", Some("not enrolled".to_owned()), SystemClock.now());
        before.write(&config.state_dir).unwrap();
        let agent = agent_since(&mut config, 1);
        let shown = |agent: &Agent| {
            let view = StatusView { running: true, status: agent.status.lock().clone() };
            view.sheet().as_str().to_owned()
        };
        let text = shown(&agent);
        assert!(text.contains("yes, until") && !text.contains("not enrolled"), "{text}");
        *agent.status.lock() = Status::default();
        let text = shown(&agent);
        assert!(text.contains("not known yet") && !text.contains("enrol "), "{text}");
    }

    #[tokio::test]
    async fn a_refused_renewal_stays_known_while_nobody_is_called() {
        let (_dir, mut config) = config();
        let agent = agent_since(&mut config, 999);
        agent.fault("certificate", Some("refused".to_owned()));
        agent.link.hold_back(Some("reports are spread over time"));
        let (certificate, _) = agent.certify_as(&Machine::from(DEVICE)).await;
        assert!(certificate.unwrap().renewable_from < SystemClock.now());
        assert_eq!(agent.status.lock().faults.first().unwrap().what, "refused");
    }

    #[tokio::test]
    async fn a_copy_with_a_configured_id_calls_nobody_with_the_certificate_of_the_original() {
        let (_dir, mut config) = config();
        let agent = agent_since(&mut config, 1);
        let original = Machine::from(DEVICE);
        let (certificate, _) = agent.certify_as(&original).await;
        assert_eq!(certificate.map(|certificate| certificate.device), Some(DEVICE));
        assert!(agent.link.client().is_ok() && agent.status.lock().faults.is_empty());
        agent.link.hang_up();

        let copy = Machine { copied_from: Some(DEVICE), ..original };
        let (certificate, _) = agent.certify_as(&copy).await;
        assert_eq!(certificate, None);
        let refused = agent.link.client().unwrap_err().to_string();
        let fault = agent.status.lock().faults.first().cloned().unwrap();
        assert_eq!((fault.of.as_str(), &fault.what), ("certificate", &refused));
        assert!(refused.contains("enrol --again"), "{refused}");
        assert!(!agent.status.lock().is_well(), "`status --check` says so");
    }

    /// Nobody listens there.
    const NOBODY: &str = "127.0.0.1:1";

    #[tokio::test(start_paused = true)]
    async fn that_a_certificate_has_ended_is_said_together_with_that_nobody_answers() {
        let (_dir, mut config) = config();
        config.servers = vec![NOBODY.to_owned()];
        let agent = agent_with(&mut config, |order| order.valid_from(days_ago(99)).expired());
        let device = Machine::from(DEVICE);
        let (certificate, unanswered) = agent.certify_as(&device).await;
        assert_eq!(certificate, None);
        assert!(unanswered.unwrap().what.contains(NOBODY));
        let said = agent.status.lock().faults.first().unwrap().what.clone();
        assert!(said.contains("enrol again") && said.contains(NOBODY), "{said}");
    }

    #[tokio::test(start_paused = true)]
    async fn servers_that_do_not_renew_a_certificate_are_left_alone_though_nothing_is_to_be_delivered()
     {
        let (_dir, mut config) = config();
        config.servers = vec![NOBODY.to_owned()];
        let mut agent = agent_since(&mut config, 999);
        let rest = agent.round(false).await.unwrap();
        assert!(rest.obstacle.unwrap().what.contains(NOBODY));
    }
}
