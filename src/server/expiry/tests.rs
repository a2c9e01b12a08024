use holdfast_core::crypto::testing::{TestCa, days_from_now, now};

use super::*;
use crate::service::tests::harness::{Bench, trusting};

fn days_said(days: u64) -> Vec<(u64, u64)> {
    let at = |day: u64| Timestamp::from_millis((1000 + day) * DAY_MS);
    let life = Life { begin: at(0), end: at(days) };
    let hour = |look: u64| Timestamp::from_millis(1000 * DAY_MS + look * 3_600_000);
    let said = (0..(days + 1) * 24).filter(|look| is_due(life.left(hour(*look)), *look));
    let mut by_day = std::collections::BTreeMap::new();
    for look in said {
        *by_day.entry(look / 24).or_insert(0) += 1;
    }
    by_day.into_iter().collect()
}

#[test]
fn a_certificate_is_called_old_once_a_day_in_its_last_third_and_hourly_in_its_last_three_days() {
    let said = days_said(30);
    let once: Vec<_> = (20..27).map(|day| (day, 1)).collect();
    let hourly: Vec<_> = (27..31).map(|day| (day, 24)).collect();
    assert_eq!(said, [once, hourly].concat(), "it goes on when the certificate has ended");
    // One that lives shorter than that is called old from its beginning.
    assert_eq!(days_said(2), [(0, 24), (1, 24), (2, 24)]);
}

#[test]
fn what_is_valid_for_ten_years_is_called_old_in_its_last_half_year() {
    assert_eq!(days_said(3653)[0], (3653 - 180, 1));
}

#[tokio::test]
async fn of_several_cas_the_first_that_ends_counts_and_a_signer_that_devices_refuse_is_known() {
    let bench = Bench::ready().await;
    let keyring = query::keyring(bench.node.view()).unwrap().unwrap();
    let (old, next) = (bench.ca.authority(), TestCa::until("node", days_from_now(900)).authority());
    let both = trusting(old.and(next.certificates()).unwrap());
    let found = Lasting::known(Some(&keyring), &both, now());
    let days = |life: Life| (life.end.as_millis() - now().as_millis()).div_ceil(DAY_MS);
    let names: Vec<_> = found.cas.iter().map(|(name, life)| (*name, days(*life))).collect();
    assert_eq!(names, [("node", 365), ("agent", 365), ("operator", 365)]);
    let signer = found.signer.unwrap().unwrap();
    assert_eq!(days(signer), 30);

    let found = Lasting::known(Some(&keyring), &trusting(next), now());
    assert_eq!(days(found.cas[0].1), 900);
    assert_eq!(found.signer, Some(Err(CertificateError::ForeignCa("node"))));
    let later = Lasting::known(Some(&keyring), &both, days_from_now(31));
    assert_eq!(later.signer, Some(Err(CertificateError::Expired)));
    assert_eq!(Lasting::known(None, &both, now()).signer, None);
}
