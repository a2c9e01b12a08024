use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::*;

const SECRET: &str = "427438-052107-078254-570911-549054-504603-100254-219252";

/// Returns a list that has written a few runs, and its file.
fn written() -> (SpillList<String>, File) {
    let mut list = SpillList::of_texts();
    list.extend(vec![SECRET.to_owned(); 100]);
    let file = list.runs.level(0).unwrap().file.try_clone().unwrap();
    (list, file)
}

proptest! {
    #![proptest_config(property_config(10))]

    #[test]
    fn records_come_back_as_from_a_stable_sort(
        texts in proptest::collection::vec(
            ("[\0aé\u{10ffff}]{0,3}", 0..3_u64, 0..400_usize),
            0..1500,
        ),
    ) {
        let mut list = SpillList::<(String, u64, String)>::sorted(|(text, number, _), key| {
            key.text(text).number(*number);
        });
        let texts = texts.into_iter().map(|(text, number, size)| (text, number, "x".repeat(size)));
        let mut records: Vec<_> = texts.collect();

        list.extend(records.clone());
        records.sort_by_key(|(text, number, _)| (text.clone(), *number));
        prop_assert_eq!(list.iter().map(Result::unwrap).collect::<Vec<_>>(), records);
    }
}

#[test]
fn file_has_no_name_and_no_plaintext() {
    let (_list, file) = written();
    let metadata = file.metadata().unwrap();
    assert_eq!(metadata.nlink(), 0);

    let mut bytes = vec![0; usize::try_from(metadata.len()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    assert!(bytes.len() > 50 * SECRET.len());
    assert!(!bytes.windows(6).any(|window| window == b"052107"));

    // Equal blocks would show that a nonce is reused.
    let first = &bytes[8..40];
    assert_eq!(bytes.windows(first.len()).filter(|window| *window == first).count(), 1);
}

#[test]
fn damaged_file_is_an_error() {
    for offset in [0, 500] {
        let (list, file) = written();
        file.write_all_at(&[0xff; 8], offset).unwrap();

        let error = list.iter().find_map(Result::err).unwrap();
        assert!(error.to_string().contains("the file is damaged"), "{error}");
    }
}

#[test]
fn full_disk_is_an_error_instead_of_a_shorter_list() {
    let (mut list, _) = written();
    list.runs.level(0).unwrap().file = File::options().write(true).open("/dev/full").unwrap();

    list.extend(vec![SECRET.to_owned(); 100]);
    let read: Vec<_> = list.iter().collect();

    let [Err(error)] = read.as_slice() else { panic!("{} results", read.len()) };
    let error = error.to_string();
    assert!(error.contains("No space left on device") && error.contains("TMPDIR"), "{error}");
}
