//! JSON of Entra (Graph), ldap3, Fleet, Crypt-Server, Cauliflower Vest, and of whoever writes a table that way.

use std::fmt;
use std::io::{self, BufRead as _, Cursor, Read};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::error::Category;
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::directory::{ATTRIBUTES, Directory};
use super::names::shown;
use super::table::{Columns, Table};
use super::text::{Meter, Metered, Text};
use super::{Entry, Harvest, Place, ReadError, Row, Shortfall};

/// Fields that hold the objects which a document is about.
const LISTS: [&str; 9] =
    ["value", "entries", "hosts", "host", "result", "results", "data", "responses", "body"];

/// Reads all objects of a file: one document or several, each a list of objects, or an object with a list in it.
pub(super) fn read(
    source: &Arc<str>,
    mut text: Text<'_>,
    chosen: &Columns,
    harvest: &mut Harvest,
) -> Result<(), ReadError> {
    let head =
        text.fill_buf().map_err(|error| ReadError::Io { name: Arc::clone(source), error })?;
    // Cauliflower Vest puts this in front, so that no browser takes it for a script.
    if head.starts_with(b")]}'") {
        let end = head.iter().position(|byte| *byte == b'\n').unwrap_or(head.len());
        text.consume(end);
    }
    let meter = Meter::default();
    let mut objects = Objects {
        source: Arc::clone(source),
        meter: meter.clone(),
        number: 0,
        has_more: false,
        table: Table::new(Arc::clone(source), chosen),
        rows: 0,
        directory: None,
        fault: None,
        harvest,
    };
    let mut input = serde_json::Deserializer::from_reader(Quoted::new(Metered(text, meter)));
    while input.end().is_err() {
        let read = Document { objects: &mut objects, is_top: true }.deserialize(&mut input);
        let place = |line| Place { source: Arc::clone(source), line };
        if let Some(what) = objects.fault.take() {
            return Err(ReadError::Format { place: place(objects.number), what });
        }
        if let Err(error) = read {
            // Its own words may hold a part of a key.
            let what = match error.classify() {
                Category::Io => "an object is longer than 1 MiB, or the file can't be read",
                Category::Eof => "the file ends in the middle of an object",
                Category::Syntax | Category::Data => "this is no JSON",
            };
            let line = u64::try_from(error.line()).unwrap_or(u64::MAX);
            return Err(ReadError::Format { place: place(line), what: what.to_owned() });
        }
    }
    objects.finish();
    Ok(())
}

/// Makes text of numbers with 40 digits and more. Python writes a key without dashes as one, and a JSON parser keeps 17 digits of it.
struct Quoted<R> {
    input: R,
    output: Cursor<Vec<u8>>,
    number: Vec<u8>,
    is_text: bool,
    is_escaped: bool,
}

impl<R> Quoted<R> {
    fn new(input: R) -> Self {
        let (output, number) = (Cursor::default(), Vec::new());
        Self { input, output, number, is_text: false, is_escaped: false }
    }

    fn end_number(&mut self, output: &mut Vec<u8>) {
        let is_key = self.number.len() >= 40 && self.number.iter().all(u8::is_ascii_digit);
        let quote: &[u8] = if is_key { b"\"" } else { b"" };
        output.extend_from_slice(quote);
        output.append(&mut self.number);
        output.extend_from_slice(quote);
    }
}

impl<R: Read> Read for Quoted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.output.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let mut bytes = [0; 4096];
            let count = self.input.read(&mut bytes)?;
            if count == 0 && self.number.is_empty() {
                return Ok(0);
            }
            let mut output = Vec::with_capacity(bytes.len());
            for byte in bytes.into_iter().take(count) {
                if !self.is_text && matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E') {
                    self.number.push(byte);
                    continue;
                }
                self.end_number(&mut output);
                self.is_text ^= byte == b'"' && !self.is_escaped;
                self.is_escaped = byte == b'\\' && !self.is_escaped;
                output.push(byte);
            }
            if count == 0 {
                self.end_number(&mut output);
            }
            self.output = Cursor::new(output);
        }
    }
}

