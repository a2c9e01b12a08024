//! Limits import cycles between the files of a crate: a file in a cycle can only be understood
//! together with all the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{is_test_file, product, rust_files};

const MAX_CYCLE_FILES: usize = 3;

type Module = Vec<String>;

/// Parses one path, expanding braces, into `found`, and returns the remaining text.
fn take_paths<'a>(mut rest: &'a str, mut at: Module, found: &mut Vec<Module>) -> &'a str {
    loop {
        if let Some(inside) = rest.strip_prefix('{') {
            rest = inside.trim_start();
            while !rest.starts_with('}') && !rest.is_empty() {
                rest = take_paths(rest, at.clone(), found);
                // Skip an alias (`as NAME`).
                rest = rest.trim_start_matches(|c| c != ',' && c != '}');
                rest = rest.trim_start_matches(',').trim_start();
            }
            return rest.trim_start_matches('}');
        }
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        if !word.is_empty() {
            at.push(word.to_owned());
        }
        match after.strip_prefix("::") {
            Some(more) if !word.is_empty() => rest = more,
            _ => {
                found.push(at);
                return after;
            }
        }
    }
}

/// Returns the paths that a module refers to with `crate::` or `super::`.
fn named(code: &str, module: &Module) -> Vec<Module> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::") {
        take_paths(&code[at + "crate::".len()..], Vec::new(), &mut found);
    }
    for (at, _) in code.match_indices("super::") {
        if code[..at].ends_with("::") {
            continue;
        }
        let mut rest = &code[at..];
        let mut parent = module.clone();
        while let Some(above) = rest.strip_prefix("super::") {
            rest = above;
            parent.pop();
        }
        take_paths(rest, parent, &mut found);
    }
    found
}

/// Returns the re-exports of a module, each with the path of the original item.
fn re_exports(code: &str, module: &Module) -> BTreeMap<Module, Module> {
    let mut found = Vec::new();
    for (at, word) in code.match_indices(" use ") {
        let rest = &code[at + word.len()..];
        if code[..at].ends_with("pub") && !rest.starts_with("crate::") {
            take_paths(rest.trim_start_matches("self::"), module.clone(), &mut found);
        }
    }
    let own = |path: &Module| [&module[..], &path[path.len() - 1..]].concat();
    // The re-export of a whole crate would resolve to itself without end.
    found.retain(|path| own(path) != *path);
    found.into_iter().map(|path| (own(&path), path)).collect()
}

/// Returns the modules of the crate in `source`, each with the modules that it refers to.
fn graph(source: &Path) -> BTreeMap<Module, BTreeSet<Module>> {
    let mut files = Vec::new();
    rust_files(source, &mut files);
    files.retain(|path| !is_test_file(path));
    let code: BTreeMap<Module, String> = files
        .iter()
        .map(|path| {
            let inside = path.strip_prefix(source).unwrap().with_extension("");
            let mut module: Module =
                inside.iter().map(|part| part.to_str().unwrap().to_owned()).collect();
            module.pop_if(|last| last == "lib");
            (module, product(&std::fs::read_to_string(path).unwrap()))
        })
        .collect();
    let re_exports: BTreeMap<Module, Module> =
        code.iter().flat_map(|(module, code)| re_exports(code, module)).collect();
    // Resolves a path to the module that defines the item, following re-exports.
    let home = |path: &Module| {
        let mut path = path.clone();
        // A module may re-export an item that has the name of a module.
        while let Some((shorter, real)) = (1..=path.len())
            .filter(|end| !code.contains_key(&path[..*end]))
            .find_map(|end| Some((end, re_exports.get(&path[..end])?)))
        {
            path = [&real[..], &path[shorter..]].concat();
        }
        while !path.is_empty() && !code.contains_key(&path) {
            path.pop();
        }
        path
    };
    let edges = code.iter().map(|(module, text)| {
        let homes = named(text, module).iter().map(home).filter(|home| home != module).collect();
        (module.clone(), homes)
    });
    edges.collect()
}

/// Returns the cycles of the crate in `source` that have too many files.
fn large_cycles(source: &Path) -> BTreeSet<Vec<String>> {
    let graph = graph(source);
    let within = |from: &Module| {
        let mut seen = BTreeSet::new();
        let mut next = vec![from.clone()];
        while let Some(module) = next.pop() {
            for other in graph.get(&module).into_iter().flatten() {
                if seen.insert(other.clone()) {
                    next.push(other.clone());
                }
            }
        }
        seen
    };
    let reached: BTreeMap<&Module, BTreeSet<Module>> =
        graph.keys().map(|module| (module, within(module))).collect();
    assert!(reached.len() > 10, "{} files were read", reached.len());
    reached
        .iter()
        .map(|(module, others)| {
            let back = others.iter().filter(|other| reached[other].contains(*module));
            back.map(|other| other.join("::")).collect()
        })
        .filter(|cycle: &Vec<_>| cycle.len() > MAX_CYCLE_FILES)
        .collect()
}

#[test]
fn no_import_cycle_has_more_than_three_files() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let crates = std::fs::read_dir(root.join("src")).unwrap().map(|entry| entry.unwrap().path());
    let crates = crates.chain([root.join("chaos/src")]).filter(|dir| dir.join("lib.rs").exists());
    let crates = crates.filter(|dir| !dir.ends_with("workspace-hack"));
    let cycles: Vec<_> = crates.flat_map(|dir| large_cycles(&dir)).collect();
    assert!(cycles.is_empty(), "import cycles: {cycles:#?}");
}

#[test]
fn braces_in_paths_are_expanded() {
    let module = ["raft", "link"].map(str::to_owned).to_vec();
    let code =
        "use crate::a::{self, b::{C, d as e}, F}; let x = super::g::h(1); use super::super::i;";
    let found: Vec<_> = named(code, &module).iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["a::self", "a::b::C", "a::b::d", "a::F", "raft::g::h", "i"]);
}

#[test]
fn re_exported_crate_is_not_followed() {
    assert!(re_exports("pub use serde;", &vec!["enums".to_owned()]).is_empty());
}
