//! The format document lists exactly the audit actions, details and codes that the code can write.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditAction, AuditCode, Detail};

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

/// Returns the first `columns` cells of each row of the table with this header.
fn rows(header: &str, columns: usize) -> BTreeSet<Vec<String>> {
    let table = DOCUMENT.lines().skip_while(|line| !line.starts_with(header));
    let cell = |cell: &str| cell.trim().trim_matches('`').to_owned();
    let rows = table.skip(2).take_while(|line| line.starts_with('|'));
    rows.map(|row| row.split('|').skip(1).take(columns).map(cell).collect()).collect()
}

#[test]
fn the_format_document_lists_every_detail_with_its_type_and_every_code() {
    let details = Detail::ALL.iter().map(|detail| {
        let list = if detail.is_list() { " list" } else { "" };
        vec![detail.name().to_owned(), format!("{}{list}", detail.kind().as_str())]
    });
    assert_eq!(rows("| detail |", 2), details.collect());
    assert_eq!(
        rows("| code | meaning |", 1),
        AuditCode::ALL.iter().map(|code| vec![code.to_string()]).collect()
    );
}
