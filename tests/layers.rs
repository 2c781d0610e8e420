//! The parts of the product import only parts below them, and the guides name only files that exist.

use std::fs;
use std::path::{Path, PathBuf};

/// The parts in `redirector/src`, the lowest first. `redirector-base` is below all of them.
const PARTS: [&str; 8] = ["config", "dataplane", "health", "cluster", "vip", "agent", "api", "cli"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns all files and folders below a folder.
fn walk(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("target") {
            paths.extend(walk(&path));
        }
        paths.push(path);
    }
    paths
}

/// Returns the parts that a source file reaches from the crate's root. `depth` is the number of modules down to the file.
fn parts_used_by(source: &str, depth: usize) -> Vec<&'static str> {
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    let mut used = Vec::new();
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for rest in code.split(&root).skip(1) {
            let path = if rest.starts_with('{') { rest.split(';').next().unwrap_or(rest) } else { rest };
            let starts: Vec<&str> = match path.strip_prefix('{') {
                Some(group) => group.split(',').map(str::trim_start).collect(),
                None => vec![path],
            };
            let first_word =
                |start: &str| start.split(|c: char| !c.is_alphanumeric() && c != '_').next().map(str::to_owned);
            let words: Vec<String> = starts.into_iter().filter_map(first_word).collect();
            used.extend(PARTS.into_iter().filter(|part| words.iter().any(|word| word == part)));
        }
    }
    used
}

#[test]
fn imports_are_found_in_every_form() {
    let source =
        "use crate::{config, vip::plan};\nfn f() { super::super::cli::run(crate::api::PATH) }\n// crate::agent";
    assert_eq!(parts_used_by(source, 2), ["config", "vip", "api", "cli"]);
}

#[test]
fn imports_point_one_way() {
    let source = root().join("redirector/src");
    let mut wrong = Vec::new();
    for file in walk(&source).iter().filter(|path| path.is_file()) {
        let name = file.strip_prefix(&source).unwrap();
        if name == Path::new("lib.rs") || name == Path::new("main.rs") {
            continue;
        }
        let own = PARTS.iter().position(|part| name.starts_with(part));
        let own = own.unwrap_or_else(|| panic!("{} is in none of the parts", name.display()));
        let depth = name.components().count() - usize::from(name.ends_with("mod.rs"));
        for part in parts_used_by(&fs::read_to_string(file).unwrap(), depth) {
            if PARTS[own + 1..].contains(&part) {
                wrong.push(format!("{} uses `{part}`", name.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "these imports point upwards; move what is shared to the lower part: {wrong:#?}");
}

#[test]
fn design_names_only_files_that_exist() {
    let paths: Vec<PathBuf> =
        ["redirector", "redirector-ebpf", "tests"].iter().flat_map(|top| walk(&root().join(top))).collect();
    let design = fs::read_to_string(root().join("redirector/docs/design.md")).unwrap();
    let words = design.split(|c: char| !c.is_ascii_alphanumeric() && !"/_-.".contains(c));
    let names = words.filter(|word| word.ends_with(".rs") || word.len() > 2 && word.ends_with('/'));
    let missing: Vec<&str> = names.filter(|name| !paths.iter().any(|path| path.ends_with(name))).collect();
    assert!(missing.is_empty(), "design.md names files that do not exist: {missing:?}");
}
