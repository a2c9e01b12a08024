//! `holdfast root-key wrap` and `unwrap`: the root key, encrypted to a key in a PKCS #11 token.
//!
//! The server runs `unwrap` as its `auto_unseal_command`, so the vendor's library is never loaded
//! into the server's process. RSA-OAEP without a label is used because it is the only mechanism
//! that all tested tokens support (docs/decisions/root-key.md).

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::rsa::{
    OAEP_SHA1_MGF1SHA1, OAEP_SHA256_MGF1SHA256, OaepAlgorithm, OaepPublicEncryptingKey,
    PublicKeyComponents,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsOaepParams, PkcsOaepSource};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use holdfast_cli::pki::{PkiError, write_private};
use holdfast_client::console::{CliError, CommandResult, Exit, Printer, Show, TextOutput};
use holdfast_core::crypto::RootKey;
use holdfast_core::fs::text;
use holdfast_core::fs::{FileSystem as _, StdFs};
use serde::Serialize;
use zeroize::Zeroizing;

use super::offline_copy;
use super::pin_record::{LoginFailure, PinRecord};

/// Prefix of a wrapped root key. The name of the hash, a colon and the base64 ciphertext follow.
const PREFIX: &str = "holdfast-wrapped-root-key-v1:rsa-oaep-";
/// Maximum size of the wrapped root key and of the PIN file, in bytes.
const MAX_FILE_BYTES: u64 = 4096;

/// The key pair in a token, and the file that is encrypted to it.
#[derive(Debug, clap::Args)]
pub(crate) struct TokenArgs {
    /// PKCS #11 library of the token
    #[arg(long, value_name = "FILE")]
    module: PathBuf,
    /// Label of the token, which must be unique
    #[arg(long, value_name = "LABEL")]
    token_label: String,
    /// Label of this server's RSA key pair, which must be unique in the token
    #[arg(long, value_name = "LABEL")]
    key_label: String,
    /// File with the user PIN, which other users must not be able to read
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/pkcs11.pin")]
    pin_file: PathBuf,
    /// File with the wrapped root key
    ///
    /// Its directory must be writable, because logins are recorded there. Keep it out of backups.
    #[arg(long, value_name = "FILE", default_value = "/var/lib/holdfast/root-key.wrapped")]
    wrapped: PathBuf,
}

/// A hash function that is used for both OAEP and MGF1, because some tokens cannot use two
/// different hash functions.
struct OaepHash {
    name: &'static str,
    software: &'static OaepAlgorithm,
    token_digest: MechanismType,
    token_mask: PkcsMgfType,
}

/// The hash functions in order of preference. SHA-1 is included because some tokens support nothing
/// else. That is safe, because OAEP does not depend on collision resistance.
static HASHES: [OaepHash; 2] = [
    OaepHash {
        name: "sha256",
        software: &OAEP_SHA256_MGF1SHA256,
        token_digest: MechanismType::SHA256,
        token_mask: PkcsMgfType::MGF1_SHA256,
    },
    OaepHash {
        name: "sha1",
        software: &OAEP_SHA1_MGF1SHA1,
        token_digest: MechanismType::SHA1,
        token_mask: PkcsMgfType::MGF1_SHA1,
    },
];

/// A root key that is encrypted to the key pair in a token.
struct WrappedKey {
    hash: &'static OaepHash,
    ciphertext: Vec<u8>,
}

impl WrappedKey {
    /// Parses the line in the file of a wrapped root key.
    fn parse(line: &str) -> Option<Self> {
        let (name, encoded) = line.trim().strip_prefix(PREFIX)?.split_once(':')?;
        let hash = HASHES.iter().find(|hash| hash.name == name)?;
        let ciphertext = STANDARD.decode(encoded).ok()?;
        Some(Self { hash, ciphertext })
    }
}

#[derive(Serialize)]
struct WrappedView {
    file: String,
    hash: &'static str,
}

