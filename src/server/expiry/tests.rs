use holdfast_core::crypto::CertificateError;
use holdfast_core::crypto::testing::{TestCa, days_from_now, now};
use holdfast_core::domain::DAY_MS;
use holdfast_state::query;

use super::*;
use crate::validity::ValidityPeriod;
use holdfast_service::testing::{Bench, trusting};

fn warnings_per_day(days: u64) -> Vec<(u64, u64)> {
    let at = |day: u64| Timestamp::from_millis((1000 + day) * DAY_MS);
    let life = ValidityPeriod { begin: at(0), end: at(days) };
    let hour = |check: u64| Timestamp::from_millis(1000 * DAY_MS + check * 3_600_000);
    let warnings = (0..(days + 1) * 24)
        .filter(|check| is_due(ExpiryStage::of(life.long_lived(), hour(*check)), *check));

    let mut by_day = std::collections::BTreeMap::new();
    for check in warnings {
        *by_day.entry(check / 24).or_insert(0) += 1;
    }
    by_day.into_iter().collect()
}

#[test]
fn warns_daily_in_the_last_third_and_hourly_in_the_last_three_days() {
    let warnings = warnings_per_day(30);

    let once: Vec<_> = (20..27).map(|day| (day, 1)).collect();
    let hourly: Vec<_> = (27..31).map(|day| (day, 24)).collect();
    assert_eq!(warnings, [once, hourly].concat(), "it goes on when the certificate has ended");

    // A certificate with a lifetime under three days is reported hourly from the start.
    assert_eq!(warnings_per_day(2), [(0, 24), (1, 24), (2, 24)]);
}

#[test]
fn ten_year_certificate_is_reported_only_in_its_last_half_year() {
    assert_eq!(warnings_per_day(3653)[0], (3653 - 180, 1));
}

#[tokio::test]
async fn earliest_ca_expiry_counts_and_a_rejected_signer_is_detected() {
    let bench = Bench::ready().await;
    let keyring = query::keyring(bench.node.state_store()).unwrap().unwrap();
    let old = bench.ca.authority();
    let next = TestCa::until("node", days_from_now(900)).authority();
    let both = trusting(old.extended_with(next.certificates()).unwrap());

    let certificates = LongLivedCertificates::from_keyring(Some(&keyring), &both, now());
    let days = |life: ValidityPeriod| (life.end.as_millis() - now().as_millis()).div_ceil(DAY_MS);
    let names: Vec<_> = certificates.cas.iter().map(|(name, life)| (*name, days(*life))).collect();
    assert_eq!(names, [("node", 365), ("agent", 365), ("operator", 365)]);
    let signer = certificates.signer.unwrap().unwrap();
    assert_eq!(days(signer), 30);

    let certificates = LongLivedCertificates::from_keyring(Some(&keyring), &trusting(next), now());
    assert_eq!(days(certificates.cas[0].1), 900);
    assert_eq!(certificates.signer, Some(Err(CertificateError::ForeignCa("node"))));

    let later = LongLivedCertificates::from_keyring(Some(&keyring), &both, days_from_now(31));
    assert_eq!(later.signer, Some(Err(CertificateError::Expired)));
    assert_eq!(LongLivedCertificates::from_keyring(None, &both, now()).signer, None);
}
