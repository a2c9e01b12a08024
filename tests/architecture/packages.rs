//! Checks the documentation in the asset lists of the packages, which only a release would use.

use std::collections::BTreeSet;
use std::path::Path;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the sources of a package's assets. Debian and RPM packages share one list.
fn asset_sources(name: &str) -> BTreeSet<String> {
    let text = include_str!("../../deploy/package/packages.toml").replace("{name}", name);
    let tables: toml::Table = text.parse().unwrap();
    let assets =
        ["common", name].into_iter().flat_map(|table| tables[table]["assets"].as_array().unwrap());
    assets.map(|asset| asset[0].as_str().unwrap().to_owned()).collect()
}

/// Returns whether a file matches a pattern whose file name has at most one `*`.
fn matches_a_file(pattern: &str) -> bool {
    let path = Path::new(ROOT).join(pattern);
    let Some((prefix, suffix)) = path.file_name().unwrap().to_str().unwrap().split_once('*') else {
        return path.is_file();
    };
    std::fs::read_dir(path.parent().unwrap()).unwrap().any(|entry| {
        let name = entry.unwrap().file_name().into_string().unwrap();
        name.starts_with(prefix) && name.ends_with(suffix)
    })
}

#[test]
fn packages_have_the_licences_and_only_existing_pages_for_users() {
    for program in ["holdfast", "holdfast-agent"] {
        let sources = asset_sources(program);
        assert!(sources.contains("LICENSE") && matches_a_file("LICENSE"), "{program}");
        assert!(sources.contains(&format!("target/package/{program}.notices")), "{program}");
        for source in sources.iter().filter(|source| source.starts_with("docs/")) {
            assert!(matches_a_file(source), "{program}: no file matches {source}");
            let for_developers = ["docs/develop/", "docs/decisions/"];
            assert!(!for_developers.iter().any(|prefix| source.starts_with(prefix)), "{source}");
        }
    }
}