impl Show for WrappedView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line(format!(
            "{} holds the root key, and the token has decrypted it once (RSA-OAEP with {})",
            self.file, self.hash
        ))
    }
}

/// Encrypts the root key on standard input, and stores it once the token has decrypted it again.
pub(crate) fn wrap(args: &TokenArgs, printer: Printer) -> CommandResult {
    StdFs.check_owner(&args.wrapped).map_err(|error| CliError::failed(error.to_string()))?;
    let root = offline_copy::read_stdin()?;

    let WrappedKey { hash, ciphertext } = with_token(args, |token| token.encrypt(&root))?;

    let line = format!("{PREFIX}{}:{}\n", hash.name, STANDARD.encode(ciphertext));
    // An existing file is never overwritten. This command cannot tell whether the new key is the
    // cluster's root key; only a server can. The existing file may thus be the last copy of the
    // right key.
    write_private(&args.wrapped, line.as_bytes()).map_err(|error| match error {
        PkiError::Exists(path) => CliError::usage(format!(
            "{} exists: rename it, and keep it until the server has unsealed with the new file",
            path.display()
        )),
        error => error.into(),
    })?;

    printer.print(&WrappedView { file: args.wrapped.display().to_string(), hash: hash.name })?;
    Ok(Exit::Ok)
}

/// Decrypts the wrapped root key, and writes it to standard output.
pub(crate) fn unwrap(args: &TokenArgs, printer: Printer) -> CommandResult {
    if std::io::stdout().is_terminal() {
        return Err(CliError::usage(
            "this command prints the root key, so its output must not be a terminal. To test the \
             token, add >/dev/null",
        ));
    }

    let WrappedKey { hash, ciphertext } = read_wrapped(&args.wrapped)?;
    let root = with_token(args, |token| {
        token.decrypt(hash, &ciphertext).map_err(|error| {
            error.about(&format!("{} was not decrypted by this key", args.wrapped.display()))
        })
    })?;

    printer.print_raw(root.expose_file_text().as_bytes())?;
    Ok(Exit::Ok)
}

fn read_wrapped(path: &Path) -> Result<WrappedKey, CliError> {
    let unusable_file_error =
        |reason: String| CliError::usage(format!("{}: {reason}", path.display()));
    let line =
        text::read(path, MAX_FILE_BYTES).map_err(|error| unusable_file_error(error.to_string()))?;

    WrappedKey::parse(&line).ok_or_else(|| {
        unusable_file_error("is not a file from `holdfast root-key wrap`".to_owned())
    })
}

/// Reads the PIN. A group may read the file, because the ACL of a systemd credential appears as
/// group permissions.
fn read_pin(path: &Path) -> Result<AuthPin, CliError> {
    let unusable_file_error =
        |reason: String| CliError::usage(format!("{}: {reason}", path.display()));
    let file = File::open(path).map_err(|error| unusable_file_error(error.to_string()))?;
    let metadata = file.metadata().map_err(|error| unusable_file_error(error.to_string()))?;
    if metadata.mode() & 0o007 != 0 {
        return Err(unusable_file_error("other users may access the PIN: run chmod o=".to_owned()));
    }

    let line = text::read_from(file, MAX_FILE_BYTES)
        .map_err(|error| unusable_file_error(error.to_string()))?;
    match line.trim_end_matches(['\r', '\n']) {
        "" => Err(unusable_file_error("contains no PIN".to_owned())),
        pin => Ok(pin.into()),
    }
}

/// Converts an error of the library. For a PKCS #11 return value only its name is reported, because
/// the library's own text is a whole paragraph of the specification.
fn failed(error: Error) -> CliError {
    CliError::failed(match error {
        Error::Pkcs11(value, function) => format!("PKCS #11: {function:?} returned {value:?}"),
        other => format!("PKCS #11: {other}"),
    })
}

