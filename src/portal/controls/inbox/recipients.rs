//! Who gets mail about requests, and who does not.

use std::sync::Arc;

use axum::extract::{Query, State};
use holdfast_auth::Operation;
use holdfast_core::domain::Actor;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::Page;
use crate::layout::cell::{Cell, Tone};
use crate::layout::frame::Frame;
use crate::layout::table::{Row, Table};
use crate::params::Params;
use crate::response::{Failure, HandlerResult};

const NO_MAIL: &str = "Mail is not set up, so nobody is told about new requests.";

impl Portal {
    /// Returns a warning if someone who decides requests gets no mail about them. The check covers
    /// the user, and also the other deciders if the user may list credentials.
    pub(super) async fn mail_notice(
        &self,
        person: &PortalUser,
        frame: &Frame,
    ) -> Result<Option<String>, Failure> {
        if !frame.approves {
            return Ok(None);
        }
        if !self.backend.sends_mail()? {
            return Ok(Some(frame.t(NO_MAIL)));
        }

        let mut people = vec![person.caller.actor().clone()];
        if frame.may(Operation::ListCredentials) {
            people.extend(self.backend.deciders().await?);
        }
        let addresses = self.backend.mail_addresses(&people).await?;

        // The first entry belongs to the user.
        if addresses.first().is_none_or(Vec::is_empty) {
            let notice =
                frame.t("You get no mail about new requests, because your address is not known.");
            return Ok(Some(notice));
        }

        let unknown_count =
            addresses.iter().filter(|own_addresses| own_addresses.is_empty()).count();
        if unknown_count == 0 {
            return Ok(None);
        }

        let people = if unknown_count == 1 { "person" } else { "people" };
        Ok(Some(format!(
            "No mail address is known for {unknown_count} {people} who can decide requests."
        )))
    }

    /// Returns a row for each person who decides requests, those without an address first.
    async fn recipient_rows(&self) -> Result<Vec<Row>, Failure> {
        let deciders = self.backend.deciders().await?;
        let addresses = self.backend.mail_addresses(&deciders).await?;

        let mut rows = Vec::new();
        for (actor, own_addresses) in deciders.into_iter().zip(addresses) {
            let name = Cell::person(&self.backend.login_name(&actor)?, &actor.to_string());
            if !own_addresses.is_empty() {
                rows.push(Row::new([name, Cell::lines(own_addresses), Cell::default()]));
                continue;
            }

            let remedy = match actor {
                Actor::Operator(_) => "Link the certificate to the person's login under People.",
                _ => {
                    "The person has to log in once, and the mail settings need an address \
                     template for their domain."
                }
            };
            rows.insert(
                0,
                Row::new([name, Cell::badge("No address", Tone::Warning), Cell::prose(remedy)]),
            );
        }

        Ok(rows)
    }
}

/// Shows the people who decide requests, with their addresses.
pub(crate) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    portal.require(&person, Operation::ListCredentials)?;
    // The result is not needed. The call is a linearizable read, so the local reads below see
    // current state.
    portal.disclosure_status(&person).await?;

    let intro = "Each person is told about the requests that they can decide. A person who has a \
         role through a group is known only after their first login.";
    let page = Page::new(portal.frame(&person)?, "Who gets mail", intro);
    let rows =
        if portal.backend.sends_mail()? { portal.recipient_rows().await? } else { Vec::new() };
    let mut table =
        Table::new("Recipients", ["Person", "Address", "What to do"], rows).or_else(NO_MAIL);
    table.class = "stacked";
    page.list(table, &params)
}
