//! The mail that announces to a primary user that another user is due to replace them.

use holdfast_client::console::time;
use holdfast_core::domain::{
    AuditAction, AuditCode, AuditRecord, DAY_MS, Detail, UserDomains, limits,
};

use super::{Mail, Mailer, computer};

/// Returns true if the record announces that its user is to be replaced as the primary user.
pub(super) fn is_notified(record: &AuditRecord) -> bool {
    record.action == AuditAction::PrimaryUser
        && record.details.code(Detail::Event) == Some(AuditCode::PrimaryUserEnding)
}

/// Returns the mail for the user who is to be replaced. It omits the successor's name, which the
/// device chooses.
pub(super) fn compose(mailer: &Mailer, record: &AuditRecord, domains: &UserDomains) -> Vec<Mail> {
    let computer = computer(&record.host_name);
    let delay_ms = u64::from(limits::NEXT_PRIMARY_USER_DELAY_DAYS) * DAY_MS;
    let due = time(record.time.as_millis().saturating_add(delay_ms));
    let subject = format!("Another person is taking over {computer}");
    let body = format!(
        "Another person has recently used {computer}\n\
         on many more days than you, and is due to replace you as its primary user.\n\n\
         Not before: {due}\n\n\
         The recovery key is then replaced. The other person can obtain the new key\n\
         through self-service, and you may no longer be able to.\n\n\
         If you have handed the computer over, you need to do nothing. Otherwise, tell\n\
         your help desk before that time. An administrator can prevent the change.\n"
    );
    mailer.address_to_each(&subject, &body, record.user.as_slice(), domains)
}
