//! The mail to the people who can decide a request. It has no text that a device or a requester
//! has typed, and nothing that a former member of staff must not learn.

use std::collections::BTreeMap;

use holdfast_core::domain::{Actor, AuditRecord, SettingGroup, Timestamp};
use holdfast_core::wording::time;
use holdfast_service::{Context, ServiceError};
use holdfast_state::query::{self, Request, RequestKind};

use super::{Mail, Mailer, author};

/// Maximum number of requests of all devices together that are mailed in an hour.
const MAX_DEVICE_REQUESTS_PER_HOUR: u32 = 5;
/// Maximum number of one person's requests of one kind that are mailed in an hour.
const MAX_PERSON_REQUESTS_PER_HOUR: u32 = 20;
const HOUR_MS: u64 = 3_600_000;

/// The requests of one hour.
struct Window {
    start: Timestamp,
    count: u32,
}

/// The rate limiter of the mail about requests. A new leader starts a new count.
#[derive(Default)]
pub(super) struct RateLimiter {
    /// The current hour, by kind and person.
    windows: BTreeMap<(RequestKind, Option<Actor>), Window>,
}

impl RateLimiter {
    /// Counts a request. Returns how many more are mailed after it, or `None` if it is not mailed.
    fn admit(&mut self, kind: RequestKind, requester: &Actor, now: Timestamp) -> Option<u32> {
        self.windows
            .retain(|_, window| now.as_millis().abs_diff(window.start.as_millis()) < HOUR_MS);

        let (person, limit) = if requester.is_operator() {
            (Some(requester.clone()), MAX_PERSON_REQUESTS_PER_HOUR)
        } else {
            (None, MAX_DEVICE_REQUESTS_PER_HOUR)
        };

        let window = self.windows.entry((kind, person)).or_insert(Window { start: now, count: 0 });
        window.count = window.count.saturating_add(1);
        limit.checked_sub(window.count)
    }
}

/// Returns the mail for each person who can decide the request that `record` has created.
pub(super) async fn compose(
    mailer: &Mailer,
    context: &Context,
    limiter: &mut RateLimiter,
    record: &AuditRecord,
) -> Result<Vec<Mail>, ServiceError> {
    let Some(request) = context.request_of_record(record.clone()).await? else {
        return Ok(Vec::new());
    };
    let Some(remaining) = limiter.admit(request.kind, &request.requester, record.time) else {
        return Ok(Vec::new());
    };

    let settings = query::settings(context.consensus().state_store(), &[SettingGroup::Portal])?;
    let (subject, mut body) = format_subject_and_body(&request, record, settings.get("portal.url"));
    if remaining == 0 {
        body.push_str(
            "\nFor up to an hour, further requests like this one are only in the inbox.\n",
        );
    }

    let deciders = context.deciders(Some(request)).await?;
    mailer.address_to_staff(context, subject, &body, &deciders).await
}

/// Returns the subject and the body. `portal` is the portal's URL, if it has one.
fn format_subject_and_body(
    request: &Request,
    record: &AuditRecord,
    portal: Option<&str>,
) -> (&'static str, String) {
    let (subject, effect) = match request.kind {
        RequestKind::Key => (
            "A request for a recovery key waits for your decision",
            "A caller may be locked out until it is decided.",
        ),
        RequestKind::Exemption => (
            "A request for an exemption waits for your decision",
            "The exemption applies while the request waits.",
        ),
        RequestKind::Change => {
            ("A change waits for your decision", "The proposal expires after 7 days.")
        }
    };

    let requester =
        if request.requester.is_operator() { author(record) } else { "a device".to_owned() };
    let link =
        portal.map(|url| format!("{}/inbox\n", url.trim_end_matches('/'))).unwrap_or_default();
    let when = time(record.time.as_millis());
    let body = format!(
        "{subject}.\n{effect}\n\n\
         From: {requester}\nWhen: {when}\n\n\
         Decide it in your Holdfast inbox.\n{link}"
    );

    (subject, body)
}

#[cfg(test)]
mod tests {
    use holdfast_state::testing::{agent, operator};

    use super::*;

    #[test]
    fn devices_share_five_mails_an_hour_and_cannot_use_up_those_of_a_person() {
        let mut limiter = RateLimiter::default();
        let mut mailed = |requester: fn(u8) -> Actor, ms| {
            let at = Timestamp::from_millis(ms);
            (0..100)
                .filter_map(|n| limiter.admit(RequestKind::Exemption, &requester(n), at))
                .count()
        };

        assert_eq!([mailed(agent, 0), mailed(|_| operator("hugo"), 0)], [5, 20]);
        assert_eq!([mailed(agent, HOUR_MS - 1), mailed(agent, HOUR_MS)], [0, 5]);
    }
}
