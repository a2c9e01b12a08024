//! The mail about unlock methods that were added to a volume or removed from it.

use holdfast_core::domain::{AuditAction, AuditRecord, Detail, User, limits};
use holdfast_core::wording::time;
use holdfast_service::{Context, ServiceError};

use super::{MAX_ACCOUNT_BYTES, Mail, Mailer, describe_computer};

/// Returns true if the record is a change of unlock methods that the users must be notified of.
pub(super) fn is_notified(record: &AuditRecord) -> bool {
    record.action == AuditAction::UnlockChange && record.details.has(Detail::Notification)
}

/// Returns the mail for each user of the device that reported the change.
pub(super) async fn compose(
    mailer: &Mailer,
    context: &Context,
    record: &AuditRecord,
) -> Result<Vec<Mail>, ServiceError> {
    let computer = describe_computer(&record.host_name);
    let subject = format!("The ways to unlock {computer} were changed");

    let users = context.users_of_device(record)?;
    let domains = context.mail_domains()?;
    Ok(mailer.address_to_each(&subject, &format_body(record, &computer), &users, &domains).await)
}

fn format_body(record: &AuditRecord, computer: &str) -> String {
    let details = &record.details;
    let added = list_methods(record, Detail::AddedMethods, Detail::AddedSlots);
    let removed = list_methods(record, Detail::RemovedMethods, Detail::RemovedSlots);

    let detected = time(details.number(Detail::DetectedMs).unwrap_or_default());
    let account = record.user.as_ref().map_or_else(|| "unknown".to_owned(), account_name);

    let limit = u64::from(limits::MAX_UNLOCK_NOTIFICATIONS_PER_DAY);
    let limit_notice = if details.number(Detail::Notification) == Some(limit) {
        "\nFurther changes today are recorded for your help desk, but are not mailed.\n"
    } else {
        ""
    };

    format!(
        "The ways to unlock a disk of {computer} were changed.\n\n\
         Detected: {detected}\nAccount:  {account}\nAdded:    {added}\nRemoved:  {removed}\n\n\
         If you did not expect this, tell your help desk: another person may be\n\
         able to unlock the disk, even after its recovery key is replaced.\n{limit_notice}"
    )
}

/// Lists the unlock methods and the key slots that these two details of the record name.
fn list_methods(record: &AuditRecord, methods: Detail, slots: Detail) -> String {
    match (record.details.all(methods), record.details.all(slots)) {
        ([], _) => "nothing".to_owned(),
        (methods, []) => methods.join(", "),
        (methods, slots) => format!("{} (key slot {})", methods.join(", "), slots.join(", ")),
    }
}

/// Returns an account's name without its domain. The device chooses the name, so it must contain
/// neither a sentence nor anything that a mail client turns into a link.
fn account_name(user: &User) -> String {
    let is_plain = user.name().chars().all(|c| c.is_alphanumeric() || ".-_'&$".contains(c));
    if user.name().len() <= MAX_ACCOUNT_BYTES && is_plain {
        user.name().replace('.', "[.]")
    } else {
        "named in the audit log".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_name_is_neither_a_link_nor_a_sentence() {
        let shown = |name: &str| account_name(&User::new("CORP", name).unwrap());
        assert_eq!(shown("evil.example"), "evil[.]example");
        for name in ["call 555 now", "https://evil", &"x".repeat(65)] {
            assert_eq!(shown(name), "named in the audit log");
        }
    }
}
