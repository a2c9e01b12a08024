//! The page of one subject.

use askama::Template;
use holdfast_auth::Operation;
use holdfast_core::domain::{SettingDefinition, SettingKind};
use holdfast_proto::v1;

use super::feedback::{ACCOUNT, Feedback};
use super::state::SettingsState;
use super::subjects::{Section, Subject};
use super::values::{WITHHELD, is_file, is_write_only, kind};
use crate::catalogue::Action;
use crate::layout::cell::{Link, person_name};
use crate::layout::form::{Control, Field, Input};
use crate::layout::frame::Frame;
use crate::params::Params;

/// The control of one setting.
#[derive(Template)]
#[template(path = "setting.html")]
struct SettingInput {
    field: Field,
    input: Input,
    is_file: bool,
    /// The description of the secret or the file in force; empty if there is none.
    stored: String,
    is_removed: bool,
    /// Whether a secret or a file was submitted, and has to be entered again.
    is_withheld: bool,
}

/// A button that tests a connection.
#[derive(PartialEq, Eq)]
struct ConnectionTest {
    /// The group of settings that is tested.
    group: &'static str,
    label: &'static str,
}

impl ConnectionTest {
    fn of(section: &Section) -> Option<Self> {
        let switch = section.switch.as_ref()?;
        Some(Self { group: SettingDefinition::of(switch.key)?.group.as_str(), label: switch.test? })
    }
}

/// The state of a subject, and its form.
#[derive(Template)]
#[template(path = "settings_subject.html")]
pub(super) struct SubjectPage<'a> {
    pub(super) frame: &'a Frame,
    pub(super) subject: &'static Subject,
    pub(super) state: &'a SettingsState,
    /// The values that replace those in force in the fields.
    pub(super) form: Params,
    pub(super) feedback: Feedback,
}

impl SubjectPage<'_> {
    fn may_edit(&self) -> bool {
        self.frame.may(Operation::SetSettings)
    }

    fn proposer(change: &v1::PendingChange) -> &str {
        match change.proposer_name.as_str() {
            "" => person_name(&change.proposed_by),
            name => name,
        }
    }

    fn decisions(&self, change: &v1::PendingChange) -> Vec<Link> {
        let number = change.change_id.to_string();
        let action_link = |action| self.frame.action(action, [("number", &number)]);

        let mut links = Vec::new();
        if self.frame.decidable.changes.contains(&change.change_id) {
            links.extend(action_link(Action::CHANGE_APPROVE));
        }
        links.extend(action_link(Action::CHANGE_CANCEL));
        links
    }

    fn input(&self, field: &Field) -> SettingInput {
        let key = field.name;
        let values = &self.state.values;
        let field_with_control = |control| Field::new(control, key, field.label).hint(field.hint);
        let field = match kind(key) {
            Some(SettingKind::Secret) if !is_file(key) => field_with_control(Control::Secret),
            Some(SettingKind::File | SettingKind::Table) => field_with_control(Control::Lines),
            Some(SettingKind::Days(..)) => field_with_control(Control::Number),
            _ => *field,
        };

        let (value, stored) = if is_write_only(key) {
            (String::new(), values.text(key))
        } else {
            (self.shown_value(&field), String::new())
        };

        let mut input = Input::new(field, value);
        if field.names_groups() {
            // A selected group is always offered, so that saving the form cannot drop it.
            let mut names = values.items(key);
            names.extend(self.state.groups.iter().cloned());
            input.options = names.into_iter().map(|name| (name.clone(), name)).collect();
        }
        input.invalid = self.feedback.is_invalid(key);

        let was_entered = !self.form.get(key).is_empty() || self.form.has(WITHHELD, key);
        SettingInput {
            field,
            input,
            is_file: is_file(key),
            stored,
            is_removed: self.form.has("remove", key),
            is_withheld: is_write_only(key) && was_entered,
        }
    }

    /// Returns the value that was typed into a field, or else the one in force.
    fn shown_value(&self, field: &Field) -> String {
        let key = field.name;
        match self.form.all(key).into_iter().next() {
            Some(_) if field.names_groups() => self.form.list(key).join(","),
            Some(typed_value) => typed_value,
            None if field.names_groups() => Vec::from_iter(self.state.values.items(key)).join(","),
            None => self.state.values.text(key),
        }
    }

    fn account(&self, section: &Section) -> Option<SettingInput> {
        let has_directory_user = section.fields().any(|field| field.name == "directory.user");
        has_directory_user.then(|| self.input(&ACCOUNT))
    }

    /// Returns the link that grants a role to the person of a tested login, who has none.
    fn grant(&self) -> Option<Link> {
        let grantee = self.feedback.without_role.as_deref()?;
        self.frame.action(Action::GRANT, [("grantee", grantee), ("role", "administrator")])
    }

    /// Returns whether one of the fields is invalid or differs from its default.
    fn is_used(&self, fields: &[Field]) -> bool {
        fields.iter().filter_map(|field| SettingDefinition::of(field.name)).any(|definition| {
            let values = [self.state.values.get(definition.name), self.form.get(definition.name)];
            self.feedback.is_invalid(definition.name)
                || values.iter().any(|value| !["", definition.default].contains(value))
        })
    }

    /// Returns true if a section is unfolded. If the subject has several sections that can be
    /// switched on, only the sections in use are unfolded.
    fn is_open(&self, section: &Section) -> bool {
        let alternatives =
            self.subject.sections.iter().filter(|other| other.switch.is_some()).count();
        section.switch.is_none()
            || alternatives == 1
            || self.is_used(section.common)
            || self.is_used(section.rare)
    }

    /// Returns the tests of the subject's connections.
    fn tests(&self) -> Vec<ConnectionTest> {
        let mut tests: Vec<_> =
            self.subject.sections.iter().filter_map(ConnectionTest::of).collect();
        tests.dedup();
        tests
    }
}
