//! The README and the guides name only what exists: links, files, commands, flags and keys.

mod commands;
mod markdown;
mod released;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use commands::Programs;
use markdown::Page;

const DOCS: &str = "redirector/docs";
const DESIGN: &str = "redirector/docs/developers/design.md";
/// A newcomer reads no more than this.
const README_LINES_MAX: usize = 120;
/// A name with one of these endings is a file of the repository.
const ENDINGS: [&str; 5] = [".rs", ".md", ".svg", ".png", ".yml"];
/// So is a path that starts with one of these folders.
const FOLDERS: [&str; 8] =
    ["redirector/", "redirector-ebpf/", "tests/", "xtask/", "benches/", "examples/", "packaging/", "docs/"];

fn root() -> &'static Path {
    xtask::step::workspace()
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns all files and folders below a folder, without what builds make.
fn walk(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("target") && !path.ends_with(".git") {
            paths.extend(walk(&path));
        }
        paths.push(path);
    }
    paths
}

/// Returns whether a guide means this path by a name. It may leave out the first folders, and a crate's `src`.
fn is_named(path: &Path, name: &str) -> bool {
    path.ends_with(name) || path.iter().filter(|part| *part != "src").collect::<PathBuf>().ends_with(name)
}

/// Returns the README, the changelog and all guides, by their path from the root.
fn guides() -> BTreeMap<PathBuf, Page> {
    let names = walk(&root().join(DOCS)).into_iter().map(|path| path.strip_prefix(root()).unwrap().to_owned());
    let paths = names.filter(|path| path.extension().is_some_and(|ending| ending == "md"));
    let paths = paths.chain(["README.md", "redirector/CHANGELOG.md"].map(PathBuf::from));
    paths.map(|path| (path.clone(), Page::parse(&read(path)))).collect()
}

/// Fails with all mistakes that `find` returns for the guides.
fn assert_no_mistakes(find: impl Fn(&Path, &Page) -> Vec<String>) {
    let mut mistakes = Vec::new();
    for (path, page) in guides() {
        mistakes.extend(find(&path, &page).iter().map(|mistake| format!("{}: {mistake}", path.display())));
    }
    assert!(mistakes.is_empty(), "\n{}", mistakes.join("\n"));
}

/// Returns the words of a text that may be names of files.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/_-.*".contains(letter));
    words.map(|word| word.trim_end_matches('.')).filter(|word| !word.starts_with(['/', '.']) && !word.contains('*'))
}

#[test]
fn links_lead_to_files_and_headings() {
    let anchors: BTreeMap<PathBuf, _> =
        guides().into_iter().map(|(path, page)| (root().join(path).canonicalize().unwrap(), page.anchors)).collect();
    let leads_somewhere = |guide: &Path, link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { guide.to_owned() } else { guide.with_file_name(file) };
        let Ok(target) = root().join(target).canonicalize() else { return false };
        anchor.is_empty() || anchors.get(&target).is_some_and(|anchors| anchors.contains(anchor))
    };
    assert_no_mistakes(|guide, page| {
        let broken = page.links.iter().filter(|link| !link.contains("://") && !leads_somewhere(guide, link));
        broken.map(|link| format!("{link} leads nowhere")).collect()
    });
}

#[test]
fn named_files_exist() {
    let paths = walk(root());
    let is_of_repository = |name: &&str| {
        let is_unit = name.starts_with("redirector") && (name.ends_with(".service") || name.ends_with(".timer"));
        is_unit
            || ENDINGS.iter().any(|ending| name.ends_with(ending))
            || FOLDERS.iter().any(|folder| name.starts_with(folder))
    };
    assert_no_mistakes(|_, page| {
        let code = page.spans.iter().chain(page.blocks.iter().map(|(_, text)| text));
        let files = code.flat_map(|text| names(text)).filter(is_of_repository);
        let missing = files.filter(|name| !paths.iter().any(|path| is_named(path, name)));
        missing.map(|name| format!("there is no {name}")).collect()
    });
}

/// Errors, comments and examples send their readers to guides.
#[test]
fn product_names_only_guides_that_exist() {
    let paths = walk(root());
    for file in paths.iter().filter(|path| path.starts_with(root().join("redirector"))) {
        // Folders and pictures have no text.
        let text = fs::read_to_string(file).unwrap_or_default();
        for line in text.lines().filter(|line| line.contains(".md")) {
            for name in names(line).filter(|name| name.ends_with(".md")) {
                assert!(paths.iter().any(|path| path.ends_with(name)), "{} names {name}", file.display());
            }
        }
    }
}

#[test]
fn commands_and_flags_exist() {
    let programs = Programs::new();
    assert_no_mistakes(|_, page| {
        let blocks: Vec<String> = page.blocks.iter().map(|(_, text)| text.replace("\\\n", " ")).collect();
        let lines = blocks.iter().flat_map(|text| text.lines()).map(|line| (line, programs.check_line(line)));
        let spans = page.spans.iter().map(|span| (span.as_str(), programs.check_span(span)));
        lines.chain(spans).filter_map(|(code, result)| Some(format!("{}, in `{code}`", result.err()?))).collect()
    });
}

