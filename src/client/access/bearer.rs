//! Reads a bearer access token from a file into a gRPC metadata value.

use std::path::Path;

use holdfast_core::domain::limits::MAX_ACCESS_TOKEN_BYTES;
use holdfast_core::fs::text::read_private_text;
use tonic::metadata::{Ascii, MetadataValue};
use zeroize::Zeroizing;

use crate::ClientError;

/// Maximum size of an access token file, in bytes: the longest token, in UTF-16 at worst, plus
/// surrounding whitespace.
const MAX_FILE_BYTES: u64 = 3 * MAX_ACCESS_TOKEN_BYTES as u64;

/// Reads an access token from a file and returns it as a `Bearer` metadata value. Only the file's
/// owner may have access, because anyone who holds the token can act as its subject.
pub(crate) fn read(path: &Path) -> Result<MetadataValue<Ascii>, ClientError> {
    let file_error = |problem: String| ClientError::File { path: path.to_owned(), problem };
    let text =
        read_private_text(path, MAX_FILE_BYTES).map_err(|error| file_error(error.to_string()))?;

    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(file_error("holds no access token".to_owned()));
    }
    if token.len() > MAX_ACCESS_TOKEN_BYTES {
        let problem =
            format!("holds more than the {MAX_ACCESS_TOKEN_BYTES} bytes that servers take");
        return Err(file_error(problem));
    }

    let header = Zeroizing::new(format!("Bearer {token}"));
    let mut value: MetadataValue<Ascii> =
        header.parse().map_err(|_| file_error("holds no access token".to_owned()))?;
    value.set_sensitive(true);

    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(text: &str, mode: u32) -> Result<MetadataValue<Ascii>, ClientError> {
        use std::io::Write as _;
        use std::os::unix::fs::PermissionsExt as _;

        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.as_file().set_permissions(std::fs::Permissions::from_mode(mode)).unwrap();

        read(file.path())
    }

    #[test]
    fn longest_token_is_read_and_a_longer_one_is_rejected() {
        let longest = "x".repeat(MAX_ACCESS_TOKEN_BYTES);
        let value = written(&format!("\u{feff}{longest}\r\n"), 0o600).unwrap();
        assert_eq!(value.len(), "Bearer ".len() + MAX_ACCESS_TOKEN_BYTES);

        let error = written(&format!("{longest}x"), 0o600).unwrap_err();
        assert!(error.to_string().contains("16384 bytes"), "{error}");
    }

    #[test]
    fn token_is_read_from_a_private_file_and_never_printed() {
        let value = written("a.b.c\n", 0o600).unwrap();
        assert_eq!(value.to_str().unwrap(), "Bearer a.b.c");
        assert_eq!(format!("{value:?}"), "Sensitive");

        for (text, mode) in [("a.b.c", 0o640), ("", 0o600), ("two words", 0o600)] {
            assert!(matches!(written(text, mode), Err(ClientError::File { .. })), "{text:?}");
        }
    }
}
