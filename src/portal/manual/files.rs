//! The files of the manual. Every function that reads them blocks.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::PathBuf;

use super::markdown;

/// The directory of the manual. A development build shows the manual of its checkout.
#[cfg(debug_assertions)]
pub(super) const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");
/// The directory in which the packages and the container image have the manual.
#[cfg(not(debug_assertions))]
pub(super) const DIRECTORY: &str = "/usr/share/doc/holdfast";

/// The page that lists all other pages.
pub(super) const CONTENTS: &str = "SUMMARY.md";
/// Maximum size of a page or an image, in bytes.
const MAX_FILE_BYTES: u64 = 2 * 1024 * 1024;

/// The reason why a part of the manual cannot be shown.
#[derive(Debug)]
pub(super) enum ManualError {
    NotInstalled,
    /// The manual has no such file or heading.
    NotFound,
    Unreadable(io::Error),
}

impl From<io::Error> for ManualError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::InvalidFilename => Self::NotFound,
            _ => Self::Unreadable(error),
        }
    }
}

/// A file of the manual, in the form in which a browser gets it.
#[derive(Debug)]
pub(super) enum Content {
    Page { title: String, html: String },
    File { media_type: &'static str, bytes: Vec<u8> },
}

/// A directory that contains the manual.
#[derive(Debug)]
pub(super) struct Manual {
    directory: PathBuf,
}

impl Manual {
    /// Opens the manual, or fails if `directory` lacks the page of contents.
    pub(super) fn open(directory: impl Into<PathBuf>) -> Result<Self, ManualError> {
        let directory: PathBuf = directory.into();
        if !directory.join(CONTENTS).try_exists()? {
            return Err(ManualError::NotInstalled);
        }

        Ok(Self { directory })
    }

    /// Returns the file at a relative path, which the user chooses.
    pub(super) fn load(&self, path: &str) -> Result<Content, ManualError> {
        let media_type = match path.rsplit('.').next() {
            Some("md") => {
                let text = self.read_text(path)?;
                let title = markdown::headings(&text)
                    .into_iter()
                    .next()
                    .map(|heading| heading.text)
                    .unwrap_or_default();
                return Ok(Content::Page { title, html: markdown::render(&text) });
            }
            Some("png") => "image/png",
            Some("svg") => "image/svg+xml",
            Some("json") => "application/json",
            _ => return Err(ManualError::NotFound),
        };

        Ok(Content::File { media_type, bytes: self.read(path)? })
    }

    /// Returns the relative URL of a heading. If several pages have this heading, a page that has
    /// it as its title wins. Otherwise the first of those pages in the table of contents wins.
    pub(super) fn find_heading(&self, text: &str) -> Result<String, ManualError> {
        let anchor = markdown::anchor(text);
        let mut first_section = None;

        let contents = self.read_text(CONTENTS)?;
        for path in markdown::links(&contents) {
            let headings = markdown::headings(&self.read_text(&path)?);
            match headings.iter().position(|heading| heading.anchor == anchor) {
                Some(0) => return Ok(path),
                Some(_) if first_section.is_none() => {
                    let fragment: String =
                        form_urlencoded::byte_serialize(anchor.as_bytes()).collect();
                    first_section = Some(format!("{path}#{fragment}"));
                }
                _ => {}
            }
        }

        first_section.ok_or(ManualError::NotFound)
    }

    fn read_text(&self, path: &str) -> Result<String, ManualError> {
        let bytes = self.read(path)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, ManualError> {
        if !path.split('/').all(is_plain_name) {
            return Err(ManualError::NotFound);
        }

        let mut bytes = Vec::new();

        // Read one byte more than the maximum, so that an exhausted limit shows that the file is
        // too large.
        let mut file = File::open(self.directory.join(path))?.take(MAX_FILE_BYTES + 1);
        file.read_to_end(&mut bytes)?;
        if file.limit() == 0 {
            let message = format!("{path} is larger than {MAX_FILE_BYTES} bytes");
            return Err(ManualError::Unreadable(io::Error::other(message)));
        }

        Ok(bytes)
    }
}

/// Returns whether a segment of a path is a plain name, which cannot lead out of the directory.
/// This rejects `..`. It also rejects absolute paths, because their first segment is empty.
fn is_plain_name(segment: &str) -> bool {
    segment.starts_with(|first: char| first.is_ascii_alphanumeric())
        && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::path::Path;

    use super::*;

    fn create(directory: &Path, name: &str, text: &str) -> File {
        let mut file = File::create(directory.join(name)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    #[test]
    fn heading_leads_to_a_title_or_else_to_the_first_section() {
        let directory = tempfile::tempdir().unwrap();
        create(directory.path(), CONTENTS, "- [A](a.md)\n- [B](b.md)\n");
        create(directory.path(), "a.md", "# Start\n## Restore\n## Check it\n");
        create(directory.path(), "b.md", "# Restore\n## Check it\n");
        let manual = Manual::open(directory.path()).unwrap();

        assert_eq!(manual.find_heading("Restore").unwrap(), "b.md");
        assert_eq!(manual.find_heading("Check it").unwrap(), "a.md#check-it");
        assert!(matches!(manual.find_heading("Other"), Err(ManualError::NotFound)));
    }

    #[test]
    fn only_known_kinds_of_files_within_the_directory_are_read() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("manual");
        std::fs::create_dir_all(directory.join("start")).unwrap();
        create(parent.path(), "secret.md", "");
        create(&directory, CONTENTS, "");
        create(&directory, "server.toml", "");
        let manual = Manual::open(directory).unwrap();

        let absolute = parent.path().join("secret.md");
        let outside = ["../secret.md", "start/../../secret.md", absolute.to_str().unwrap()];
        for path in outside.into_iter().chain(["server.toml", "missing.md", "a\0.md"]) {
            assert!(matches!(manual.load(path), Err(ManualError::NotFound)), "{path}");
        }
    }

    #[test]
    fn file_size_is_limited() {
        let directory = tempfile::tempdir().unwrap();
        create(directory.path(), CONTENTS, "");
        let image = create(directory.path(), "large.png", "");
        let manual = Manual::open(directory.path()).unwrap();

        image.set_len(MAX_FILE_BYTES).unwrap();
        assert!(matches!(manual.load("large.png"), Ok(Content::File { .. })));

        image.set_len(MAX_FILE_BYTES + 1).unwrap();
        assert!(matches!(manual.load("large.png"), Err(ManualError::Unreadable(_))));
    }
}
