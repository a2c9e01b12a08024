//! Keeps the front ends from deciding by the state store, which bypasses the rules of the API.

use std::path::Path;

use super::{is_test_file, product, rust_files};

#[test]
fn portal_does_not_read_the_state_store() {
    let mut files = Vec::new();
    rust_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/server/portal"), &mut files);
    files.retain(|path| {
        let text = std::fs::read_to_string(path).unwrap();
        let reads = [".consensus()", ".state_meta()"].map(|call| product(&text).contains(call));
        !is_test_file(path) && reads.contains(&true)
    });
    assert!(files.is_empty(), "call the API or a use case of the service: {files:#?}");
}
