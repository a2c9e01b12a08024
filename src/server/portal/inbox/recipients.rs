//! Who gets mail about requests, and who does not.

use std::sync::Arc;

use axum::extract::{Query, State};
use holdfast_auth::Operation;
use holdfast_core::domain::{Actor, SettingGroup};
use holdfast_service::ServiceError;

use crate::mailer::AddressBook;
use crate::portal::Portal;
use crate::portal::cell::{Cell, Tone};
use crate::portal::frame::Frame;
use crate::portal::layout::Page;
use crate::portal::params::Params;
use crate::portal::person::PortalUser;
use crate::portal::response::{Failure, HandlerResult};
use crate::portal::table::{Row, Table};

const NO_MAIL: &str = "Mail is not set up, so nobody is told about new requests.";

impl Portal {
    /// Returns the address templates, or `None` if mail is not set up.
    fn address_book(&self) -> Result<Option<AddressBook>, ServiceError> {
        let settings = self.context.settings_of(SettingGroup::Mail)?;
        Ok(settings
            .has_group(SettingGroup::Mail)
            .then(|| AddressBook::new(&settings.table("mail.addresses"))))
    }

    /// Returns a warning if the user, or a colleague whom they may list, decides requests and gets
    /// no mail about them.
    pub(super) async fn mail_notice(
        &self,
        person: &PortalUser,
        frame: &Frame,
    ) -> Result<Option<String>, Failure> {
        if !frame.approves {
            return Ok(None);
        }
        let failed = |error| self.bearer.status(&error);
        let Some(book) = self.address_book().map_err(failed)? else {
            return Ok(Some(frame.t(NO_MAIL)));
        };
        let address = book.of_person(&self.context, person.caller.actor()).map_err(failed)?;
        if address.is_none() {
            let notice =
                frame.t("You get no mail about new requests, because your address is not known.");
            return Ok(Some(notice));
        }
        let mut unknown = 0_usize;
        if frame.may(Operation::ListCredentials) {
            for actor in self.context.deciders(None).await.map_err(failed)? {
                unknown +=
                    usize::from(book.of_person(&self.context, &actor).map_err(failed)?.is_none());
            }
        }
        let people = if unknown == 1 { "person" } else { "people" };
        Ok((unknown > 0).then(|| {
            format!("No mail address is known for {unknown} {people} who can decide requests.")
        }))
    }

    /// Returns a row for each person who decides requests, those without an address first.
    async fn recipient_rows(&self, book: &AddressBook) -> Result<Vec<Row>, ServiceError> {
        let mut rows = Vec::new();
        for actor in self.context.deciders(None).await? {
            let name = Cell::person(&self.context.login_name(&actor)?, &actor.to_string());
            if let Some(address) = book.of_person(&self.context, &actor)? {
                rows.push(Row::new([name, Cell::text(address.to_string()), Cell::default()]));
                continue;
            }
            let remedy = match actor {
                Actor::Operator(_) => "Link the certificate to the person's login under People.",
                _ => {
                    "The person has to log in once, and the mail settings need an address template for their domain."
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
pub(in crate::portal) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    portal.require(&person, Operation::ListCredentials)?;
    // The call makes the local reads below linearizable.
    portal.disclosure_status(&person).await?;
    let intro = "Each person is told about the requests that they can decide. A person who has a role through a group is known only after their first login.";
    let page = Page::new(portal.frame(&person)?, "Who gets mail", intro);
    let failed = |error| portal.bearer.status(&error);
    let rows = match portal.address_book().map_err(failed)? {
        Some(book) => portal.recipient_rows(&book).await.map_err(failed)?,
        None => Vec::new(),
    };
    let mut table =
        Table::new("Recipients", ["Person", "Address", "What to do"], rows).or_else(NO_MAIL);
    table.class = "stacked";
    page.list(table, &params)
}
