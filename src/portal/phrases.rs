//! Translations of the help desk's pages. The templates hold the English texts, which are the keys
//! of one table with all other languages.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The languages of the table, in the order of each entry's translations.
const LANGUAGES: [&str; 4] = ["de", "fr", "es", "ko"];
const TABLE: &str = include_str!("languages/help-desk.toml");

static PHRASES: LazyLock<BTreeMap<String, [String; LANGUAGES.len()]>> =
    LazyLock::new(|| toml::from_str(TABLE).unwrap_or_default());

/// Returns the translation of an English text, or the text itself if it has none.
pub(super) fn translate<'a>(language: &str, english: &'a str) -> &'a str {
    let index = LANGUAGES.iter().position(|tag| *tag == language);
    index.and_then(|index| PHRASES.get(english)?.get(index)).map_or(english, String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_that_a_page_translates_is_in_the_table() {
        toml::from_str::<toml::Table>(TABLE).unwrap();

        let mut paths = vec![std::path::PathBuf::from(env!("CARGO_MANIFEST_DIR"))];
        let mut used: Vec<_> =
            holdfast_core::domain::REASONS.map(|reason| reason.title.to_owned()).into();
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }

            let source = std::fs::read_to_string(path).unwrap();
            for call in ["t", "fill"].map(|name| format!("frame.{name}(\"")) {
                let texts = source.split(&call).skip(1).map(|rest| rest.split('"').next().unwrap());
                used.extend(texts.map(|text| text.replace("\\\\", "\\")));
            }
        }

        used.retain(|text| !PHRASES.contains_key(text));
        assert_eq!(used, [""; 0]);

        for (english, translations) in PHRASES.iter() {
            let values = |text: &str| text.matches("{}").count();
            assert!(translations.iter().all(|text| values(text) == values(english)), "{english}");
        }

        assert_eq!([translate("de", "Devices"), translate("en", "Devices")], ["Geräte", "Devices"]);
    }
}
