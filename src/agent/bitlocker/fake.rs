//! A fake Windows whose `Win32_EncryptableVolume` behaves as Microsoft documents it, including the
//! return values.
//!
//! On one point the documentation is silent, and the fake follows what real-world programs do:
//! after an encryption starts, the volume has a clear key until `EnableKeyProtectors` is called.

#![allow(clippy::panic, reason = "a panic fails the test")]

mod class;

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use parking_lot::Mutex;

use super::api::{Conversion, Instance};
use super::code::{BitLockerError, Code};

pub(crate) const TPM: u32 = 1;
pub(crate) const EXTERNAL_KEY: u32 = 2;
pub(crate) const NUMERICAL_PASSWORD: u32 = 3;
pub(crate) const CERTIFICATE: u32 = 7;

#[derive(Debug, Clone)]
pub(crate) struct FakeProtector {
    pub(crate) id: String,
    pub(crate) kind: u32,
    pub(crate) name: String,
    pub(crate) password: String,
}

impl FakeProtector {
    pub(crate) fn new(kind: u32, name: &str, password: &str) -> Self {
        let id = format!("{{{}}}", uuid::Uuid::new_v4()).to_uppercase();
        Self { id, kind, name: name.to_owned(), password: password.to_owned() }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct FakeVolume {
    pub(crate) instance: Instance,
    pub(crate) locked: bool,
    pub(crate) conversion: Conversion,
    /// True if the volume's key is stored on the disk in the clear.
    pub(crate) clear_key: bool,
    pub(crate) protectors: Vec<FakeProtector>,
    pub(crate) auto_unlock: Option<String>,
    pub(crate) suspend_count: u32,
    pub(crate) method: u32,
}

impl FakeVolume {
    fn has_metadata(&self) -> bool {
        self.conversion.status != 0 || !self.protectors.is_empty()
    }

    fn unlocked(&mut self) -> Result<&mut Self, BitLockerError> {
        if self.locked { Err(Code::FVE_E_LOCKED_VOLUME.into()) } else { Ok(self) }
    }

    fn active(&mut self) -> Result<&mut Self, BitLockerError> {
        if self.has_metadata() { Ok(self) } else { Err(Code::FVE_E_NOT_ACTIVATED.into()) }
    }

    fn protector(&self, id: &str) -> Result<&FakeProtector, BitLockerError> {
        let found = self.protectors.iter().find(|protector| protector.id == id);
        found.ok_or(BitLockerError::Code(Code::E_INVALIDARG))
    }

    fn add(&mut self, protector: FakeProtector) -> String {
        let id = protector.id.clone();
        self.protectors.push(protector);
        id
    }

    fn is_protected(&self) -> bool {
        self.conversion.status == 1 && !self.clear_key
    }

    /// Returns the recovery passwords that unlock the volume.
    pub(crate) fn passwords(&self) -> Vec<&str> {
        let passwords = self.protectors.iter().filter(|found| found.kind == NUMERICAL_PASSWORD);
        passwords.map(|found| found.password.as_str()).collect()
    }
}

#[derive(Debug)]
pub(crate) struct FakeMachine {
    pub(crate) volumes: Vec<FakeVolume>,
    pub(crate) uptime: Duration,
    pub(crate) has_tpm: bool,
    /// If false, every recovery password is rejected as invalid.
    pub(crate) accepts_passwords: bool,
    /// Percentage by which an encryption advances with each status query.
    pub(crate) percent_per_poll: u32,
    /// The next call of the named method fails with this error.
    pub(crate) fails: Option<(&'static str, BitLockerError)>,
    /// If set, the next fake WMI call hangs until this channel's sender is dropped.
    pub(crate) hangs: Option<Receiver<()>>,
    /// Simulates an agent crash after this many more mutating calls.
    pub(crate) crash_after: Option<u32>,
    /// The names of the mutating WMI methods that succeeded, in call order.
    pub(crate) changes: Vec<&'static str>,
    /// Overrides the next protector id, as on a self-encrypting drive.
    pub(crate) next_id: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct FakeWindows(pub Arc<Mutex<FakeMachine>>);

fn volume(number: u8, letter: Option<&str>, volume_type: u32) -> FakeVolume {
    FakeVolume {
        instance: Instance {
            device_id: format!(r"\\?\Volume{{d2a1cdb0-0000-0000-0000-0000000000{number:02x}}}\"),
            drive_letter: letter.map(str::to_owned),
            volume_type,
            capacity: Some(100_000),
        },
        locked: false,
        conversion: Conversion { status: 0, percentage: 0 },
        clear_key: true,
        protectors: Vec::new(),
        auto_unlock: None,
        suspend_count: 0,
        method: 0,
    }
}

impl FakeWindows {
    /// Creates a machine with four unencrypted volumes: `C:` (Windows), `D:` (data), `E:`
    /// (removable) and a recovery volume.
    pub(crate) fn new() -> Self {
        let volumes = vec![
            volume(1, Some("C:"), 0),
            volume(2, Some("D:"), 1),
            volume(3, Some("E:"), 2),
            volume(4, None, 1),
        ];
        Self(Arc::new(Mutex::new(FakeMachine {
            volumes,
            uptime: Duration::from_secs(120),
            has_tpm: true,
            accepts_passwords: true,
            percent_per_poll: 40,
            fails: None,
            hangs: None,
            crash_after: None,
            changes: Vec::new(),
            next_id: None,
        })))
    }

    /// Runs a closure on the fake volume with this drive letter, to inspect or change it without
    /// the agent's knowledge.
    pub(crate) fn with<T>(&self, letter: &str, act: impl FnOnce(&mut FakeVolume) -> T) -> T {
        let mut machine = self.0.lock();
        let is_match =
            |volume: &&mut FakeVolume| volume.instance.drive_letter.as_deref() == Some(letter);
        match machine.volumes.iter_mut().find(is_match) {
            Some(volume) => act(volume),
            None => panic!("there is no {letter}"),
        }
    }

    fn enter(&self, method: &'static str) -> Result<(), BitLockerError> {
        let hangs = self.0.lock().hangs.take();
        if let Some(hangs) = hangs {
            assert!(hangs.recv().is_err(), "it ends when the sender is dropped");
        }
        let mut machine = self.0.lock();
        match machine.fails.take() {
            Some((failing, fault)) if failing == method => Err(fault),
            other => {
                machine.fails = other;
                Ok(())
            }
        }
    }

    fn access<T>(
        &self,
        method: &'static str,
        volume: &str,
        act: impl FnOnce(&mut FakeVolume) -> Result<T, BitLockerError>,
    ) -> Result<T, BitLockerError> {
        self.enter(method)?;
        let mut machine = self.0.lock();
        let is_match = |found: &&mut FakeVolume| found.instance.device_id == volume;
        let gone = || BitLockerError::Wmi("0x80041002, not found".to_owned());
        act(machine.volumes.iter_mut().find(is_match).ok_or_else(gone)?)
    }

    fn change<T>(
        &self,
        method: &'static str,
        volume: &str,
        act: impl FnOnce(&mut FakeVolume) -> Result<T, BitLockerError>,
    ) -> Result<T, BitLockerError> {
        {
            let mut machine = self.0.lock();
            match machine.crash_after.as_mut() {
                Some(0) => return Err(BitLockerError::Wmi("the agent is dead".to_owned())),
                Some(left) => *left -= 1,
                None => {}
            }
        }
        let done = self.access(method, volume, act)?;
        self.0.lock().changes.push(method);
        Ok(done)
    }
}