/// Returns true if the error shows that the connection to the token has failed.
const fn is_unreachable(error: &Error) -> bool {
    matches!(
        error,
        Error::Pkcs11(
            RvError::DeviceError
                | RvError::DeviceRemoved
                | RvError::TokenNotPresent
                | RvError::SessionClosed
                | RvError::SessionHandleInvalid,
            _
        )
    )
}

/// Classifies the error of a login. Some libraries report a wrong PIN with another error, so an
/// unknown error may still mean a wrong PIN.
const fn classify_login_error(error: &Error) -> LoginFailure {
    match error {
        Error::Pkcs11(
            RvError::PinIncorrect
            | RvError::PinInvalid
            | RvError::PinLenRange
            | RvError::PinExpired,
            _,
        ) => LoginFailure::PinRefused,
        _ => LoginFailure::Unexplained,
    }
}

/// Returns the only element of `matches`. Several matches are an error, because the library's
/// arbitrary order would otherwise decide which token receives the PIN, or which key protects the
/// root key.
fn require_single<T>(matches: Vec<T>, kind: &str, label: &str) -> Result<T, CliError> {
    match <[T; 1]>::try_from(matches) {
        Ok([element]) => Ok(element),
        Err(matches) if matches.is_empty() => {
            Err(CliError::failed(format!("no {kind} with the label {label:?} is available")))
        }
        Err(matches) => Err(CliError::failed(format!(
            "more than one {kind} has the label {label:?} ({} were found): give each a label of \
             its own",
            matches.len()
        ))),
    }
}

/// Loads the library, logs in, and calls `work`.
fn with_token<T>(
    args: &TokenArgs,
    work: impl FnOnce(&Token<'_>) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let record = PinRecord::open(&args.wrapped)?;
    let pin = read_pin(&args.pin_file)?;

    let library = Pkcs11::new(&args.module).map_err(failed)?;
    library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)).map_err(failed)?;

    let result = Token::log_in(&library, args, &pin, &record).and_then(|token| work(&token));
    // Finalize even after an error, because some libraries release the device's resources only
    // here.
    let finalize_result = library.finalize();

    // An error of the login or of `work` takes precedence over a failure to finalize.
    let value = result?;
    finalize_result.map_err(failed)?;
    Ok(value)
}

/// A token to which this process is logged in.
struct Token<'a> {
    library: &'a Pkcs11,
    slot: Slot,
    /// The session in which the login was made. It is kept open, because the login ends when the
    /// last session is closed.
    session: Session,
    key_label: &'a str,
}

impl<'a> Token<'a> {
    fn log_in(
        library: &'a Pkcs11,
        args: &'a TokenArgs,
        pin: &AuthPin,
        record: &PinRecord,
    ) -> Result<Self, CliError> {
        let (slot, info) = find_token(library, &args.token_label)?;
        let locked_error = || CliError::failed("the token is locked after too many failed logins");
        if info.user_pin_locked() {
            return Err(locked_error());
        }

        let session = library.open_ro_session(slot).map_err(failed)?;
        record.begin(info.user_pin_count_low() || info.user_pin_final_try())?;
        match session.login(UserType::User, Some(pin)) {
            Ok(()) => record.accept()?,
            // Later logins are not blocked, because a locked token has not checked the PIN. A TPM
            // also locks itself after power cuts and unlocks after some time, so a later login may
            // succeed.
            Err(Error::Pkcs11(RvError::PinLocked, _)) => return Err(locked_error()),
            Err(error) if is_unreachable(&error) => return Err(failed(error)),
            Err(error) => {
                let cli_error = record.block(classify_login_error(&error));
                return Err(cli_error.about(&failed(error).to_string()));
            }
        }

        Ok(Self { library, slot, session, key_label: &args.key_label })
    }

    fn find_key(&self, class: ObjectClass, kind: &str) -> Result<ObjectHandle, CliError> {
        let label = Attribute::Label(self.key_label.into());
        let template = [Attribute::Class(class), Attribute::KeyType(KeyType::RSA), label];
        require_single(self.session.find_objects(&template).map_err(failed)?, kind, self.key_label)
    }

