//! The mail to people who have lost a role or their access, and to the existing administrators when
//! the root key appoints a new one. One administrator can remove the others, but not without their
//! knowledge.

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, AuditRecord, Detail, Role};
use holdfast_core::wording::time;
use holdfast_service::{Context, ServiceError};

use super::addresses::is_administrator;
use super::{Mail, Mailer, author, log_no_address};

const REMOVAL_SUBJECT: &str = "An administrator of Holdfast was removed";

/// Returns whether the record is that of a revocation, a person's denial or a use of the root key
/// as an approval.
pub(super) fn is_notified(record: &AuditRecord) -> bool {
    is_appointment(record) || holdfast_state::query::removed_grantee(record).is_some()
}

fn is_appointment(record: &AuditRecord) -> bool {
    record.action == AuditAction::Grant
        && record.outcome == AuditOutcome::Ok
        && record.details.has(Detail::RootKey)
}

/// Returns the mail about the record. It omits the reason of a denial, which is for the auditors.
pub(super) async fn compose(
    mailer: &Mailer,
    context: &Context,
    record: &AuditRecord,
) -> Result<Vec<Mail>, ServiceError> {
    let grantee_details =
        [Detail::Grantee, Detail::GranteeLogin, Detail::GranteeGroup, Detail::Identity];
    let wording = context.wording(record)?;
    let grantee = grantee_details
        .into_iter()
        .find_map(|detail| wording.detail(&record.details, detail))
        .unwrap_or_default();

    let (subject, people) = if is_appointment(record) {
        let subject = "The root key has approved a new administrator of Holdfast".to_owned();
        (subject, context.recent_administrators(record.clone()).await?)
    } else {
        let subject = match wording.detail(&record.details, Detail::Role) {
            Some(role) => format!("Your grant of the role {role} in Holdfast was revoked"),
            None => "Your access to Holdfast was denied".to_owned(),
        };
        (subject, context.removed_people(record.clone()).await?)
    };

    let body = format!(
        "{subject}.\n\nFor:  {grantee}\nBy:   {}\nWhen: {}\n\n\
         If you did not expect this, tell an auditor or your security team.\n",
        author(record),
        time(record.time.as_millis())
    );

    address_notice(mailer, context, record, &Notice { subject, body }, &people).await
}

/// The subject and the body of the mail to the people whom a record concerns.
struct Notice {
    subject: String,
    body: String,
}

/// Addresses the mail to the people's own addresses. If the mail concerns administrators, the
/// addresses in `mail.administrators` get a copy, because a removed administrator may have no other
/// known address.
async fn address_notice(
    mailer: &Mailer,
    context: &Context,
    record: &AuditRecord,
    notice: &Notice,
    people: &[Actor],
) -> Result<Vec<Mail>, ServiceError> {
    let Notice { subject, body } = notice;
    let personal_addresses = mailer.addresses.of_people(context, people).await?;
    let mut mails = Mail::for_each(subject, body, personal_addresses.into_iter().flatten());

    let mut entered = mailer.addresses.entered.clone();
    entered.retain(|address| mails.iter().all(|mail| mail.to != *address));
    if is_appointment(record) {
        mails.extend(Mail::for_each(subject, body, entered.into_iter()));
    } else if removes_administrator(context, record, people)? {
        let copy = format!("{REMOVAL_SUBJECT}. This is a copy of their notification.\n\n{body}");
        mails.extend(Mail::for_each(REMOVAL_SUBJECT, &copy, entered.into_iter()));
    }

    if mails.is_empty() && !people.is_empty() {
        log_no_address(subject);
    }

    Ok(mails)
}

/// Returns whether a removal ends the administrator role, or denies a person who has it.
fn removes_administrator(
    context: &Context,
    record: &AuditRecord,
    people: &[Actor],
) -> Result<bool, ServiceError> {
    match (record.details.get(Detail::Role), people) {
        (Some(role), _) => Ok(role == Role::Administrator.as_str()),
        (None, [denied]) => is_administrator(context, denied),
        (None, _) => Ok(false),
    }
}
