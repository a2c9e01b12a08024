//! The format document lists exactly the audit actions that the code can write.

use std::collections::BTreeSet;

use holdfast_core::domain::AuditAction;

const DOCUMENT: &str = include_str!("../../docs/reference/formats-audit.md");

#[test]
fn the_format_document_lists_every_audit_action_and_no_other() {
    let table = DOCUMENT.lines().skip_while(|line| !line.starts_with("| action |"));
    let rows = table.skip(2).take_while(|line| line.starts_with('|'));
    let names = rows.filter_map(|row| row.split('|').nth(1)).flat_map(|cell| cell.split(','));
    let documented: BTreeSet<_> = names.map(|name| name.trim().trim_matches('`')).collect();
    let written: BTreeSet<_> = AuditAction::ALL.iter().map(|action| action.as_str()).collect();
    let differences: Vec<_> = written.symmetric_difference(&documented).collect();
    assert!(
        differences.is_empty(),
        "docs/reference/formats-audit.md and the code differ in {differences:?}"
    );
}
