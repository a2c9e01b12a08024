//! The page of the groups, and the choice of groups in forms.

use std::sync::Arc;

use axum::extract::{Query, State};
use holdfast_auth::Operation;
use holdfast_proto::v1;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::catalogue::{Action, DEVICES};
use crate::layout::Page;
use crate::layout::cell::Cell;
use crate::layout::form::{Field, Form};
use crate::layout::frame::Frame;
use crate::layout::table::{Row, Table};
use crate::params::Params;
use crate::response::{Failure, HandlerResult};

impl Portal {
    /// Returns the names of the groups that the user may see, in ascending order.
    pub(crate) async fn group_names(&self, person: &PortalUser) -> Result<Vec<String>, Failure> {
        let groups = self.groups(person).await?;
        Ok(groups.into_iter().map(|group| group.name).collect())
    }

    /// Offers the groups in the form of an action. If the action puts devices into a group, the
    /// page gets a link that creates one and then returns to the form.
    pub(crate) async fn offer_groups_in(
        &self,
        person: &PortalUser,
        page: &mut Page,
        form: Form,
        action: &Action,
        values: &Params,
    ) -> Result<Form, Failure> {
        if !action.fields.iter().any(Field::names_groups) {
            return Ok(form);
        }

        if matches!(action.operation, Operation::IssueToken | Operation::AddDeviceToGroup) {
            let back = values.without(&["token", "request_id", "group"]).url(person.uri.path());
            page.buttons(page.frame.action(Action::GROUP_CREATE, [("back", &back)]));
        }

        let names = self.group_names(person).await?;
        Ok(form.offer_groups(&names))
    }
}

fn group_row(group: &v1::Group, frame: &Frame) -> Row {
    let name = [("group", group.name.as_str())];
    let devices = Params::from(name);
    let quotas_path = frame.action(Action::QUOTAS, []).map(|link| link.href).unwrap_or_default();
    let delete_link = if group.in_use { None } else { frame.action(Action::GROUP_DELETE, name) };

    Row::new([
        Cell::text(&group.name).to(devices.url(DEVICES)),
        Cell::number(group.devices),
        Cell::number(group.compliant_devices).to(devices.with("status", "compliant").url(DEVICES)),
        Cell::text(if group.has_policy { "Additional rules" } else { "As for all devices" })
            .to("/policies"),
        Cell::text(if group.dual_control { "Yes" } else { "No" }).to(quotas_path),
    ])
    .action(delete_link)
    .action(frame.action(Action::TOKEN, name))
}

/// Shows the groups with their devices and rules.
pub(crate) async fn list(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    let groups = portal.groups(&person).await?;

    let intro = "A device joins the group of its set-up file, and can be added to others in the \
         list of devices.";
    let mut page = Page::new(portal.frame(&person)?, "Groups", intro);
    page.buttons(page.frame.action(Action::GROUP_CREATE, []));

    let columns = ["Group", "Devices", "Compliant", "Policy", "Dual control"];
    let rows = groups.iter().map(|group| group_row(group, &page.frame));
    let table = Table::new("List of groups", columns, rows).or_else("There are no groups yet.");
    page.list(table, &params)
}
