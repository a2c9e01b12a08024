//! The page of people: their credentials and roles, the roles of the provider's groups, and the
//! denied devices and certificates.

mod actions;
mod names;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::IntoResponse as _;
use holdfast_client::views::role;
use holdfast_core::domain::{Actor, Grantee};
use holdfast_proto::v1;

use super::person::PortalUser;
use crate::Portal;
use crate::catalogue::Action;
use crate::layout::cell::{Cell, Link, Tone, person_name, sentence};
use crate::layout::form::{Field, Form};
use crate::layout::frame::Frame;
use crate::layout::table::{PAGE_ROWS, Row, Table};
use crate::layout::{Page, csv_download};
use crate::params::Params;
use crate::response::{Failure, HandlerResult};
use names::{credential_label, credential_name, group_label, provider_group};

const PATH: &str = "/people";

/// Describes a role with its device groups.
pub(crate) fn role_text(grant: &v1::Grant) -> String {
    let scope = if grant.groups.is_empty() { "" } else { " for " };
    format!("{}{scope}{}", sentence(role(grant.role)), grant.groups.join(", "))
}

/// Returns the row of the person who has these credentials.
fn person_row(
    credentials: &[v1::Credential],
    denials: &[v1::Denial],
    frame: &Frame,
) -> Option<Row> {
    // Certificates come first, and only a login has the person's full name.
    let first = credentials.first()?;
    let last = credentials.last()?;

    let grants = || credentials.iter().flat_map(|credential| &credential.grants);
    let with_source = |grant: &v1::Grant| match group_label(grant) {
        Some(group) => format!("{}, through the group {group}", role_text(grant)),
        None => format!("{}, granted by {}", role_text(grant), frame.name(&grant.granted_by)),
    };
    let describe = |credential: &v1::Credential| {
        let note = if credential.needs_link { " (not linked)" } else { "" };
        format!("{}{note}", credential_label(credential))
    };

    let denial = denials.iter().find(|denial| first.person.contains(&denial.subject));
    let row = Row::new([
        Cell::prose(credential_name(last)),
        Cell::lines(credentials.iter().map(describe)),
        Cell::lines(grants().map(with_source).collect::<BTreeSet<_>>()),
        frame.ago(credentials.iter().map(|credential| credential.seen_at_ms).max()?),
        denial.map_or_else(
            || Cell::text("Allowed"),
            |denial| {
                let note = format!("By {}: {}", frame.name(&denial.denied_by), denial.reason);
                Cell::badge("Denied", Tone::Bad).with_note(note)
            },
        ),
    ]);

    let action = |label: &str, action, field| {
        frame.action(action, [(field, &first.identity)]).map(|link| Link::new(label, link.href))
    };
    let is_service = matches!(first.identity.parse(), Ok(Actor::Service(_)));
    let has_own_grant = grants().any(|grant| provider_group(&grant.grantee).is_none());
    let revoke = action("Revoke", Action::REVOKE, "grantee").filter(|_| has_own_grant);

    Some(match denial {
        Some(denial) => {
            row.action(revoke).action(frame.action(Action::ALLOW, [("subject", &denial.subject)]))
        }
        None => row
            .action(action("Grant", Action::GRANT, "grantee"))
            .action(revoke)
            .action(action("Link", Action::LINK, "person").filter(|_| !is_service))
            .action(action("Deny", Action::DENY, "subject")),
    })
}

/// Adds the denied credentials that have neither a role nor a link.
fn with_denied(credentials: Vec<v1::Credential>, denials: &[v1::Denial]) -> Vec<v1::Credential> {
    let known: BTreeSet<_> =
        credentials.iter().map(|credential| credential.identity.clone()).collect();
    let only_denied = denials.iter().filter(|denial| !known.contains(&denial.subject));
    let only_denied = only_denied.map(|denial| v1::Credential {
        identity: denial.subject.clone(),
        name: denial.name.clone(),
        person: vec![denial.subject.clone()],
        ..Default::default()
    });

    credentials.into_iter().chain(only_denied).collect()
}

/// Returns the table for an access review: a row for each role of each credential, with permanent
/// identities.
fn export(credentials: &[v1::Credential], denials: &[v1::Denial]) -> Table {
    let mut rows = Vec::new();
    for credential in credentials {
        let is_denied = denials.iter().any(|denial| credential.person.contains(&denial.subject));

        // A credential without a role still gets one row.
        for grant in
            credential.grants.iter().map(Some).chain(credential.grants.is_empty().then_some(None))
        {
            let grant_cell =
                |text: fn(&v1::Grant) -> String| Cell::text(grant.map(text).unwrap_or_default());
            rows.push(Row::new([
                Cell::text(credential_name(credential)),
                Cell::text(&credential.identity),
                Cell::text(credential.person.first().unwrap_or(&credential.identity)),
                grant_cell(|grant| role(grant.role).to_owned()),
                grant_cell(|grant| grant.groups.join(" ")),
                grant_cell(|grant| group_label(grant).unwrap_or_default()),
                grant_cell(|grant| grant.granted_by.clone()),
                if credential.seen_at_ms == 0 {
                    Cell::default()
                } else {
                    Cell::at(credential.seen_at_ms)
                },
                Cell::text(if is_denied { "Denied" } else { "Allowed" }),
            ]));
        }
    }

    let columns = [
        "Name",
        "Identity",
        "Person",
        "Role",
        "Device groups",
        "Through group",
        "Granted by",
        "Last login",
        "Access",
    ];
    Table::new("Roles", columns, rows)
}

