//! State files: small JSON objects that are replaced atomically and durably.
//!
//! A file's `format` field names its content and version, so that an agent never misreads a file of
//! a later version. Each caller decides what a missing or damaged file means.

use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use holdfast_core::fs::Fs;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

const FORMAT_FIELD: &str = "format";
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// The content of a state file. It must serialise as a JSON object.
pub(crate) trait State: Serialize + DeserializeOwned {
    /// The value of the state file's `format` field, which names its content and version.
    const FORMAT: &'static str;
}

/// A JSON file in the agent's state directory that stores one `T` and is replaced atomically. Only
/// one writer may use a path at a time.
#[derive(Debug)]
pub(crate) struct StateFile<T> {
    fs: Fs,
    path: PathBuf,
    content: PhantomData<T>,
}

impl<T: State> StateFile<T> {
    pub(crate) fn new(fs: impl Into<Fs>, path: PathBuf) -> Self {
        Self { fs: fs.into(), path, content: PhantomData }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the state file's content; `None` if the file does not exist. Fails if the file is
    /// unreadable, damaged, too large or of another format.
    pub(crate) fn read(&self) -> io::Result<Option<T>> {
        match self.fs.file_len(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            length => check_length(length?)?,
        }

        let bytes = self.fs.read_file(&self.path)?;
        let mut fields: Map<String, Value> = serde_json::from_slice(&bytes)?;
        let format = fields.remove(FORMAT_FIELD).unwrap_or_default();
        if format.as_str() != Some(T::FORMAT) {
            let problem = format!("its format is {format} instead of {:?}", T::FORMAT);
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }

        Ok(Some(T::deserialize(&Value::Object(fields))?))
    }

    /// Replaces the content, which is durable when this returns. After a failure or a power cut,
    /// the file has either the old or the new content.
    pub(crate) fn write(&self, content: &T) -> io::Result<()> {
        let mut fields: Map<String, Value> =
            serde_json::from_value(serde_json::to_value(content)?)?;
        fields.insert(FORMAT_FIELD.to_owned(), Value::from(T::FORMAT));
        let bytes = serde_json::to_vec_pretty(&fields)?;

        // `read` rejects an oversized file, so such a file must not replace a readable one.
        check_length(bytes.len() as u64)?;
        self.fs.write_atomically(&self.path, &bytes)
    }
}

fn check_length(length: u64) -> io::Result<()> {
    if length > MAX_FILE_BYTES {
        let problem = format!("it has {length} bytes, and the limit is {MAX_FILE_BYTES}");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::fs::{FileSystem as _, StdFs};

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Note {
        text: String,
    }

    impl State for Note {
        const FORMAT: &'static str = "note v1";
    }

    #[test]
    fn missing_file_is_none_and_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::<Note>::new(StdFs, dir.path().join("note.json"));
        assert_eq!(file.read().unwrap(), None);

        let good = r#"{"format": "note v1", "text": "a"}"#;
        StdFs.write_atomically(file.path(), good.as_bytes()).unwrap();
        assert_eq!(file.read().unwrap(), Some(Note { text: "a".to_owned() }));

        for (bad, expected) in [
            (String::new(), "EOF"),
            ("[]".to_owned(), "invalid type"),
            (r#"{"text": "a"}"#.to_owned(), "its format is null"),
            (good.replace("v1", "v2"), "note v2"),
            (good.replace("text", "other"), "unknown field"),
            (good.to_owned() + &" ".repeat(1024 * 1024), "the limit is"),
        ] {
            StdFs.write_atomically(file.path(), bad.as_bytes()).unwrap();
            let error = file.read().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn oversized_content_does_not_replace_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(StdFs, dir.path().join("note.json"));
        let note = Note { text: "a".to_owned() };
        file.write(&note).unwrap();

        let error = file.write(&Note { text: "a".repeat(1024 * 1024) }).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(file.read().unwrap(), Some(note));
    }
}
