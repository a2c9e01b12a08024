//! The content of an encoded command, from which its state version follows.
//!
//! The bytes are read along the schema of store.proto, and not from the decoded command. No field
//! can therefore be overlooked, however deeply it is nested, and a field that the protobuf decoder
//! would skip is an error.

use holdfast_core::domain::{CompliancePolicy, Detail, DetailKind, FieldError, SettingDefinition};
use holdfast_proto::store::schema::{self, Field, Kind, Message};
use holdfast_proto::store::v1 as pb;
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::CodecError;
use crate::version::{Additions, Item, StateVersion};

/// Checks that this program knows every item of an encoded command, and that none of them was added
/// after the version `active`.
pub(crate) fn check_content(
    command: &[u8],
    active: StateVersion,
    additions: &Additions,
) -> Result<(), CodecError> {
    let inactive = additions.partition_point(|(version, _)| *version <= active);
    let mut content = Content { additions: additions.split_at(inactive).1, needs: active };
    content.message(&schema::COMMAND, command)?;

    if content.needs > active {
        return Err(CodecError::NewerState { needs: content.needs, has: active });
    }
    Ok(())
}

/// A reader that finds the highest version among the items of a command.
struct Content<'a> {
    additions: &'a Additions,
    needs: StateVersion,
}

impl Content<'_> {
    fn note(&mut self, item: Item<'_>) {
        self.needs = self.needs.max(item.version(self.additions));
    }

    fn message(&mut self, message: &Message, mut bytes: &[u8]) -> Result<(), CodecError> {
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes).map_err(CodecError::Malformed)?;
            let Some(field) = message.fields.iter().find(|field| field.number == number) else {
                return Err(CodecError::UnknownField { message: message.name, number });
            };
            self.note(Item::Field(field.name));

            let length = match wire_type {
                WireType::Varint => {
                    self.number(field, varint(&mut bytes)?)?;
                    continue;
                }
                WireType::ThirtyTwoBit => Some(4),
                WireType::SixtyFourBit => Some(8),
                WireType::LengthDelimited => usize::try_from(varint(&mut bytes)?).ok(),
                WireType::StartGroup | WireType::EndGroup => None,
            };

            let parts = length.and_then(|length| bytes.split_at_checked(length));
            let (value, rest) = parts.ok_or_else(|| FieldError::new(field.name, "is malformed"))?;
            self.value(field, value)?;
            bytes = rest;
        }
        Ok(())
    }

    fn number(&mut self, field: &Field, number: u64) -> Result<(), CodecError> {
        let Kind::Enum(values) = field.kind else {
            self.note(Item::Number(field.name, number));
            return Ok(());
        };

        let value = i32::try_from(number).unwrap_or(i32::MAX);
        let Some(&(_, name)) = values.iter().find(|(known, _)| *known == value) else {
            return Err(CodecError::UnknownEnum { field: field.name, value });
        };
        self.note(Item::Value(name));
        Ok(())
    }

    fn value(&mut self, field: &Field, mut bytes: &[u8]) -> Result<(), CodecError> {
        match field.kind {
            Kind::Message(message) => {
                self.message(message, bytes)?;
                if std::ptr::eq(message, &schema::SETTING) {
                    self.setting(&pb::Setting::decode(bytes).map_err(CodecError::Malformed)?)?;
                } else if std::ptr::eq(message, &schema::AUDIT_DETAIL) {
                    self.detail(&pb::AuditDetail::decode(bytes).map_err(CodecError::Malformed)?);
                }
            }
            // The numbers of a repeated field are packed.
            Kind::Enum(_) | Kind::Number => {
                while !bytes.is_empty() {
                    self.number(field, varint(&mut bytes)?)?;
                }
            }
            Kind::Text => {
                let text = std::str::from_utf8(bytes);
                let text = text.map_err(|_| FieldError::new(field.name, "must be UTF-8"))?;
                self.note(Item::Text(field.name, text));

                // Only the leader refuses an invalid policy. No rule reads the text, and a server
                // must not stop because it has another version of the TOML parser.
                if field.name == "SetCompliancePolicy.text"
                    && let Ok(policy) = CompliancePolicy::parse(text)
                {
                    self.policy(&policy);
                }
            }
            Kind::Other if field.name == "Command.body" => {
                self.message(&schema::COMMAND_BODY, bytes)?;
            }
            Kind::Other => {}
        }
        Ok(())
    }

    fn setting(&mut self, setting: &pb::Setting) -> Result<(), CodecError> {
        let definition = SettingDefinition::of(&setting.key).ok_or(CodecError::UnknownSetting)?;
        self.note(Item::Setting(definition.name));
        self.note(Item::Choice(definition.name, &setting.value));
        Ok(())
    }

    /// Other kinds of details can have the text of a later code, which an older leader accepts.
    fn detail(&mut self, detail: &pb::AuditDetail) {
        let is_code =
            |known: &Detail| known.kind() == DetailKind::Code && known.name() == detail.name;
        if Detail::ALL.iter().any(is_code) {
            self.note(Item::Code(&detail.value));
        }
    }

    fn policy(&mut self, policy: &CompliancePolicy) {
        for (rule, word) in policy.sections().flat_map(|(_, rules)| rules.words()) {
            if let Some(word) = word {
                self.note(Item::PolicyRule(&rule));
                self.note(Item::Choice(&rule, &word));
            }
        }
    }
}

fn varint(bytes: &mut &[u8]) -> Result<u64, CodecError> {
    decode_varint(bytes).map_err(CodecError::Malformed)
}