/// Returns one row for each person, ordered by name.
fn people_table(credentials: Vec<v1::Credential>, denials: &[v1::Denial], frame: &Frame) -> Table {
    let mut people = BTreeMap::<_, Vec<_>>::new();
    for credential in credentials {
        people.entry(credential.person.clone()).or_default().push(credential);
    }

    let mut rows: Vec<_> =
        people.values().filter_map(|credentials| person_row(credentials, denials, frame)).collect();
    rows.sort_by_cached_key(|row| row.cells.first().map(|name| name.text.to_lowercase()));
    Table::new("List of people", ["Name", "Credentials", "Roles", "Last login", "Access"], rows)
}

fn group_table(grants: &[v1::Grant], frame: &Frame) -> Table {
    let row = |grant: &v1::Grant| {
        let values = [("grantee", grant.grantee.as_str()), ("role", role(grant.role))];
        let row = Row::new([
            Cell::prose(group_label(grant)?),
            Cell::prose(role_text(grant)),
            frame.person(&grant.granted_by),
            frame.ago(grant.granted_at_ms),
        ]);
        Some(row.action(frame.action(Action::REVOKE, values)))
    };

    let columns = ["Group", "Role", "Granted by", "Granted"];
    Table::new("Roles of groups", columns, grants.iter().filter_map(row))
        .or_else("No group has a role. The members of a group get its roles when they log in.")
}

/// Lists the logins without a role, newest first.
fn newcomer_table(mut logins: Vec<v1::Credential>, frame: &Frame) -> Table {
    logins.sort_by_key(|login| Reverse(login.seen_at_ms));
    let row = |login: &v1::Credential| {
        let grant = frame.action(Action::GRANT, [("grantee", &login.identity)]);
        Row::new([
            Cell::code(person_name(&login.identity)),
            Cell::prose(&login.name),
            frame.ago(login.seen_at_ms),
        ])
        .action(grant.map(|link| Link::new("Grant", link.href)))
    };

    let columns = ["ID at the provider", "Name", "Last login"];
    Table::new("Logins without a role", columns, logins.iter().map(row))
}

impl Portal {
    /// Returns one page of the denials that do not name a person, newest first.
    async fn denial_table(
        &self,
        person: &PortalUser,
        mut denials: Vec<v1::Denial>,
        frame: &Frame,
        params: &Params,
    ) -> Result<Table, Failure> {
        denials.sort_by_key(|denial| Reverse(denial.denied_at_ms));
        let skip = params.number::<usize>("denials")?;
        let size = PAGE_ROWS as usize;

        let mut rows = Vec::new();
        for denial in denials.iter().skip(skip).take(size) {
            let row = Row::new([
                Cell::prose(self.subject_label(person, frame, denial.subject.parse()?).await?),
                Cell::prose(&denial.reason),
                frame.person(&denial.denied_by),
                frame.ago(denial.denied_at_ms),
            ]);
            rows.push(row.action(frame.action(Action::ALLOW, [("subject", &denial.subject)])));
        }

        let mut table = Table::new("Denials", ["Name", "Reason", "Denied by", "Denied"], rows);
        let link = |label, skip: usize| Link::new(label, params.with("denials", skip).url(PATH));
        let next = skip.saturating_add(size);
        table.links.extend((skip > 0).then(|| link("Newer", skip.saturating_sub(size))));
        table.links.extend((next < denials.len()).then(|| link("Older", next)));
        Ok(table)
    }
}

/// Shows the people, the provider's groups that have roles, and the other denials.
pub(crate) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    let credentials = portal.credentials(&person).await?;
    let grants = portal.grants(&person).await?;
    let denials = portal.denials(&person).await?;

    let mut frame = portal.frame(&person)?;
    portal.add_names(
        &mut frame,
        grants.iter().map(|grant| (&grant.granted_by, grant.granted_at_ms)),
    )?;
    portal.add_names(
        &mut frame,
        denials.iter().map(|denial| (&denial.denied_by, denial.denied_at_ms)),
    )?;

    let (people_denials, other_denials): (Vec<_>, Vec<_>) =
        denials.into_iter().partition(|denial| {
            denial.subject.parse::<Actor>().is_ok_and(|actor| Grantee::of(&actor).is_some())
        });
    let credentials = with_denied(credentials, &people_denials);
    if params.get("format") == "csv" {
        return Ok(csv_download("people", export(&credentials, &people_denials).csv().into()));
    }

    let needs_link =
        credentials.iter().any(|credential| credential.needs_link && !credential.denied);
    let mut people = people_table(credentials, &people_denials, &frame);
    people.arrange(PATH, &params);
    people.cut(PATH, &params)?;

    let intro = "Everyone who has a role or is denied. The last login is recorded once a day.";
    let mut page = Page::new(frame.clone(), "People", intro);
    page.buttons(
        [Action::GRANT, Action::DENY].into_iter().filter_map(|action| frame.action(action, [])),
    );
    if needs_link {
        page.text(
            "Until a certificate is linked, its holder and people with a login cannot \
             approve each other's requests.",
        );
    }
    page.form(Form::filter(PATH, &[Field::text("q", "Contains")], &params));
    page.table(people);

    let add = frame.action(Action::GRANT, [("kind", "group")]);
    page.heading("Groups of the login provider", add.map(|add| Link::new("Add a group", add.href)));
    page.table(group_table(&grants, &frame));

    let request = v1::ListCredentialsRequest { without_role: true, ..Default::default() };
    let newcomers = portal.call(&person, request).await?.credentials;
    if !newcomers.is_empty() {
        page.heading("Recent logins without a role", None);
        page.text(
            "People may be able to choose their name. Compare the ID with the one at your \
             login provider.",
        );
        page.table(newcomer_table(newcomers, &frame));
    }

    if !other_denials.is_empty() {
        page.heading("Denied devices and certificates", None);
        page.table(portal.denial_table(&person, other_denials, &frame, &params).await?);
    }

    Ok(page.into_response())
}
