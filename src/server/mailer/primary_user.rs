//! The mail that announces a device's next primary user. It goes to the present primary user or, if
//! there is none, to all other users.

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditRecord, DAY_MS, Detail, UserDomains, limits,
};
use holdfast_core::wording::time;

use super::{Mail, Mailer, describe_computer};

/// Returns true if the record tells its user that another person is due to become the primary user.
pub(super) fn is_notified(record: &AuditRecord) -> bool {
    record.action == AuditAction::PrimaryUser
        && matches!(
            record.details.code(Detail::Event),
            Some(AuditCode::PrimaryUserEnding | AuditCode::PrimaryUserNotice)
        )
}

/// Returns the mail for the user of the audit record. The mail omits the successor's name, because
/// the device chooses that name.
pub(super) async fn compose(
    mailer: &Mailer,
    record: &AuditRecord,
    domains: &UserDomains,
) -> Vec<Mail> {
    let computer = describe_computer(&record.host_name);
    let delay_ms = u64::from(limits::NEXT_PRIMARY_USER_DELAY_DAYS) * DAY_MS;
    let due = time(record.time.as_millis().saturating_add(delay_ms));

    let subject = format!("Another person is taking over {computer}");
    let body = format!(
        "Another person has recently used {computer}\n\
         on many more days than you, and is due to become its primary user.\n\n\
         Not before: {due}\n\n\
         The recovery key is then replaced. The other person can obtain the new key\n\
         through self-service, and you may not be able to.\n\n\
         If the computer is theirs now, you need to do nothing. Otherwise, tell\n\
         your help desk before that time. An administrator can prevent the change.\n"
    );

    mailer.address_to_each(&subject, &body, record.user.as_slice(), domains).await
}