/// Returns the calls of `redirector` in a source text: those in backticks, and those that start a string or a line in it.
fn quoted_calls(text: &str) -> Vec<String> {
    // A string of Rust may go on in the next line.
    let mut parts = text.split("\\\n");
    let first = parts.next().unwrap_or_default();
    let text: String = [first].into_iter().chain(parts.map(str::trim_start)).collect();

    let mut calls = Vec::new();
    for (at, _) in text.match_indices("redirector ") {
        let before = &text[..at];
        let is_call = before.ends_with(['`', '"']) && !before.ends_with("b\"")
            || ["  ", "\\n", "sudo ", "/bin/"].iter().any(|start| before.ends_with(start));
        if is_call {
            let call = text[at..].split(['`', '"', '\\', '\n', ',']).next().unwrap_or_default();
            // A placeholder of `format!` may bring its own space.
            calls.push(call.replace('{', " {"));
        }
    }
    calls
}

/// Errors, advice, help texts, units and the console name commands.
#[test]
fn product_names_only_commands_that_exist() {
    let programs = Programs::new();
    let mut count = 0;
    let mut mistakes = Vec::new();
    for file in walk(&root().join("redirector")).iter().filter(|file| !file.starts_with(root().join(DOCS))) {
        // Folders and pictures have no text.
        for call in quoted_calls(&fs::read_to_string(file).unwrap_or_default()) {
            count += 1;
            mistakes
                .extend(programs.check_line(&call).err().map(|why| format!("{}: {why}, in `{call}`", file.display())));
        }
    }
    assert!(count > 100, "only {count} calls were found");
    assert!(mistakes.is_empty(), "\n{}", mistakes.join("\n"));
}

#[test]
fn configurations_have_only_known_keys() {
    assert_no_mistakes(|_, page| {
        let texts = page.blocks.iter().filter(|(language, _)| language == "toml");
        // Most blocks are a part of a file, so they have other errors.
        let errors: Vec<_> = texts.filter_map(|(_, text)| redirector_config::parse("guide", text).err()).collect();
        let unknown =
            errors.iter().flat_map(|errors| errors.list()).filter(|error| error.message.starts_with("unknown"));
        unknown.map(|error| format!("there is no key {}", error.field)).collect()
    });
}

#[test]
fn list_of_commands_is_complete() {
    let page = Page::parse(&read(Path::new(DOCS).join("commands.md")));
    let is_listed = |name: &str| page.spans.iter().any(|span| span.split(' ').next() == Some(name));
    let programs = Programs::new();
    let names =
        programs.redirector.get_subcommands().filter(|command| !command.is_hide_set()).map(|one| one.get_name());
    let missing: Vec<&str> = names.filter(|name| *name != "help" && !is_listed(name)).collect();
    assert!(missing.is_empty(), "commands.md lacks {missing:?}");
}

#[test]
fn readme_is_short_and_leads_to_every_guide() {
    let text = read("README.md");
    assert!(text.lines().count() <= README_LINES_MAX, "it has {} lines", text.lines().count());
    let index = Path::new(DOCS).join("README.md");
    assert!(Page::parse(&text).links.iter().any(|link| Path::new(link) == index), "it does not lead to the index");
    let links = Page::parse(&read(&index)).links;
    let is_linked = |guide: &PathBuf| *guide == index || links.iter().any(|link| index.with_file_name(link) == *guide);
    let missing: Vec<PathBuf> =
        guides().into_keys().filter(|path| path.starts_with(DOCS) && !is_linked(path)).collect();
    assert!(missing.is_empty(), "the index lacks {missing:?}");
}

/// The simulations, chaos and the fault sweep enforce the times of `promises`.
#[test]
fn table_of_failures_has_the_enforced_times() {
    let text = read(Path::new(DOCS).join("failures.md"));
    let rows: Vec<&str> = text.lines().filter(|line| line.contains(" s | ")).collect();
    assert_eq!(rows.len(), promises::outage::ALL.len(), "{rows:#?}");
    for (row, (fault, outage)) in rows.iter().zip(promises::outage::ALL) {
        let expected = format!("| {fault} | {} s | ", outage.as_millis() as f64 / 1000.0);
        assert!(row.starts_with(&expected), "`{row}` must start with `{expected}`");
    }
}

#[test]
fn design_names_only_files_that_exist() {
    let paths: Vec<PathBuf> =
        ["redirector", "redirector-ebpf", "tests"].iter().flat_map(|top| walk(&root().join(top))).collect();
    let design = read(DESIGN);
    let words = design.split(|c: char| !c.is_ascii_alphanumeric() && !"/_-.".contains(c));
    let names = words.filter(|word| word.ends_with(".rs") || word.len() > 2 && word.ends_with('/'));
    let missing: Vec<&str> = names.filter(|name| !paths.iter().any(|path| is_named(path, name))).collect();
    assert!(missing.is_empty(), "design.md names files that do not exist: {missing:?}");
}