/// Hands on each object of a document as soon as it was read.
struct Document<'o, 'a> {
    objects: &'o mut Objects<'a>,
    is_top: bool,
}

impl<'de> DeserializeSeed<'de> for Document<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Document<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(value) = list.next_element::<Value>()? {
            self.objects.take(value).map_err(A::Error::custom)?;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let object = if self.is_top {
            let mut rest = Map::new();
            while let Some(name) = map.next_key::<String>()? {
                if LISTS.contains(&name.as_str()) {
                    map.next_value_seed(Document { objects: &mut *self.objects, is_top: false })?;
                } else {
                    rest.insert(name, map.next_value()?);
                }
            }
            Value::Object(rest)
        } else {
            Value::deserialize(MapAccessDeserializer::new(map))?
        };
        self.objects.take(object).map_err(A::Error::custom)
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

/// What to do with the objects of a file.
struct Objects<'a> {
    source: Arc<str>,
    meter: Meter,
    number: u64,
    /// Whether the last page says that there are more.
    has_more: bool,
    table: Table<'a>,
    rows: u64,
    directory: Option<Directory>,
    fault: Option<String>,
    harvest: &'a mut Harvest,
}

impl Objects<'_> {
    /// Fails if the rest needn't be read; [`Self::fault`] says why.
    fn take(&mut self, value: Value) -> Result<(), &'static str> {
        self.meter.reset();
        let mut object = match value {
            Value::Object(object) => object,
            Value::Array(list) => return list.into_iter().try_for_each(|value| self.take(value)),
            _ => return Ok(()),
        };
        for list in LISTS {
            if matches!(object.get(list), Some(Value::Object(_) | Value::Array(_))) {
                self.take(object.remove(list).unwrap_or_default())?;
            }
        }
        // PowerShell's Get-BitLockerVolume: a volume with its protectors, of which some are recovery passwords.
        if let Some(Value::Array(protectors)) = object.remove("KeyProtector") {
            return self.take_volume(object, protectors);
        }
        let has_more = object.contains_key("@odata.nextLink");
        self.has_more |= has_more;
        object.retain(|name, _| !name.starts_with('@'));
        match object.get("error") {
            Some(Value::Object(error)) if !error.is_empty() => {
                self.error(&error.get("code").and_then(text).unwrap_or_default());
                return Ok(());
            }
            // This may be the column of a row that has a key as well.
            Some(Value::String(error)) if !error.is_empty() => self.error(error),
            _ => {}
        }
        // Fleet answers so for a host that has no key, and to an account that may not read it.
        if let (Some(Value::String(message)), Some(_)) =
            (object.get("message"), object.get("errors"))
        {
            if message != "Resource Not Found" {
                self.error(message);
            }
            return Ok(());
        }
        // Crypt-Server's record of who has asked for a key: its "secret" is the number of one.
        if object.get("model").is_some_and(|model| model == "server.request") {
            return Ok(());
        }
        if object.is_empty() {
            self.has_more = has_more;
            return Ok(());
        }
        self.number = self.number.saturating_add(1);
        let place = Place { source: Arc::clone(&self.source), line: self.number };
        if let (Some(Value::String(dn)), Some(Value::Object(attributes))) =
            (object.get("dn"), object.get("attributes"))
        {
            let entry = Entry { place, dn: dn.clone(), attributes: attributes_of(attributes) };
            let directory = || Directory::new(Arc::clone(&self.source));
            self.directory.get_or_insert_with(directory).take(entry, self.harvest);
            return Ok(());
        }
        let object = plain(object);
        let names: Vec<&str> = object.keys().map(String::as_str).collect();
        if let Err(what) = self.table.head(&names) {
            self.fault = Some(what);
            return Err("no such column");
        }
        let cells = object.values().map(|value| text(value).map(Zeroizing::new)).collect();
        self.rows = self.rows.saturating_add(1);
        self.table.take(&Row { place, cells }, self.harvest);
        Ok(())
    }

    /// Takes the recovery passwords of a volume, or only its computer if it has none.
    fn take_volume(
        &mut self,
        volume: Map<String, Value>,
        protectors: Vec<Value>,
    ) -> Result<(), &'static str> {
        let rows = self.rows;
        // PowerShell writes the type by its name or by its number.
        let is_password = |kind: &Value| kind == "RecoveryPassword" || kind == 3;
        for protector in protectors {
            match protector {
                Value::Object(protector) => {
                    let password = protector.get("RecoveryPassword").and_then(text);
                    if password.is_some_and(|password| !password.is_empty())
                        || protector.get("KeyProtectorType").is_some_and(is_password)
                    {
                        let mut both = volume.clone();
                        both.extend(protector);
                        self.take(Value::Object(both))?;
                    }
                }
                name if is_password(&name) => self.short(
                    "a volume has only the names of the protectors".to_owned(),
                    "the protectors themselves: ConvertTo-Json -Depth 4",
                ),
                _ => {}
            }
        }
        if self.rows == rows { self.take(Value::Object(volume)) } else { Ok(()) }
    }

    fn error(&mut self, error: &str) {
        let what = format!("it holds an error instead of an answer: {}", shown(error));
        self.short(what, "an account that may read keys");
    }

    fn short(&mut self, what: String, wanted: &str) {
        let source = Arc::clone(&self.source);
        self.harvest.short.push(Shortfall { source, what, wanted: wanted.to_owned() });
    }

    fn finish(mut self) {
        if self.has_more {
            self.short(
                "it is a page with more behind it".to_owned(),
                "all pages: each one's @odata.nextLink is the address of the next",
            );
        }
        let is_directory = self.directory.is_some();
        if let Some(directory) = self.directory {
            directory.finish(false, self.harvest);
        }
        if self.rows > 0 || !is_directory {
            self.table.finish(self.harvest);
        }
    }
}

