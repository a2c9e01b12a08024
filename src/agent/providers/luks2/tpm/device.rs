//! The few TPM 2.0 commands with which an enrolment is tested (TPM 2.0 Library, part 3).
//!
//! None of them unseals a secret or tries a PIN. The agent sends them itself, because systemd has
//! no such test, and tpm2-tools are not installed on most devices.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use crate::platform::timeouts::IO_TIMEOUT;

/// `TPM_ALG_SHA256`.
pub(super) const SHA256: u16 = 0x000B;
/// Maximum size of a TPM's response, in bytes.
const MAX_RESPONSE_BYTES: usize = 4096;
/// Size of the tag, the length and the code with which each message starts, in bytes.
const HEADER_BYTES: usize = 10;
/// Maximum number of times that a command is sent to a TPM that asks for a retry.
const MAX_ATTEMPTS: usize = 5;

const CC_CREATE_PRIMARY: u32 = 0x131;
const CC_LOAD: u32 = 0x157;
const CC_FLUSH_CONTEXT: u32 = 0x165;
const CC_READ_PUBLIC: u32 = 0x173;
const CC_PCR_READ: u32 = 0x17E;
const RH_OWNER: u32 = 0x4000_0001;
const RC_SUCCESS: u32 = 0;
const RC_HANDLE: u32 = 0x08B;
const RC_INTEGRITY: u32 = 0x09F;
const RC_LOCKOUT: u32 = 0x921;
/// `TPM_RC_YIELDED`, `TPM_RC_TESTING` and `TPM_RC_RETRY`.
const RC_TRY_AGAIN: [u32; 3] = [0x908, 0x90A, 0x922];
/// The bits of a format-one response code without the number of the handle or parameter.
const RC_ERROR_MASK: u32 = 0x0BF;
/// An authorisation area with one session: the empty password.
const EMPTY_PASSWORD: [u8; 13] = [0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0];

// The following templates have these object attributes in common (0x72): fixedTPM, fixedParent,
// sensitiveDataOrigin and userWithAuth. The field names are those of the TPM 2.0 Library, part 2.

/// The `TPMT_PUBLIC` of the ECC P-256 parent that Clevis and systemd up to 253 create.
pub(super) const ECC_PARENT: &[u8] = &[
    0, 0x23, // type: TPM_ALG_ECC
    0, 0x0B, // nameAlg: TPM_ALG_SHA256
    0, 3, 0, 0x72, // objectAttributes: restricted, decrypt and the common attributes
    0, 0, // authPolicy: empty
    0, 6, 0, 0x80, 0, 0x43, // symmetric: TPM_ALG_AES, 128 bits, TPM_ALG_CFB
    0, 0x10, // scheme: TPM_ALG_NULL
    0, 3, // curveID: TPM_ECC_NIST_P256
    0, 0x10, // kdf: TPM_ALG_NULL
    0, 0, 0, 0, // unique: empty x and y
];
/// The `TPMT_PUBLIC` of the RSA-2048 parent that Clevis and systemd up to 253 create.
pub(super) const RSA_PARENT: &[u8] = &[
    0, 1, // type: TPM_ALG_RSA
    0, 0x0B, // nameAlg: TPM_ALG_SHA256
    0, 3, 0, 0x72, // objectAttributes: restricted, decrypt and the common attributes
    0, 0, // authPolicy: empty
    0, 6, 0, 0x80, 0, 0x43, // symmetric: TPM_ALG_AES, 128 bits, TPM_ALG_CFB
    0, 0x10, // scheme: TPM_ALG_NULL
    8, 0, // keyBits: 2048
    0, 0, 0, 0, // exponent: the default, 65537
    0, 0, // unique: empty
];
/// The `TPMT_PUBLIC` of an HMAC key, which a TPM derives much faster than an asymmetric key.
const HMAC_KEY: &[u8] = &[
    0, 8, // type: TPM_ALG_KEYEDHASH
    0, 0x0B, // nameAlg: TPM_ALG_SHA256
    0, 4, 4, 0x72, // objectAttributes: sign, noDA and the common attributes
    0, 0, // authPolicy: empty
    0, 5, 0, 0x0B, // scheme: TPM_ALG_HMAC with TPM_ALG_SHA256
    0, 0, // unique: empty
];

