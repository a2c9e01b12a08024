//! Collects the keys that are stored on this machine, and determines who can read each one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use holdfast_core::crypto::Secret;
use holdfast_core::domain::{ProtectorId, VolumeKind};
use holdfast_core::fs::private::read_secret;
use parking_lot::Mutex;
use serde::Deserialize;

use super::boot_files::{self, BootFile, BootFileCache, KnownKeys, below};
use super::memory::Memory;
use super::references::{self, Reference, Source, Window};
use super::tokens::has_tpm;
use crate::platform::timeouts::access;
use crate::providers::luks2::Luks2Options;
use crate::providers::luks2::disks::places::{Access, Places};
use crate::volume::{
    Finding, MAX_UNLOCK_SECRET_BYTES, Protector, ProtectorType, Volume, VolumeState,
    without_line_end,
};

/// The directories in which boot loaders find their files. Pop!_OS boots its installer from the
/// last one.
const BOOT_DIRECTORIES: [&str; 4] = ["/boot", "/efi", "/esp", "/recovery"];
/// The directories in which systemd finds keys that no setting names.
const KEY_DIRECTORIES: [&str; 2] = ["/etc/cryptsetup-keys.d", "/run/cryptsetup-keys.d"];
/// The files that mkinitcpio and systemd use as a key although no setting names them.
const DEFAULT_KEY_FILES: [&str; 2] =
    ["/crypto_keyfile.bin", "/etc/credstore/cryptsetup.passphrase"];
/// systemd's host key, with which the agent may have encrypted its credentials.
const HOST_KEY: &str = "/var/lib/systemd/credential.secret";

/// A stored secret that may open a volume.
pub(super) struct Candidate {
    pub(super) key: Secret,
    /// The description of where the key is stored.
    pub(super) place: String,
    /// The version and the part of the file that the key is from; `None` if it is from no file.
    pub(super) origin: Option<String>,
    pub(super) access: Access,
    /// The path of the volume for which a setting names the key, if any.
    pub(super) volume: Option<PathBuf>,
}

/// The result of one search of the machine.
#[derive(Default)]
pub(super) struct Survey {
    /// The keys to test, the exposed ones first.
    pub(super) candidates: Vec<Candidate>,
    /// The findings that need or allow no test, each with the access to its key, by the path of
    /// their volume.
    pub(super) findings: BTreeMap<PathBuf, Vec<(Finding, Access)>>,
}

/// The fields of one of the agent's credentials that determine who can decrypt it.
#[derive(Deserialize)]
struct Credential {
    key: ProtectorId,
    sealed_with: String,
}

struct Surveyor<'a> {
    options: &'a Luks2Options,
    volumes: &'a [Volume],
    places: Places<'a>,
    known: KnownKeys,
    /// The parts of key files that any setting names.
    windows: BTreeSet<Window>,
    survey: Survey,
}

impl Survey {
    /// Searches the machine, with blocking I/O.
    ///
    /// # Errors
    /// Fails if the mounts, crypttab, the kernel command line or a key directory cannot be read.
    pub(super) fn run(
        options: &Luks2Options,
        volumes: &[Volume],
        cache: &mut BootFileCache,
        memory: &Mutex<Memory>,
    ) -> io::Result<Self> {
        let mut surveyor = Surveyor {
            options,
            volumes,
            places: Places::read(&options.kernel, volumes)?,
            known: KnownKeys::default(),
            windows: BTreeSet::from([Window::default()]),
            survey: Self::default(),
        };

        let mut named = references::in_crypttab(&read_text(&options.crypttab)?, volumes);
        let command_line = read_text(&options.kernel.proc.join("cmdline"))?;
        named.extend(in_command_line(&command_line, volumes));

        let mut missing = Vec::new();
        for reference in &named {
            if let Err(error) =
                surveyor.follow(reference, "the kernel command line", Access::Exposed)
            {
                missing.push((reference, error));
            }
        }

        surveyor.add_unnamed_key_files()?;
        let in_images = surveyor.search_boot_partitions(cache, memory, &named)?;

        for (reference, error) in missing {
            // A key file that the initramfs uses need not exist in the running system.
            if !matches!(&reference.source, Source::File(file) if in_images.contains(file)) {
                surveyor.note_unreadable(reference, &error);
            }
        }

        for volume in volumes.iter().filter(|volume| volume.depends_on_unlock_methods()) {
            surveyor.examine_tpm_chain(volume);
            if let Err(error) = surveyor.examine_credentials(volume) {
                let text = format!("the agent's stored secrets cannot be examined: {error}");
                surveyor.note(Some(&volume.path), Finding::unexamined(None, text));
            }
        }

        surveyor.survey.candidates.sort_by_key(|candidate| candidate.access);
        Ok(surveyor.survey)
    }
}

