//! The compliance policy: its rules by section, its versions, and what each version changed.

mod dry_run;
pub(crate) mod editor;
mod rules;
mod versions;

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::IntoResponse as _;
use holdfast_auth::Operation;
use holdfast_core::domain::{CompliancePolicy, FieldError};
use holdfast_proto::v1;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::cell::{Cell, Link, Tone};
use crate::layout::frame::Frame;
use crate::layout::table::{Row, Table};
use crate::layout::{Page, download};
use crate::params::Params;
use crate::response::HandlerResult;
pub(crate) use editor::EDITOR_PATH;
pub(crate) use versions::EffectivePolicy;
use versions::{find_version, newest};

/// Adds the sections of a policy. If `is_editable` is set, each has a link to its form.
fn add_sections(page: &mut Page, text: &str, is_editable: bool) -> Result<(), FieldError> {
    let policy = CompliancePolicy::parse(text)?;
    if let Some(notice) = rules::enforcement_notice(&policy) {
        page.notice(Tone::Neutral, notice);
    }

    for group in rules::sections(&policy) {
        let name = group.map(ToString::to_string).unwrap_or_default();
        let edit = Link::new("Edit", Params::from([("group", name.as_str())]).url(EDITOR_PATH));
        page.heading(&rules::section_title(group), is_editable.then_some(edit));
        let rules = rules::describe(&policy.section(group))?;
        if rules.is_empty() {
            page.text("There are no rules.");
        } else {
            page.facts(rules);
        }
    }
    Ok(())
}

impl Portal {
    /// Shows what one version changed, and all its rules.
    fn policy_version_page(
        &self,
        person: &PortalUser,
        versions: &[v1::CompliancePolicy],
        number: u64,
    ) -> HandlerResult {
        let version = find_version(versions, number)?;
        let mut page = Page::new(self.frame(person)?, format!("Policy, version {number}"), "");
        let may_restore =
            page.frame.may(Operation::SetCompliancePolicy) && newest(versions).version != number;
        if may_restore {
            page.buttons([Link::new("Restore", format!("{EDITOR_PATH}?version={number}"))]);
        }

        self.add_names(&mut page.frame, [(&version.set_by, version.set_at_ms)])?;
        let author = page.frame.person(&version.set_by);
        page.facts([("Set by", author), ("Set", Cell::at(version.set_at_ms))]);

        page.heading("What this version changed", None);
        match find_version(versions, number.saturating_sub(1)).ok() {
            Some(previous_version) => {
                page.table(rules::differences(&previous_version.policy, &version.policy)?)
            }
            None => page.text("The version before this one is no longer kept."),
        }

        let is_editable = false;
        add_sections(&mut page, &version.policy, is_editable)?;
        Ok(page.into_response())
    }
}

/// Shows the policy in force and its versions.
pub(crate) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    let versions = portal.policy_versions(&person).await?;

    // A missing parameter is read as 0, which selects the policy in force.
    if let number @ 1.. = params.number::<u64>("version")? {
        return portal.policy_version_page(&person, &versions, number);
    }

    let current = newest(&versions);
    if params.get("format") == "toml" {
        return Ok(download("policy.toml", "application/toml", current.policy.into()));
    }

    let intro = match current.version {
        0 => "No policy has been set, so the default policy applies.".to_owned(),
        version if current.filtered => {
            format!("Version {version} is in force. The rules of other groups are not shown.")
        }
        version => {
            format!("Version {version} is in force. Where rules overlap, the stricter one applies.")
        }
    };
    let mut page = Page::new(portal.frame(&person)?, "Policy", intro);
    let may_edit = page.frame.may(Operation::SetCompliancePolicy);
    if may_edit {
        page.buttons([
            Link::new("Add rules for a group", format!("{EDITOR_PATH}?form=group")),
            Link::new("Paste a file", format!("{EDITOR_PATH}?form=file")),
        ]);
    }
    // Offer only the complete file. A filtered file lacks the rules of other groups, so an
    // administrator who applied it would remove those rules.
    if !current.filtered {
        page.buttons([Link::new("Download the file", "/policies?format=toml")]);
    }

    add_sections(&mut page, &current.policy, may_edit)?;
    if !versions.is_empty() {
        let people = versions.iter().map(|version| (&version.set_by, version.set_at_ms));
        portal.add_names(&mut page.frame, people)?;

        let rows = versions.iter().map(|version| version_row(version, &page.frame));
        let mut table = Table::new("Versions", ["Version", "Set by", "Set"], rows);
        table.class = "narrow";
        page.heading("History", None);
        page.table(table);
    }

    Ok(page.into_response())
}

/// Returns the row of a version in the history of the policy.
fn version_row(version: &v1::CompliancePolicy, frame: &Frame) -> Row {
    let number = version.version;
    Row::new([
        Cell::text(format!("Version {number}")).to(format!("/policies?version={number}")),
        frame.person(&version.set_by),
        frame.ago(version.set_at_ms),
    ])
}