/// An object whose fields are columns of a table. Computers that others name by a number get an id that says whose number it is.
fn plain(mut object: Map<String, Value>) -> Map<String, Value> {
    let id = |of: &str, number: &Value| Value::String(format!("{of} {number}"));
    if let Some(Value::Object(key)) = object.remove("encryption_key") {
        // Fleet's answer for a host.
        let host = id("fleet host", object.get("host_id").unwrap_or(&Value::Null));
        object.extend(key);
        object.insert("host_id".to_owned(), host);
    } else if object.contains_key("osquery_version") {
        let host = id("fleet host", object.get("id").unwrap_or(&Value::Null));
        let system = object.remove("platform").unwrap_or_default();
        object.extend([("host_id".to_owned(), host), ("operatingsystem".to_owned(), system)]);
        object.remove("id");
    } else if let (Some(number), Some(Value::Object(mut fields))) =
        (object.remove("pk"), object.remove("fields"))
    {
        // Django's dumpdata, as of Crypt-Server: a computer, or a secret that refers to one.
        let number = fields.remove("computer").unwrap_or(number);
        fields.insert("device_id".to_owned(), id("crypt-server computer", &number));
        return fields;
    }
    object
}

/// A value as the cell of a table.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Array(list) => Some(list.iter().filter_map(text).collect::<Vec<_>>().join(" ")),
        // Bytes, by ldap3 or by PowerShell.
        Value::Object(object) => {
            object.get("encoded").or_else(|| object.get("value")).and_then(text)
        }
    }
}

/// The attributes of an entry of ldap3: one value or a list, bytes in base64.
fn attributes_of(attributes: &Map<String, Value>) -> Vec<(String, Zeroizing<Vec<u8>>)> {
    let bytes = |value: &Value| {
        let encoded = value.get("encoded").and_then(Value::as_str);
        let bytes = encoded.and_then(|encoded| STANDARD.decode(encoded).ok());
        bytes.or_else(|| text(value).map(String::into_bytes)).map(Zeroizing::new)
    };
    let mut all = Vec::new();
    for (name, value) in attributes {
        let name = name.to_ascii_lowercase();
        if ATTRIBUTES.contains(&name.as_str()) {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            all.extend(values.iter().filter_map(bytes).map(|value| (name.clone(), value)));
        }
    }
    all
}
