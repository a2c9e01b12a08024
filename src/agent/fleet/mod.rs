//! A device of a fleet, without a machine of its own: `holdfast bench fleet` has thousands in one process.
//!
//! Enrolment, gate, sealing, spool, ledger and courier are the agent's own, each device with a directory and a certificate of its own.
//! Only the volume is not there: see [`volume`].

mod volume;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_core::clock::SystemClock;
use holdfast_core::crypto::EnrolmentToken;
use holdfast_core::domain::DeviceId;
use holdfast_core::fs::StdFs;
use holdfast_core::fs::private::create_private_dir;

use self::volume::{PATH, PaperVolume};
use super::VolumeError;
use super::config::Config;
use super::enrolment::{EnrolmentError, enrol};
use super::keeper::{Keeper, KeeperError, Parts, Rules, VolumeReport, Waiting};
use super::ledger::Ledger;
use super::machine::{Machine, Traits};
use super::platform;
use super::report::compliance;
use super::servers::Link;
use super::spool::{Spool, SpoolError};
use super::volume::VolumeProvider as _;

/// Why a device can't do what it is to do.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    /// What it keeps can't be read or written.
    #[error("the device's state can't be read or written: {0}")]
    State(#[from] std::io::Error),
    /// Its spool can't be opened.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// It gets no certificate.
    #[error(transparent)]
    Enrolment(#[from] EnrolmentError),
    /// Its volume.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// Its keeper.
    #[error(transparent)]
    Keeper(#[from] KeeperError),
    /// Something is in the way, as `holdfast-agent status` would say it.
    #[error("{0}")]
    Waits(String),
}

/// One device.
pub struct FleetDevice {
    config: Config,
    machine: Machine,
    traits: Traits,
    link: Link,
    volume: PaperVolume,
    keeper: Keeper<PaperVolume, Link, PaperVolume>,
}

impl FleetDevice {
    /// A new device, which keeps what it knows in a directory of its own. `fleet` says who the servers are.
    ///
    /// # Errors
    /// If the directory can't be made or used.
    pub fn new(fleet: &Config, state_dir: PathBuf, device: DeviceId) -> Result<Self, FleetError> {
        create_private_dir(&state_dir)?;
        let config = Config { state_dir, device_id: Some(device), ..fleet.clone() };
        let traits = Traits::of(&config, device, &platform::machine()?);
        let (link, volume) = (Link::new(config.clone()), PaperVolume::new());
        let parts = Parts {
            provider: volume.clone(),
            servers: link.clone(),
            unlocks: volume.clone(),
            spool: Spool::open(StdFs, &config.state_dir.join("spool"), device)?,
            ledger: Ledger::open(StdFs, &config.state_dir.join("volumes"))?,
            clock: Arc::new(SystemClock),
        };
        let keeper = Keeper::new(traits.device.clone(), Rules::default(), parts);
        let machine = Machine::from(device);
        Ok(Self { config, machine, traits, link, volume, keeper })
    }

    /// Gets its certificate, with a key pair of its own. Asking again with the same token is safe.
    ///
    /// # Errors
    /// If the token does not let it in, or no server answers.
    pub async fn enrol(&self, token: &EnrolmentToken) -> Result<(), FleetError> {
        enrol(&self.config, &self.machine, token).await?;
        Ok(())
    }

    /// One conversation with the servers, over a connection of its own: what waits is delivered, the volume gets the key that is due,
    /// and with `report` the device says how it stands.
    ///
    /// # Errors
    /// If anything is left undone.
    pub async fn call(&mut self, report: bool) -> Result<(), FleetError> {
        let done = self.round(report).await;
        self.link.hang_up();
        let reports = done?;
        if let Some(obstacle) = self.keeper.obstacle() {
            return Err(FleetError::Waits(obstacle.what.clone()));
        }
        let waits =
            |report: &&VolumeReport| !report.protected || report.waiting != Waiting::Nothing;
        match reports.iter().find(waits) {
            Some(report) => Err(FleetError::Waits(report.sentence())),
            None => Ok(()),
        }
    }

    async fn round(&mut self, report: bool) -> Result<Vec<VolumeReport>, FleetError> {
        let paths = [Path::new(PATH)];
        let reports = self.keeper.round(&paths).await?;
        if !report || self.keeper.obstacle().is_some() {
            return Ok(reports);
        }
        self.keeper.put_report(compliance(
            &self.traits,
            &self.volume.discover().await?,
            &reports,
        ))?;
        Ok(self.keeper.round(&paths).await?)
    }
}