/// A cursor in a marshalled TPM structure.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn take(&mut self, bytes: usize) -> io::Result<&'a [u8]> {
        self.0.split_off(..bytes).ok_or_else(|| io::Error::other("a TPM structure is truncated"))
    }

    pub(super) fn u32(&mut self) -> io::Result<u32> {
        Ok(self.take(4)?.iter().fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    /// Returns the content of a `TPM2B`.
    pub(super) fn sized(&mut self) -> io::Result<&'a [u8]> {
        let size = self.take(2)?.iter().fold(0, |size, byte| size << 8 | usize::from(*byte));
        self.take(size)
    }
}

/// Marshals a `TPM2B`.
pub(super) fn marshal_sized(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let size = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    Ok([&size.to_be_bytes(), bytes].concat())
}

/// Marshals a `TPML_PCR_SELECTION` of one bank. Bit n of `pcrs` selects PCR n.
pub(super) fn marshal_selection(bank: u16, pcrs: u32) -> Vec<u8> {
    let [high, low] = bank.to_be_bytes();
    let [first, second, third, _] = pcrs.to_le_bytes();

    // The fields are the number of banks (1), the bank's algorithm, the mask's size (3) and the
    // mask.
    vec![0, 0, 0, 1, high, low, 3, first, second, third]
}

trait Transport: Read + Write {}
impl<T: Read + Write> Transport for T {}

/// A connection to a TPM. All of its calls block.
pub(super) struct Tpm(Box<dyn Transport>);

/// A primary key that is loaded in the TPM.
struct PrimaryKey {
    handle: u32,
    public_area: Vec<u8>,
}

/// The body of a successful response, or the response code of a refusal.
type Response = Result<Vec<u8>, u32>;

fn refusal_error(code: u32) -> io::Error {
    match code {
        RC_LOCKOUT => io::Error::other("the TPM is in dictionary-attack lockout"),
        _ => io::Error::other(format!("the TPM returned the error {code:#x}")),
    }
}

impl Tpm {
    /// Connects to a TPM that is named as for `systemd-cryptenroll --tpm2-device`.
    pub(super) fn open(device: &str, sys: &Path) -> io::Result<Self> {
        if let Some(options) = device.strip_prefix("swtpm:") {
            let find_option =
                |name| options.split(',').find_map(|setting| setting.strip_prefix(name));
            let port: u16 =
                find_option("port=").unwrap_or("2321").parse().map_err(io::Error::other)?;
            let stream = TcpStream::connect((find_option("host=").unwrap_or("localhost"), port))?;
            stream.set_read_timeout(Some(IO_TIMEOUT))?;
            return Ok(Self(Box::new(stream)));
        }

        let path = if device == "auto" {
            let first_entry = std::fs::read_dir(sys.join("class/tpmrm"))
                .ok()
                .and_then(|mut entries| entries.next())
                .ok_or_else(|| io::Error::other("no TPM2 was found"))??;
            Path::new("/dev").join(first_entry.file_name())
        } else {
            device.strip_prefix("device:").unwrap_or(device).into()
        };
        let file = File::options().read(true).write(true).open(path)?;
        Ok(Self(Box::new(file)))
    }

    /// Returns the present value of a PCR.
    pub(super) fn read_pcr(&mut self, bank: u16, pcr: u32) -> io::Result<Vec<u8>> {
        let pcr_selection = marshal_selection(bank, 1 << pcr);
        let body = self.call(CC_PCR_READ, None, &pcr_selection)?.map_err(refusal_error)?;

        let mut body = Reader(&body);
        let _update_counter = body.u32()?;

        // For an active bank, the TPM repeats the selection and returns exactly one digest.
        if body.take(pcr_selection.len())? != pcr_selection || body.u32()? != 1 {
            return Err(io::Error::other("its PCR bank is not active"));
        }
        Ok(body.sized()?.to_vec())
    }

    /// Returns a value that changes when the TPM is cleared or replaced: the public area of a key
    /// that is derived from the storage seed.
    pub(super) fn identity(&mut self) -> io::Result<Vec<u8>> {
        let key = self.create_primary(HMAC_KEY)?;
        self.flush(key.handle)?;
        Ok(key.public_area)
    }

