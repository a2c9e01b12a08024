//! A Windows whose `Win32_EncryptableVolume` behaves as Microsoft documents it, return values included.
//!
//! In one thing it follows what programs in the field do and not the documentation, which is silent: a volume that begins to be encrypted has
//! its key in the clear until `EnableKeyProtectors`.

#![allow(clippy::panic, reason = "a test that can't go on has failed")]

mod class;

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use parking_lot::Mutex;

use super::api::{Conversion, Instance};
use super::code::{Code, Fault};

pub(crate) const TPM: u32 = 1;
pub(crate) const EXTERNAL_KEY: u32 = 2;
pub(crate) const NUMERICAL_PASSWORD: u32 = 3;
pub(crate) const CERTIFICATE: u32 = 7;

#[derive(Debug, Clone)]
pub(crate) struct FakeProtector {
    pub id: String,
    pub(crate) kind: u32,
    pub name: String,
    pub(crate) password: String,
}

impl FakeProtector {
    pub fn new(kind: u32, name: &str, password: &str) -> Self {
        let id = format!("{{{}}}", uuid::Uuid::new_v4()).to_uppercase();
        Self { id, kind, name: name.to_owned(), password: password.to_owned() }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct FakeVolume {
    pub(crate) instance: Instance,
    pub(crate) locked: bool,
    pub(crate) conversion: Conversion,
    /// Whether the key lies on the disk in the clear.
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

    fn unlocked(&mut self) -> Result<&mut Self, Fault> {
        if self.locked { Err(Code::FVE_E_LOCKED_VOLUME.into()) } else { Ok(self) }
    }

    fn active(&mut self) -> Result<&mut Self, Fault> {
        if self.has_metadata() { Ok(self) } else { Err(Code::FVE_E_NOT_ACTIVATED.into()) }
    }

    fn protector(&self, id: &str) -> Result<&FakeProtector, Fault> {
        let found = self.protectors.iter().find(|protector| protector.id == id);
        found.ok_or(Fault::Code(Code::E_INVALIDARG))
    }

    fn add(&mut self, protector: FakeProtector) -> String {
        let id = protector.id.clone();
        self.protectors.push(protector);
        id
    }

    fn is_protected(&self) -> bool {
        self.conversion.status == 1 && !self.clear_key
    }

    /// The passwords that open it.
    pub(crate) fn passwords(&self) -> Vec<&str> {
        let passwords = self.protectors.iter().filter(|found| found.kind == NUMERICAL_PASSWORD);
        passwords.map(|found| found.password.as_str()).collect()
    }
}

#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) volumes: Vec<FakeVolume>,
    pub(crate) since_start: Duration,
    pub(crate) has_tpm: bool,
    /// Whether it takes any password for one.
    pub(crate) takes_passwords: bool,
    /// Percent that are encrypted from one question to the next.
    pub pace: u32,
    /// The next call of this method fails so.
    pub(crate) fails: Option<(&'static str, Fault)>,
    /// The next call hangs until the other end is dropped.
    pub(crate) hangs: Option<Receiver<()>>,
    /// After as many more calls that change something, the agent is dead.
    pub(crate) dies_after: Option<u32>,
    /// What was changed, in order.
    pub(crate) changes: Vec<&'static str>,
    /// What comes into the place of the next id, as on a drive that encrypts by itself.
    pub(crate) next_id: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct FakeWindows(pub Arc<Mutex<Machine>>);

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
    /// `C:` with Windows, `D:` with data, `E:` removable, and one to recover from; all plain.
    pub fn new() -> Self {
        let volumes = vec![
            volume(1, Some("C:"), 0),
            volume(2, Some("D:"), 1),
            volume(3, Some("E:"), 2),
            volume(4, None, 1),
        ];
        Self(Arc::new(Mutex::new(Machine {
            volumes,
            since_start: Duration::from_secs(120),
            has_tpm: true,
            takes_passwords: true,
            pace: 40,
            fails: None,
            hangs: None,
            dies_after: None,
            changes: Vec::new(),
            next_id: None,
        })))
    }

    /// Does something to a volume that the agent knows nothing of.
    pub(crate) fn with<T>(&self, letter: &str, act: impl FnOnce(&mut FakeVolume) -> T) -> T {
        let mut machine = self.0.lock();
        let is_it =
            |volume: &&mut FakeVolume| volume.instance.drive_letter.as_deref() == Some(letter);
        match machine.volumes.iter_mut().find(is_it) {
            Some(volume) => act(volume),
            None => panic!("there is no {letter}"),
        }
    }

    fn enter(&self, method: &'static str) -> Result<(), Fault> {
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

    fn look<T>(
        &self,
        method: &'static str,
        volume: &str,
        act: impl FnOnce(&mut FakeVolume) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        self.enter(method)?;
        let mut machine = self.0.lock();
        let is_it = |found: &&mut FakeVolume| found.instance.device_id == volume;
        let gone = || Fault::Wmi("0x80041002, not found".to_owned());
        act(machine.volumes.iter_mut().find(is_it).ok_or_else(gone)?)
    }

    fn change<T>(
        &self,
        method: &'static str,
        volume: &str,
        act: impl FnOnce(&mut FakeVolume) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        {
            let mut machine = self.0.lock();
            match machine.dies_after.as_mut() {
                Some(0) => return Err(Fault::Wmi("the agent is dead".to_owned())),
                Some(left) => *left -= 1,
                None => {}
            }
        }
        let done = self.look(method, volume, act)?;
        self.0.lock().changes.push(method);
        Ok(done)
    }
}
