//! The mail to people who have lost a role or their access, and to the administrators whom the root
//! key may have replaced. One administrator can remove the others, but not without their knowledge.

use holdfast_client::console::time;
use holdfast_core::domain::{AuditAction, AuditOutcome, AuditRecord, Detail};
use holdfast_service::{Context, ServiceError};

use super::{Mail, Mailer, author};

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
    let named = [Detail::Grantee, Detail::GranteeLogin, Detail::GranteeGroup, Detail::Identity];
    let whom = named.into_iter().find_map(|one| record.details.get(one)).unwrap_or_default();
    let (subject, people) = if is_appointment(record) {
        let subject = "The root key has approved a new administrator of Holdfast".to_owned();
        (subject, context.recent_administrators(record.clone()).await?)
    } else {
        let subject = match record.details.get(Detail::Role) {
            Some(role) => format!("Your grant of the role {role} in Holdfast was revoked"),
            None => "Your access to Holdfast was denied".to_owned(),
        };
        (subject, context.removed_people(record.clone()).await?)
    };
    let body = format!(
        "{subject}.\n\nFor:  {whom}\nBy:   {}\nWhen: {}\n\n\
         If you did not expect this, tell an auditor or your security team.\n",
        author(record),
        time(record.time.as_millis())
    );
    mailer.address_to_people(context, &subject, &body, &people)
}
