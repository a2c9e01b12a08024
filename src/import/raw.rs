//! Raw records before interpretation. They are the same for network sources and for files.

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{SourceLocation, codec};

#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The directory entry's location in its import source. Over LDAP, the line is the entry's
    /// sequence number.
    pub location: SourceLocation,
    /// The directory entry's distinguished name (RFC 4514).
    pub dn: String,
    /// The directory entry's attributes in source order, with one pair per value. Names are in
    /// lower case and without options such as `;binary`. A GUID is either 16 bytes in Microsoft's
    /// byte order or 36 characters of text.
    #[serde(with = "codec::attributes")]
    pub attributes: Vec<(String, Zeroizing<Vec<u8>>)>,
}

impl Entry {
    /// Returns the first value of an attribute; `None` if the entry lacks it.
    pub(crate) fn value(&self, name: &str) -> Option<&[u8]> {
        self.attributes.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_slice())
    }

    /// Returns the first value of an attribute; `None` if the entry lacks it or it is not text.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.value(name)?).ok()
    }
}

/// A row of a CSV file or of a query result. The consumer of the rows knows the column names.
#[derive(Debug)]
pub struct Row {
    pub location: SourceLocation,
    /// The table row's cells in column order; `None` for SQL NULL or JSON null.
    pub cells: Vec<Option<Zeroizing<String>>>,
}