    /// Returns true if the persistent key at `handle` has this name.
    pub(super) fn has_key(&mut self, handle: u32, name: &[u8]) -> io::Result<bool> {
        match self.call(CC_READ_PUBLIC, None, &handle.to_be_bytes())? {
            Ok(body) => {
                let mut body = Reader(&body);
                let _public = body.sized()?;
                Ok(body.sized()? == name)
            }
            Err(code) if code & RC_ERROR_MASK == RC_HANDLE => Ok(false),
            Err(code) => Err(refusal_error(code)),
        }
    }

    /// Returns true if this TPM created a sealed object (its private and public areas) under the
    /// primary key with the template `parent`.
    pub(super) fn can_load(&mut self, parent: &[u8], object: &[u8]) -> io::Result<bool> {
        let parent_key = self.create_primary(parent)?;
        let response = self.call(CC_LOAD, Some(parent_key.handle), object)?;
        self.flush(parent_key.handle)?;

        match response {
            Ok(body) => {
                let object_handle = Reader(&body).u32()?;
                self.flush(object_handle)?;
                Ok(true)
            }
            Err(code) if code & RC_ERROR_MASK == RC_INTEGRITY => Ok(false),
            Err(code) => Err(refusal_error(code)),
        }
    }

    /// Creates a primary key. The owner hierarchy is not subject to the dictionary-attack
    /// protection, even if it has a password.
    fn create_primary(&mut self, template: &[u8]) -> io::Result<PrimaryKey> {
        // The sensitive area, the outside information and the PCR selection are empty.
        let parameters = [marshal_sized(&[0; 4])?, marshal_sized(template)?, vec![0; 6]].concat();
        let body =
            self.call(CC_CREATE_PRIMARY, Some(RH_OWNER), &parameters)?.map_err(refusal_error)?;

        let mut body = Reader(&body);
        let handle = body.u32()?;
        let _parameter_bytes = body.u32()?;
        let public_area = body.sized()?.to_vec();
        Ok(PrimaryKey { handle, public_area })
    }

    fn flush(&mut self, handle: u32) -> io::Result<()> {
        self.call(CC_FLUSH_CONTEXT, None, &handle.to_be_bytes())?.map_err(refusal_error)?;
        Ok(())
    }

    /// Sends a command. The use of the handle `authorised` is authorised with the empty password.
    fn call(&mut self, code: u32, authorised: Option<u32>, rest: &[u8]) -> io::Result<Response> {
        // The tags are `TPM_ST_SESSIONS` and `TPM_ST_NO_SESSIONS`.
        let (tag, session) = match authorised {
            Some(handle) => ([0x80, 2], [&handle.to_be_bytes()[..], &EMPTY_PASSWORD].concat()),
            None => ([0x80, 1], Vec::new()),
        };
        let length = u32::try_from(HEADER_BYTES + session.len() + rest.len())
            .map_err(io::Error::other)?
            .to_be_bytes();
        let command = [&tag[..], &length, &code.to_be_bytes(), &session, rest].concat();

        let mut response = self.exchange(&command)?;
        for _ in 1..MAX_ATTEMPTS {
            match response {
                Err(code) if RC_TRY_AGAIN.contains(&code) => response = self.exchange(&command)?,
                _ => break,
            }
        }
        Ok(response)
    }

    fn exchange(&mut self, command: &[u8]) -> io::Result<Response> {
        self.0.write_all(command)?;

        // The buffer is large enough to receive the whole response in one read, because older
        // kernels discard whatever the first read leaves.
        let mut input = io::BufReader::with_capacity(MAX_RESPONSE_BYTES, &mut self.0);
        let mut header = [0; HEADER_BYTES];
        input.read_exact(&mut header)?;

        let mut header = Reader(&header);
        let _tag = header.take(2)?;
        let length = header.u32()? as usize;
        let code = header.u32()?;
        if !(HEADER_BYTES..=MAX_RESPONSE_BYTES).contains(&length) {
            return Err(io::Error::other("the TPM's response has an invalid length"));
        }

        let mut body = vec![0; length - HEADER_BYTES];
        input.read_exact(&mut body)?;
        Ok(if code == RC_SUCCESS { Ok(body) } else { Err(code) })
    }
}
