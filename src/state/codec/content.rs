//! Determines the state version that an encoded command requires, from the fields and values in it.
//!
//! The encoded bytes are walked with the schema of store.proto, instead of inspecting the decoded
//! command. That way no field is overlooked, however deeply it is nested. An unknown field, which
//! the protobuf decoder would skip, is an error.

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
    let first_inactive = additions.partition_point(|(version, _)| *version <= active);
    let mut content = Content { additions: additions.split_at(first_inactive).1, needs: active };
    content.read_message(&schema::COMMAND, command)?;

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
    fn raise_needed_version(&mut self, item: Item<'_>) {
        self.needs = self.needs.max(item.version(self.additions));
    }

    fn read_message(&mut self, message: &Message, mut bytes: &[u8]) -> Result<(), CodecError> {
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes).map_err(CodecError::Malformed)?;
            let Some(field) = message.fields.iter().find(|field| field.number == number) else {
                return Err(CodecError::UnknownField { message: message.name, number });
            };
            self.raise_needed_version(Item::Field(field.name));

            let length = match wire_type {
                WireType::Varint => {
                    self.read_number(field, read_varint(&mut bytes)?)?;
                    continue;
                }
                WireType::ThirtyTwoBit => Some(4),
                WireType::SixtyFourBit => Some(8),
                WireType::LengthDelimited => usize::try_from(read_varint(&mut bytes)?).ok(),
                WireType::StartGroup | WireType::EndGroup => None,
            };

            let (value, rest) = length
                .and_then(|length| bytes.split_at_checked(length))
                .ok_or_else(|| FieldError::new(field.name, "is malformed"))?;
            self.read_value(field, value)?;
            bytes = rest;
        }
        Ok(())
    }

    fn read_number(&mut self, field: &Field, number: u64) -> Result<(), CodecError> {
        let Kind::Enum(values) = field.kind else {
            self.raise_needed_version(Item::Number(field.name, number));
            return Ok(());
        };

        let value = i32::try_from(number).unwrap_or(i32::MAX);
        let Some(&(_, name)) = values.iter().find(|(known, _)| *known == value) else {
            return Err(CodecError::UnknownEnum { field: field.name, value });
        };
        self.raise_needed_version(Item::Value(name));
        Ok(())
    }

    fn read_value(&mut self, field: &Field, mut bytes: &[u8]) -> Result<(), CodecError> {
        match field.kind {
            Kind::Message(message) => {
                self.read_message(message, bytes)?;
                if std::ptr::eq(message, &schema::SETTING) {
                    self.read_setting(&pb::Setting::decode(bytes).map_err(CodecError::Malformed)?)?;
                } else if std::ptr::eq(message, &schema::AUDIT_DETAIL) {
                    self.read_detail(
                        &pb::AuditDetail::decode(bytes).map_err(CodecError::Malformed)?,
                    );
                }
            }
            // The numbers of a repeated field are packed.
            Kind::Enum(_) | Kind::Number => {
                while !bytes.is_empty() {
                    self.read_number(field, read_varint(&mut bytes)?)?;
                }
            }
            Kind::Text => {
                let text = std::str::from_utf8(bytes)
                    .map_err(|_| FieldError::new(field.name, "must be UTF-8"))?;
                self.raise_needed_version(Item::Text(field.name, text));

                // An invalid policy is ignored here, and refused only by the leader in
                // `check_entry`. No rule reads the text, and a server must not stop because its
                // version of the TOML parser rejects it.
                if field.name == "SetCompliancePolicy.text"
                    && let Ok(policy) = CompliancePolicy::parse(text)
                {
                    self.read_policy(&policy);
                }
            }
            Kind::Other if field.name == "Command.body" => {
                self.read_message(&schema::COMMAND_BODY, bytes)?;
            }
            Kind::Other => {}
        }
        Ok(())
    }

    fn read_setting(&mut self, setting: &pb::Setting) -> Result<(), CodecError> {
        let definition = SettingDefinition::of(&setting.key).ok_or(CodecError::UnknownSetting)?;
        self.raise_needed_version(Item::Setting(definition.name));
        self.raise_needed_version(Item::Choice(definition.name, &setting.value));
        Ok(())
    }

    /// Records the version of an audit detail if it holds a code. Other details are free text,
    /// which an older leader accepts even if it happens to equal a newer code.
    fn read_detail(&mut self, detail: &pb::AuditDetail) {
        let is_code = Detail::ALL
            .iter()
            .any(|known| known.kind() == DetailKind::Code && known.name() == detail.name);
        if is_code {
            self.raise_needed_version(Item::Code(&detail.value));
        }
    }

    fn read_policy(&mut self, policy: &CompliancePolicy) {
        for (rule, word) in policy.sections().flat_map(|(_, rules)| rules.words()) {
            if let Some(word) = word {
                self.raise_needed_version(Item::PolicyRule(&rule));
                self.raise_needed_version(Item::Choice(&rule, &word));
            }
        }
    }
}

fn read_varint(bytes: &mut &[u8]) -> Result<u64, CodecError> {
    decode_varint(bytes).map_err(CodecError::Malformed)
}
