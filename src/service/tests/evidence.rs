//! Tests of the signed evidence about a device.

use holdfast_auth::Operation;
use holdfast_core::crypto::evidence_statement;
use holdfast_core::crypto::testing::DEVICE;
use holdfast_core::domain::limits;

use crate::SignedEvidence;
use crate::testing::*;

async fn evidence(bench: &Bench, id: u8) -> SignedEvidence {
    let permit = bench.permit(&alice(), Operation::GetDeviceEvidence).unwrap();
    bench.audit.device_evidence(&permit, request(id), DEVICE).await.unwrap()
}

#[tokio::test]
async fn evidence_counts_all_disclosures_and_lists_the_newest() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;

    let text = evidence(&bench, 21).await.text;
    assert!(text.contains("No disclosure of its stored keys is recorded"), "{text}");
    assert!(text.contains("  Covered: ") && !text.contains("WARNING"), "{text}");
    assert!(text.contains("no report is recorded") && text.contains("not verified"), "{text}");

    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    for _ in 0..=limits::MAX_EVIDENCE_DISCLOSURES {
        recovery.disclose(&permit, request(20), disclosure()).await.unwrap();
    }

    let signed = evidence(&bench, 22).await;
    assert!(signed.text.contains("Audit records:    251\n  Only the newest 250"));
    assert_eq!(signed.text.matches("Disclosed to:").count(), limits::MAX_EVIDENCE_DISCLOSURES);
    assert_eq!(signed.fields.head, bench.context.state_meta().unwrap().audit);

    // The layout is that of docs/reference/formats-evidence.md.
    let statement = evidence_statement(signed.cluster, &signed.fields, signed.node);
    assert_eq!((statement.len(), &statement[..28]), (148, &b"holdfast device evidence v1\0"[..]));
    assert_eq!(&statement[44..60], DEVICE.as_bytes());
    assert_eq!(statement[60..92], signed.fields.text_sha256);
    assert_eq!(statement[100..132], signed.fields.head.hash);
}
