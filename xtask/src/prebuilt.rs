//! The checked-in BPF objects, and the hash that ties them to their sources.
//!
//! With them a build needs no BPF toolchain, and users run the instructions that the tested kernels have accepted.
//! `redirector/crates/object/build.rs` includes this file too.

use std::collections::BTreeSet;
use std::fs;
use std::hash::Hasher as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use crate::ebpf;

/// The directory of the objects and their [`Stamp`], in the workspace.
pub const DIRECTORY: &str = "redirector/crates/object/prebuilt";

const STAMP: &str = "stamp.toml";

/// Returns the path of a checked-in object.
pub fn path(workspace: &Path, object: &str) -> PathBuf {
    workspace.join(DIRECTORY).join(format!("{object}.o"))
}

/// Returns whether the checked-in objects were compiled from the present sources.
pub fn is_current(workspace: &Path) -> Result<bool> {
    let sources = hash_sources(workspace)?;
    Ok(Stamp::read(workspace).is_some_and(|stamp| stamp.sources == sources))
}

/// What objects were compiled from, and with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The result of [`hash_sources`].
    pub sources: String,
    /// The versions of the tools. Other versions may emit other bytes.
    pub toolchain: String,
}

impl Stamp {
    /// Reads the stamp of the checked-in objects. `None` if it is missing or damaged.
    pub fn read(workspace: &Path) -> Option<Self> {
        let text = fs::read_to_string(workspace.join(DIRECTORY).join(STAMP)).ok()?;
        Some(Self { sources: value(&text, "sources")?.to_owned(), toolchain: value(&text, "toolchain")?.to_owned() })
    }

    /// Replaces the stamp of the checked-in objects.
    pub fn write(&self, workspace: &Path) -> Result<()> {
        let Self { sources, toolchain } = self;
        let text = format!(
            "# What these objects were compiled from, and with. `cargo xtask build-ebpf` writes this folder.\n\
             sources = \"{sources}\"\n\
             toolchain = \"{toolchain}\"\n"
        );
        let file = workspace.join(DIRECTORY).join(STAMP);
        fs::write(&file, text).with_context(|| format!("write {}", file.display()))
    }
}

/// Returns a hash of the crate's files, its locked dependencies and the compiler's flags. It is the same wherever the
/// workspace is checked out.
pub fn hash_sources(workspace: &Path) -> Result<String> {
    let mut hasher = SipHasher13::new();
    let mut add = |text: &str| {
        hasher.write(text.as_bytes());
        hasher.write_u8(0);
    };

    let package = workspace.join(ebpf::PACKAGE);
    let mut files = rust_files(&package.join("src"))?;
    files.push(package.join("Cargo.toml"));
    files.sort();
    for file in files {
        add(&file.strip_prefix(&package)?.to_string_lossy());
        add(&read(&file)?);
    }

    let lock_file = read(&workspace.join("Cargo.lock"))?;
    locked_dependencies(&lock_file).iter().for_each(|package| add(package));
    ebpf::RUSTFLAGS.into_iter().for_each(add);
    Ok(format!("{:032x}", hasher.finish128().as_u128()))
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("read {}", file.display()))
}

fn rust_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("read {}", directory.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(rust_files(&path)?);
        } else if path.is_file() && path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns `NAME VERSION` of the BPF crate and of all that it depends on. The dependencies of build scripts and macros
/// count too, since cargo mixes their versions into the names of symbols.
fn locked_dependencies(lock_file: &str) -> BTreeSet<String> {
    /// Only the host's build of the crate uses it.
    const HOST_ONLY: &str = "aya";

    let mut found = BTreeSet::new();
    let mut pending = vec![ebpf::PACKAGE];
    while let Some(wanted) = pending.pop() {
        for entry in lock_file.split("[[package]]") {
            let (Some(name), Some(version)) = (value(entry, "name"), value(entry, "version")) else { continue };
            // A dependency has a version only if the file has several of that name.
            let package = format!("{name} {version}");
            if (wanted == name || wanted == package) && name != HOST_ONLY && found.insert(package) {
                pending.extend(entry.lines().filter_map(|line| line.strip_prefix(" \"")?.strip_suffix("\",")));
            }
        }
    }
    found
}

/// Returns the value of the line `KEY = "VALUE"`. Programs write these files, so they need no parser for TOML, which
/// every command would have to compile first.
fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = \"")?.strip_suffix('"'))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const LOCK_FILE: &str = r#"
[[package]]
name = "aya"
version = "0.14.0"

[[package]]
name = "aya-ebpf"
version = "0.2.1"
dependencies = [
 "syn 2.0.1",
]

[[package]]
name = "redirector-ebpf"
version = "0.1.0"
dependencies = [
 "aya",
 "aya-ebpf",
]

[[package]]
name = "syn"
version = "1.0.1"

[[package]]
name = "syn"
version = "2.0.1"
"#;

    /// Returns a new workspace with a current stamp.
    fn workspace() -> TempDir {
        let workspace = tempfile::tempdir().unwrap();
        let root = workspace.path();
        fs::create_dir_all(root.join("redirector-ebpf/src/pipeline")).unwrap();
        fs::create_dir_all(root.join(DIRECTORY)).unwrap();
        fs::write(root.join("redirector-ebpf/src/pipeline/owner.rs"), "fn owner() {}").unwrap();
        fs::write(root.join("redirector-ebpf/Cargo.toml"), "[package]").unwrap();
        fs::write(root.join("Cargo.lock"), LOCK_FILE).unwrap();
        Stamp { sources: hash_sources(root).unwrap(), toolchain: "rustc".to_owned() }.write(root).unwrap();
        workspace
    }

    #[test]
    fn hash_does_not_depend_on_the_place_of_the_checkout() {
        assert_eq!(hash_sources(workspace().path()).unwrap(), hash_sources(workspace().path()).unwrap());
    }

    #[test]
    fn only_changes_that_reach_the_objects_make_them_stale() {
        for (file, text, stays_current) in [
            ("redirector-ebpf/src/pipeline/owner.rs", "fn other() {}", false),
            ("redirector-ebpf/src/pipeline/new.rs", "", false),
            ("redirector-ebpf/Cargo.toml", "[features]", false),
            ("Cargo.lock", LOCK_FILE.replace("0.2.1", "0.2.2").as_str(), false),
            ("Cargo.lock", LOCK_FILE.replace("2.0.1", "2.0.2").as_str(), false),
            ("redirector/crates/object/prebuilt/stamp.toml", "", false),
            ("redirector-ebpf/src/pipeline/.owner.rs.swp", "", true),
            ("Cargo.lock", LOCK_FILE.replace("0.14.0", "0.15.0").as_str(), true),
            ("Cargo.lock", LOCK_FILE.replace("1.0.1", "1.0.2").as_str(), true),
        ] {
            let workspace = workspace();
            fs::write(workspace.path().join(file), text).unwrap();
            assert_eq!(is_current(workspace.path()).unwrap(), stays_current, "{file}: {text}");
        }
    }
}
