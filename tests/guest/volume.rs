//! Performs the agent's operations on a volume one at a time, for `tests/guest/agent.sh`. The
//! recovery key is stored in a plain file that takes the place of the escrow servers. Never do that
//! outside tests.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "the test scenario reads stdout")]

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use holdfast_agent::providers::luks2::{Luks2, Luks2Options};
use holdfast_agent::volume::{EncryptionPlan, KeyName, UnlockSecret, VolumeProvider as _};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The record that a server would hold for a key.
#[derive(Serialize, Deserialize)]
struct EscrowedKey {
    id: ProtectorId,
    version: KeyVersion,
    key: String,
}

impl EscrowedKey {
    fn new(version: u32) -> (Self, RecoveryKey) {
        let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
        let id = ProtectorId::new(Uuid::new_v4());
        let version = KeyVersion::new(version);
        (Self { id, version, key: key.expose_secret().to_owned() }, key)
    }

    fn name(&self) -> KeyName {
        KeyName { id: self.id, version: self.version }
    }

    /// Reads the newest key, which is on the last line.
    fn read(file: &Path) -> Result<(Self, RecoveryKey)> {
        let text = std::fs::read_to_string(file)?;
        let escrowed: Self = serde_json::from_str(text.lines().last().context("no key")?)?;
        let key = RecoveryKey::parse(ProtectorKind::Luks2RecoveryKey, &escrowed.key)?;
        Ok((escrowed, key))
    }

    /// Stores the key. Like the agent, callers do this before they use the key.
    fn store(&self, file: &Path) -> Result<()> {
        use std::io::Write as _;
        let mut file = std::fs::File::options().create(true).append(true).open(file)?;
        writeln!(file, "{}", serde_json::to_string(self)?)?;
        Ok(file.sync_all()?)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [verb, volume, keys] = args.as_slice() else {
        bail!("usage: volume begin|encrypt|verify|rotate|show DEVICE FILE-FOR-KEYS");
    };
    let path = Path::new(volume);
    let keys = Path::new(keys);
    let provider = Luks2::new(Luks2Options::default());
    match verb.as_str() {
        "begin" => {
            let (escrowed, key) = EscrowedKey::new(1);
            escrowed.store(keys)?;
            let volume = VolumeId::new(Uuid::new_v4());
            let plan = EncryptionPlan { volume, key: escrowed.name() };
            provider.begin_encryption(path, &plan, &key).await?;
            println!("{volume}");
        }
        "encrypt" => {
            let (_, key) = EscrowedKey::read(keys)?;
            provider.recover(path).await?;
            let progress = |progress: holdfast_agent::volume::Progress| {
                println!("{} of {} bytes", progress.done, progress.total);
            };
            provider
                .resume_encryption(path, &UnlockSecret::of_recovery_key(&key), &progress)
                .await?;
        }
        "verify" => {
            let (escrowed, key) = EscrowedKey::read(keys)?;
            let verification = provider.verify_key(path, &key, escrowed.name()).await?;
            println!("{verification:?}");
        }
        "rotate" => {
            let (old, old_key) = EscrowedKey::read(keys)?;
            let (new, key) = EscrowedKey::new(old.version.get().saturating_add(1));
            new.store(keys)?;
            let unlock = UnlockSecret::of_recovery_key(&old_key);
            provider.add_recovery_key(path, &unlock, &key, new.name()).await?;
            let verification = provider.verify_key(path, &key, new.name()).await?;
            provider.remove_protector(path, old.id, &verification, &key).await?;
        }
        "show" => {
            let volume = provider.inspect(path).await?;
            println!("{:?}, mounted on {:?}", volume.state, volume.mount_points);
        }
        other => bail!("{other}?"),
    }
    Ok(())
}
