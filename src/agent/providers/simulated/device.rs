//! A simulated device for load tests: `holdfast bench fleet` runs thousands of them in one process.
//!
//! Enrolment, planner, key encryption, spool, volume state store and uploader are the agent's real
//! code, and each device has its own directory and certificate. Only the volume is simulated.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_core::clock::SystemClock;
use holdfast_core::crypto::EnrolmentToken;
use holdfast_core::fs::StdFs;
use holdfast_core::fs::private::create_private_dir;

use super::{PATH, SimulatedVolume};
use crate::VolumeError;
use crate::config::Config;
use crate::decisions::reconciler::{
    ReconcileError, Reconciler, ReconcilerOptions, ReconcilerParts, VolumeReport, WaitReason,
};
use crate::decisions::report::build_report;
use crate::platform;
use crate::platform::machine::{DeviceProfile, Machine};
use crate::servers::ServerLink;
use crate::servers::enrolment::{EnrolmentError, enrol};
use crate::state::spool::{Spool, SpoolError};
use crate::volume::VolumeProvider as _;
use crate::volume::store::VolumeStateStore;

/// An error of a simulated device.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    /// The device's state can't be read or written.
    #[error("the device's state can't be read or written: {0}")]
    State(#[from] std::io::Error),
    /// The simulated device's spool can't be opened.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    #[error(transparent)]
    Enrolment(#[from] EnrolmentError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Reconciler(#[from] ReconcileError),
    /// The simulated device's session ended with work still pending. Contains the reason as
    /// `holdfast-agent status` would print it.
    #[error("{0}")]
    Pending(String),
}

/// A simulated device for load tests, which runs the agent's real code on an in-memory volume.
pub struct FleetDevice {
    config: Config,
    profile: DeviceProfile,
    link: ServerLink,
    volume: SimulatedVolume,
    reconciler: Reconciler<SimulatedVolume, ServerLink, SimulatedVolume>,
}

impl FleetDevice {
    /// Creates a device that stores its state in its own directory. `fleet` specifies the servers.
    pub fn new(fleet: &Config, state_dir: PathBuf) -> Result<Self, FleetError> {
        let device = Machine::default().device();
        create_private_dir(&state_dir)?;
        let config = Config { state_dir, ..fleet.clone() };

        let profile = DeviceProfile::of(&config, device, &platform::machine()?);
        let link = ServerLink::new(config.clone());
        let volume = SimulatedVolume::new();

        let parts = ReconcilerParts {
            provider: volume.clone(),
            servers: link.clone(),
            unlocks: volume.clone(),
            spool: Spool::open(StdFs, &config.state_dir.join("spool"), device)?,
            volume_store: VolumeStateStore::open(StdFs, &config.state_dir.join("volumes"))?,
            clock: Arc::new(SystemClock),
        };

        let reconciler =
            Reconciler::new(profile.device.clone(), ReconcilerOptions::default(), parts);
        Ok(Self { config, profile, link, volume, reconciler })
    }

    /// Enrols the device with its own key pair. Repeating the call with the same token is safe.
    pub async fn enrol(&mut self, token: &EnrolmentToken) -> Result<(), FleetError> {
        let (_, enrolled) = enrol(&self.config, &Machine::default(), token).await?;
        self.profile.device.id = enrolled.device;
        self.reconciler.set_device_id(enrolled.device);
        Ok(())
    }

    /// Runs one session with the servers over a dedicated connection: delivers pending entries,
    /// gives the volume a new key if one is due, and sends a compliance report if `report` is set.
    pub async fn call(&mut self, report: bool) -> Result<(), FleetError> {
        let outcome = self.run_round(report).await;
        self.link.disconnect();
        let reports = outcome?;

        if let Some(delivery_error) = self.reconciler.delivery_error() {
            return Err(FleetError::Pending(delivery_error.message.clone()));
        }
        let waiting_volume = reports
            .iter()
            .find(|report| !report.protected || report.waiting != WaitReason::Nothing);
        match waiting_volume {
            Some(report) => Err(FleetError::Pending(report.summary())),
            None => Ok(()),
        }
    }

    async fn run_round(&mut self, report: bool) -> Result<Vec<VolumeReport>, FleetError> {
        let paths = [Path::new(PATH)];
        let reports = self.reconciler.round(&paths).await?;
        if !report || self.reconciler.delivery_error().is_some() {
            return Ok(reports);
        }

        let volumes = self.volume.discover().await?;
        self.reconciler.put_report(build_report(&self.profile, &[], &volumes, &reports))?;
        Ok(self.reconciler.round(&paths).await?)
    }
}