impl Surveyor<'_> {
    fn note(&mut self, volume: Option<&PathBuf>, finding: Finding) {
        self.note_key(volume, finding, Access::Unknown);
    }

    fn note_key(&mut self, volume: Option<&PathBuf>, finding: Finding, access: Access) {
        if let Some(volume) = volume {
            self.survey.findings.entry(volume.clone()).or_default().push((finding, access));
        }
    }

    fn note_unreadable(&mut self, reference: &Reference, error: &io::Error) {
        let key = match &reference.source {
            Source::File(file) => file.display().to_string(),
            Source::FileOnDevice { device, file } => format!("{} on {device}", file.display()),
            Source::Device(name) | Source::Derived(name) | Source::Script(name) => name.clone(),
            Source::Literal(_) | Source::GrubFile => "in a setting".to_owned(),
        };

        let text = format!(
            "the key {key} cannot be examined ({error}): correct crypttab or the kernel command \
             line, and rebuild the initramfs"
        );
        self.note(reference.volume.as_ref(), Finding::unexamined(None, text));
    }

    fn add(
        &mut self,
        key: &[u8],
        place: &str,
        origin: Option<String>,
        access: Access,
        volume: Option<&PathBuf>,
    ) {
        // A thief can type a passphrase that is stored with a line ending.
        let typed = without_line_end(key).filter(|_| access != Access::Protected);
        // The empty passphrase has a test of its own.
        for (form, key) in [key].into_iter().chain(typed).filter(|key| !key.is_empty()).enumerate()
        {
            let origin = origin.as_ref().map(|origin| format!("{origin} {form}"));
            let key = Secret::new(key.to_vec());
            let place = place.to_owned();
            let volume = volume.cloned();
            self.survey.candidates.push(Candidate { key, place, origin, access, volume });
        }
    }

    /// Adds the key that a setting names. `origin` describes the file that contains the setting,
    /// and `access` who can read that file.
    fn follow(&mut self, reference: &Reference, origin: &str, access: Access) -> io::Result<()> {
        let volume = reference.volume.as_ref();
        let window = reference.window;
        self.windows.insert(window);

        match &reference.source {
            Source::File(file) => {
                self.known.paths.insert(Path::new("/").join(file));
                self.add_file(file, window, volume)?;
            }
            // A device that is not attached is not stolen together with the machine.
            Source::Device(name) => {
                let Some(device) = self.places.device(name)? else { return Ok(()) };
                let key = read_key(&device.path, window)?;
                self.add(key.expose_secret(), name, None, device.access, volume);
            }
            Source::FileOnDevice { device: name, file } => {
                let Some(device) = self.places.device(name)? else { return Ok(()) };
                if let Some(directory) = &device.mount_point {
                    return self.add_file(&below(directory, file), window, volume);
                }

                // The agent's sandbox does not allow it to mount the device.
                let key = format!("its key file {} on {name}", file.display());
                self.note_untested(volume, &key, device.access);
            }
            Source::Derived(mapping) => {
                let device = self.places.device(&format!("/dev/mapper/{mapping}"))?;
                let key = format!("the volume {mapping}, from which its key is derived");
                // The key is derived at each boot, so it leaves no trace on a disk.
                let access =
                    device.map_or(Access::Unknown, |device| device.access.max(Access::Exposed));
                self.note_untested(volume, &key, access);
            }
            Source::Script(script) => {
                let problem = format!("the agent cannot examine the keyscript {script}");
                self.note(
                    volume,
                    Finding::acceptable(None, &problem, format!("keyscript:{script}")),
                );
            }
            Source::Literal(key) => self.add(key.expose_secret(), origin, None, access, volume),
            Source::GrubFile => {
                let text = format!(
                    "{origin} gives cryptomount a key file, which the agent cannot locate: remove \
                     that option and the key's slot (cryptsetup luksKillSlot)"
                );
                self.note(volume, Finding::unexamined(None, text));
            }
        }

        Ok(())
    }

    /// Records the finding for a key that is located but cannot be read.
    fn note_untested(&mut self, volume: Option<&PathBuf>, key: &str, access: Access) {
        let finding = match access {
            Access::Protected => return,
            Access::Unknown => {
                Finding::unexamined(None, format!("the agent cannot tell who can read {key}"))
            }
            Access::PlainDisk | Access::Exposed => {
                let remedy = "remove the key's slot and setting, or detach the medium";
                Finding::exposed(
                    None,
                    format!("anyone who has the device can read {key}: {remedy}"),
                )
            }
        };

        self.note_key(volume, finding, access);
    }

    /// Returns the path without symbolic links, as the mount table would list it.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let actual = access(&below(&self.options.root, path), Path::canonicalize)?;
        Ok(Path::new("/").join(actual.strip_prefix(&self.options.root).unwrap_or(&actual)))
    }

    fn add_file(
        &mut self,
        file: &Path,
        window: Window,
        volume: Option<&PathBuf>,
    ) -> io::Result<()> {
        let resolved = self.resolve(file)?;
        let (key, whole, metadata) = access(&below(&self.options.root, &resolved), move |path| {
            // Opening a FIFO would block, and a socket yields whatever its program decides.
            let metadata = path.metadata()?;
            if !metadata.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }

            let is_small = metadata.len() <= MAX_UNLOCK_SECRET_BYTES as u64;
            let whole = if is_small { Some(read_key(path, Window::default())?) } else { None };
            Ok((read_key(path, window)?, whole, metadata))
        })?;

        for content in whole.iter().chain([&key]) {
            self.known.add_content(content.expose_secret());
        }

        let access = self.places.of_file(&resolved);
        let version = boot_files::version(&resolved, &metadata);
        let origin = Some(format!("{version} {window:?}"));
        self.known.versions.extend(origin.clone());
        self.add(key.expose_secret(), &resolved.to_string_lossy(), origin, access, volume);
        Ok(())
    }

    fn add_unnamed_key_files(&mut self) -> io::Result<()> {
        let mut files: Vec<PathBuf> = DEFAULT_KEY_FILES.map(PathBuf::from).into();
        for directory in KEY_DIRECTORIES {
            files.extend(boot_files::list(&self.options.root, Path::new(directory))?);
        }

        for file in files {
            match self.add_file(&file, Window::default(), None) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(io::Error::other(format!("{}: {error}", file.display())));
                }
                Ok(()) | Err(_) => {}
            }
        }

        Ok(())
    }

    /// Adds the keys on those boot partitions that are not protected. Returns their paths within
    /// the images.
    fn search_boot_partitions(
        &mut self,
        cache: &mut BootFileCache,
        memory: &Mutex<Memory>,
        named: &[Reference],
    ) -> io::Result<BTreeSet<PathBuf>> {
        let mut paths = Vec::new();
        let mut gaps = self.unmounted_boot_partitions()?;
        for directory in BOOT_DIRECTORIES {
            let listed = self.resolve(Path::new(directory));
            match listed.and_then(|directory| boot_files::list(&self.options.root, &directory)) {
                Ok(files) => paths.extend(files),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => gaps.push(format!("{directory} cannot be listed: {error}")),
            }
        }

        paths.retain(|path| self.places.of_file(path) != Access::Protected);
        let files = cache.search(&self.options.root, paths, &self.known, memory);
        for (path, file) in &files {
            self.add_boot_file(path, file);
            let fault = file.fault.as_ref();
            gaps.extend(fault.map(|reason| format!("{} cannot be read: {reason}", path.display())));
        }

        // Only the initramfs can unlock the system volume, so a key file of that volume is in one.
        let lacks_image = self.places.of_file(Path::new("/boot")) != Access::Protected
            && !files.iter().any(|(_, file)| file.has_initramfs);
        let no_image = "no initramfs was found on the boot partitions".to_owned();
        for reference in
            named.iter().filter(|reference| matches!(reference.source, Source::File(_)))
        {
            let is_system = self.volumes.iter().any(|volume| {
                volume.kind == VolumeKind::OperatingSystem
                    && reference.volume.as_ref() == Some(&volume.path)
            });
            if let Some(gap) = gaps.first().or((is_system && lacks_image).then_some(&no_image)) {
                let text = format!("an initramfs may contain a copy of its key file, and {gap}");
                self.note(reference.volume.as_ref(), Finding::unexamined(None, text));
            }
        }

        // A slot that no setting of the running system explains may belong to such a key file too.
        for volume in self.volumes.iter().filter(|volume| volume.kind != VolumeKind::RemovableData)
        {
            let is_tokenless = |protector: &&Protector| protector.kind == ProtectorType::Passphrase;
            let has_spare_slot = volume.protectors.iter().filter(is_tokenless).count() > 1;
            if let Some(gap) = gaps.first().filter(|_| has_spare_slot) {
                let text = format!("an initramfs may contain a copy of its key file, and {gap}");
                self.note(Some(&volume.path), Finding::unexamined(None, text));
            }
        }

        Ok(files.iter().flat_map(|(_, file)| &file.keys).map(|(name, _)| name.into()).collect())
    }

    /// Describes each boot partition that fstab lists and that is not mounted.
    fn unmounted_boot_partitions(&self) -> io::Result<Vec<String>> {
        let table = read_text(&below(&self.options.root, Path::new("/etc/fstab")))?;
        let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = lines.filter_map(|line| line.split_whitespace().nth(1)).map(Path::new);

        let boot =
            points.filter(|point| BOOT_DIRECTORIES.iter().any(|boot| point.starts_with(boot)));
        let unmounted = boot.filter(|point| !self.places.is_mount_point(point));
        Ok(unmounted.map(|point| format!("{} is not mounted", point.display())).collect())
    }

    fn add_boot_file(&mut self, path: &Path, file: &BootFile) {
        let shown = path.to_string_lossy();
        let volumes = self.volumes;

        let tables =
            file.crypttabs.iter().flat_map(|table| references::in_crypttab(table, volumes));
        let lines = file.command_lines.iter().flat_map(|line| in_command_line(line, volumes));
        for reference in tables.chain(lines) {
            self.windows.insert(reference.window);
            // A key file is either among the image's files, or is examined where it is stored.
            if !matches!(reference.source, Source::File(_))
                && let Err(error) =
                    self.follow(&reference, &shown, self.places.of_file(path).min(Access::Exposed))
            {
                self.note_unreadable(&reference, &error);
            }
        }

        // An image can have several files of one name.
        for (position, (name, content)) in file.keys.iter().enumerate() {
            let place = if *name == shown { name.clone() } else { format!("{shown} ({name})") };
            for window in self.windows.clone() {
                let origin = file
                    .version
                    .as_ref()
                    .map(|version| format!("{version} {position} {name} {window:?}"));
                self.add(window.apply(content), &place, origin, self.places.of_file(path), None);
            }
        }
    }

    /// Returns true if a thief can run programs in the installed system, for which the TPM
    /// releases its keys.
    fn is_tpm_exposed(&self) -> bool {
        has_tpm(&self.options.kernel.sys) && self.places.of_file(Path::new("/")).is_exposed()
    }

    fn examine_tpm_chain(&mut self, volume: &Volume) {
        if volume.kind == VolumeKind::OperatingSystem || !self.is_tpm_exposed() {
            return;
        }

        for slot in
            volume.protectors.iter().filter(|protector| protector.kind.may_be_tpm_without_pin())
        {
            let text = "the TPM unlocks it for the installed system, whose volume is not \
                 protected: protect the system volume, or enrol the TPM with a PIN";
            self.note(Some(&volume.path), Finding::exposed(slot.slot, text.to_owned()));
        }
    }

    /// Examines the secrets that the agent itself stores for a volume.
    fn examine_credentials(&mut self, volume: &Volume) -> io::Result<()> {
        // An image file that is not in use is a trial, as in the walkthrough, or an archive.
        let is_idle_image =
            volume.state == VolumeState::Locked && self.places.is_image_file(&volume.path);
        let Some(id) = volume.id.filter(|_| !is_idle_image) else { return Ok(()) };

        for purpose in ["admin", "kept", "given"] {
            let file = match self.resolve(&self.options.credentials.join(format!("{id}.{purpose}")))
            {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            if !self.places.of_file(&file).is_exposed() {
                continue;
            }

            let content = access(&below(&self.options.root, &file), |path| std::fs::read(path))?;
            let credential: Credential = serde_json::from_slice(&content)?;
            // A user's input belongs to no slot of the agent.
            let opens = purpose == "given" || volume.key_status(credential.key).is_some();
            let is_decryptable =
                match (credential.sealed_with.as_str(), self.resolve(HOST_KEY.as_ref())) {
                    ("host", Ok(host_key)) => self.places.of_file(&host_key).is_exposed(),
                    ("host", Err(error)) if error.kind() == io::ErrorKind::NotFound => false,
                    ("host", Err(error)) => return Err(error),
                    _ => self.is_tpm_exposed(),
                };

            if opens && is_decryptable {
                let text = format!(
                    "anyone who has the device can decrypt the agent's key in {}: protect the \
                     system volume, or set keys.seal_with = \"never\", delete the file and remove \
                     its slot",
                    file.display()
                );
                let has_credential_key = |protector: &&Protector| {
                    protector.own.is_some_and(|key| key.name.id == credential.key)
                };
                let slot = volume
                    .protectors
                    .iter()
                    .find(has_credential_key)
                    .and_then(|protector| protector.slot);
                let access = slot.map_or(Access::Exposed, |_| self.places.of_file(&file));
                self.note_key(Some(&volume.path), Finding::exposed(slot, text), access);
            }
        }

        Ok(())
    }
}

/// Returns the keys that a kernel command line names. A key without a volume is the system
/// volume's.
fn in_command_line(line: &str, volumes: &[Volume]) -> Vec<Reference> {
    let system = volumes.iter().find(|volume| volume.kind == VolumeKind::OperatingSystem);
    let with_volume = |reference: Reference| {
        let volume = reference.volume.or_else(|| system.map(|volume| volume.path.clone()));
        Reference { volume, ..reference }
    };
    references::in_command_line(line, volumes).into_iter().map(with_volume).collect()
}

/// Reads a file that need not exist.
fn read_text(path: &Path) -> io::Result<String> {
    match std::fs::read(path) {
        Ok(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
    }
}

fn read_key(path: &Path, window: Window) -> io::Result<Secret> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(window.offset))?;
    let size = if window.size == 0 { u64::MAX } else { window.size };
    read_secret(file.take(size), MAX_UNLOCK_SECRET_BYTES as u64).map(Secret::from)
}