    fn private_key(&self) -> Result<ObjectHandle, CliError> {
        self.find_key(ObjectClass::PRIVATE_KEY, "private RSA key")
    }

    fn public_key(&self) -> Result<OaepPublicEncryptingKey, CliError> {
        let key = self.find_key(ObjectClass::PUBLIC_KEY, "public RSA key")?;
        let parts = [AttributeType::Modulus, AttributeType::PublicExponent];
        let parts = self.session.get_attributes(key, &parts).map_err(failed)?;
        let [Attribute::Modulus(n), Attribute::PublicExponent(e)] = parts.as_slice() else {
            return Err(CliError::failed("the token does not reveal the public key"));
        };

        // Strip leading zeros: tokens may pad the numbers with them, and aws-lc-rs rejects such
        // padding.
        let [n, e] = [n, e]
            .map(|number| number.iter().copied().skip_while(|byte| *byte == 0).collect::<Vec<_>>());
        PublicKeyComponents { n, e }
            .try_into()
            .and_then(OaepPublicEncryptingKey::new)
            .map_err(|_| CliError::failed("the RSA key must be valid and have 2048 to 8192 bits"))
    }

    /// Encrypts the root key in software, with the first hash function that the token can decrypt.
    /// Tokens do not list their hash functions, so each one is tried.
    fn encrypt(&self, root: &RootKey) -> Result<WrappedKey, CliError> {
        // Fail at once if the private key is missing, instead of once for each hash function.
        self.private_key()?;
        let key = self.public_key()?;
        let plain = root.expose_file_text();

        let mut failures = Vec::new();
        for hash in &HASHES {
            let mut buffer = vec![0; key.ciphertext_size()];
            let ciphertext = key
                .encrypt(hash.software, plain.as_bytes(), &mut buffer, None)
                .map_err(|_| CliError::failed("RSA-OAEP has failed"))?;
            match self.decrypt(hash, ciphertext) {
                Ok(decrypted_key) if decrypted_key.expose_secret() == root.expose_secret() => {
                    return Ok(WrappedKey { hash, ciphertext: ciphertext.to_vec() });
                }
                Ok(_) => failures.push(format!("{}: another key was returned", hash.name)),
                Err(error) => failures.push(format!("{}: {error}", hash.name)),
            }
        }

        Err(CliError::failed(format!(
            "the token does not decrypt RSA-OAEP with this key ({}): the key must permit \
             decryption",
            failures.join("; ")
        )))
    }

    fn decrypt(&self, hash: &OaepHash, ciphertext: &[u8]) -> Result<RootKey, CliError> {
        let params =
            PkcsOaepParams::new(hash.token_digest, hash.token_mask, PkcsOaepSource::empty());
        let oaep = Mechanism::RsaPkcsOaep(params);

        // Each decryption uses a new session, because with tpm2-pkcs11 a failed decryption leaves
        // its session unusable.
        let session = self.library.open_ro_session(self.slot).map_err(failed)?;
        let plain = session.decrypt(&oaep, self.private_key()?, ciphertext).map_err(failed)?;
        let plain = Zeroizing::new(plain);

        RootKey::parse(str::from_utf8(&plain).unwrap_or_default())
            .map_err(|_| CliError::failed("the plaintext is not a root key"))
    }
}

fn find_token(library: &Pkcs11, label: &str) -> Result<(Slot, TokenInfo), CliError> {
    let mut tokens = Vec::new();
    for slot in library.get_slots_with_token().map_err(failed)? {
        match library.get_token_info(slot) {
            Ok(info) if info.token_initialized() && info.label() == label => {
                tokens.push((slot, info))
            }
            Ok(_)
            | Err(Error::Pkcs11(RvError::TokenNotPresent | RvError::TokenNotRecognized, _)) => {}
            Err(error) => return Err(failed(error)),
        }
    }

    require_single(tokens, "token", label)
}
