//! Keeps the commonest ways of deciding by rendered text out of the product, because rewording a
//! message would then change behaviour.

use std::path::Path;

use super::{is_test_file, product, rust_files};

/// The ends of expressions that yield text which Holdfast has rendered for people.
const RENDERED_TEXT: [&str; 6] =
    [".to_string()", ".message", ".message()", ".summary", ".summary()", ".text_output().as_str()"];
/// The methods that look into a text.
const SEARCHES: [&str; 6] =
    [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", ".strip_suffix(", ".split"];
/// The forms that compare a reason code or the title of a column with a literal.
const COMPARISONS: [&str; 6] =
    [".reason()==\"", ".reason()!=\"", ".reason==\"", ".reason!=\"", "column==\"", "column!=\""];
/// The files that may use one of the forms, each with that form.
const EXCEPTIONS: [(&str, &str); 2] = [
    // Rendering: a description is appended unless the message already has it.
    ("client/error.rs", ".message.contains("),
    // The demonstration checks that the table which it shows includes the disk.
    ("devtools/demo/agent.rs", ".text_output().as_str().contains("),
];

#[test]
fn product_code_does_not_decide_by_rendered_text() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    rust_files(&source, &mut files);
    let searches =
        RENDERED_TEXT.iter().flat_map(|text| SEARCHES.map(|call| [*text, call].concat()));
    let forms: Vec<_> = searches.chain(COMPARISONS.map(str::to_owned)).collect();
    let mut found = Vec::new();
    for path in files.into_iter().filter(|path| !is_test_file(path)) {
        let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        let code: String = product(&text).split_whitespace().collect();
        let used = forms.iter().filter(|form| code.contains(*form));
        let forbidden = used.filter(|form| !EXCEPTIONS.contains(&(file, form.as_str())));
        found.extend(forbidden.map(|form| format!("{file}: {form}")));
    }
    assert!(found.is_empty(), "use a typed value, such as ErrorReason or Column: {found:#?}");
}
