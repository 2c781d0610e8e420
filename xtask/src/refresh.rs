//! `cargo xtask build-ebpf`: compiles the BPF objects, and replaces or checks the [checked-in ones](prebuilt).

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};

use crate::ebpf::{self, Toolchain};
use crate::prebuilt::{self, Stamp};
use crate::setup::{self, Purpose};
use crate::{step, user};

const REFRESH_HINT: &str = "run `cargo xtask build-ebpf`, and commit the result";

/// Options of `cargo xtask build-ebpf`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Replace nothing. Fail unless the sources compile to the same bytes as the checked-in objects have.
    #[arg(long)]
    check: bool,
}

/// Compiles the objects, and then replaces or checks the checked-in ones.
pub(crate) fn command(args: &Args) -> Result<()> {
    setup::install_during(Purpose::Ebpf, || Ok(()))?;
    println!("compiling the BPF objects; the first time, this takes a few minutes");
    let objects = Objects::compile()?;
    if !args.check {
        return user::with_file_rights(|| objects.save(step::workspace()));
    }
    match objects.compare(step::workspace())? {
        Comparison::Equal => println!("the checked-in BPF objects come from these sources"),
        Comparison::Inconclusive(why) => println!("{why}"),
    }
    Ok(())
}

/// Fails if the sources have changed since the checked-in objects were compiled.
pub(crate) fn ensure_current(workspace: &Path) -> Result<()> {
    ensure!(prebuilt::is_current(workspace)?, "the checked-in BPF objects are stale: {REFRESH_HINT}");
    Ok(())
}

/// Newly compiled objects, as they would be checked in.
pub(crate) struct Objects {
    stamp: Stamp,
    /// The name and the bytes of each.
    images: Vec<(&'static str, Vec<u8>)>,
}

/// The result of a comparison that has not failed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    /// The bytes differ, but so do the toolchains. The text names both.
    Inconclusive(String),
}

impl Objects {
    /// Compiles all objects, and removes their DWARF, which is four fifths of them. BTF stays, with its line numbers.
    pub(crate) fn compile() -> Result<Self> {
        let target = step::target();
        // Set-up holds this lock while it installs the toolchain.
        let _lock = user::with_file_rights(|| ebpf::lock(&target))?;
        let toolchain = Toolchain::find()?;
        let llvm = toolchain.compiler.llvm;
        let objcopy = setup::find(&format!("llvm-objcopy-{llvm}")).or_else(|| setup::find("llvm-objcopy"));
        let objcopy = objcopy.with_context(|| format!("found no llvm-objcopy; on Debian, install llvm-{llvm}"))?;
        let sources = prebuilt::hash_sources(step::workspace())?;
        let stamp = Stamp { sources, toolchain: describe(&toolchain, &objcopy)? };

        let scratch = tempfile::tempdir().context("cannot make a temporary directory")?;
        let mut images = Vec::new();
        for name in [ebpf::OBJECT, ebpf::BENCH_OBJECT] {
            let object = ebpf::build(&toolchain, name, step::workspace(), &target, user::command)?;
            let stripped = scratch.path().join(name);
            step::read(Command::new(&objcopy).arg("--strip-debug").arg(object).arg(&stripped))?;
            images.push((name, fs::read(stripped)?));
        }
        Ok(Self { stamp, images })
    }

    fn save(&self, workspace: &Path) -> Result<()> {
        fs::create_dir_all(workspace.join(prebuilt::DIRECTORY))?;
        for (name, image) in &self.images {
            let file = prebuilt::path(workspace, name);
            fs::write(&file, image).with_context(|| format!("write {}", file.display()))?;
            println!("{:>5} kB  {}", image.len() / 1000, file.display());
        }
        self.stamp.write(workspace)
    }

    /// Compares these objects with the checked-in ones.
    pub(crate) fn compare(&self, workspace: &Path) -> Result<Comparison> {
        let recorded = Stamp::read(workspace).filter(|stamp| stamp.sources == self.stamp.sources);
        let recorded = recorded.with_context(|| format!("the checked-in BPF objects are stale: {REFRESH_HINT}"))?;
        for (name, image) in &self.images {
            let file = prebuilt::path(workspace, name);
            if fs::read(&file).with_context(|| format!("read {}", file.display()))? == *image {
                continue;
            }
            ensure!(
                recorded.toolchain != self.stamp.toolchain,
                "{} is not what its sources compile to: {REFRESH_HINT}",
                file.display()
            );
            return Ok(Comparison::Inconclusive(format!(
                "the checked-in BPF objects are NOT VERIFIED, since this machine has another toolchain\n    \
                 theirs: {}\n    here:   {}",
                recorded.toolchain, self.stamp.toolchain
            )));
        }
        Ok(Comparison::Equal)
    }
}

/// Returns the versions of all tools that shape an object. Cargo mixes the host into the names of symbols too.
fn describe(toolchain: &Toolchain, objcopy: &Path) -> Result<String> {
    let rustc = toolchain.compiler.root.join("bin/rustc");
    let mut parts = Vec::new();
    for tool in [rustc.as_path(), toolchain.linker.as_path(), objcopy] {
        let text = step::read(Command::new(tool).arg("--version"))?;
        // LLVM's tools print lines without a number first.
        let version = text.lines().find(|line| line.contains(|letter: char| letter.is_ascii_digit()));
        parts.push(version.with_context(|| format!("{} names no version", tool.display()))?.trim().to_owned());
    }
    Ok(format!("{}; on {}", parts.join("; "), env::consts::ARCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(sources: &str, toolchain: &str, image: &[u8]) -> Objects {
        let stamp = Stamp { sources: sources.to_owned(), toolchain: toolchain.to_owned() };
        Objects { stamp, images: vec![(ebpf::OBJECT, image.to_vec())] }
    }

    #[test]
    fn only_another_toolchain_excuses_other_bytes() {
        let workspace = tempfile::tempdir().unwrap();
        objects("abc", "rustc 1", b"code").save(workspace.path()).unwrap();
        let compare = |sources, toolchain, image| objects(sources, toolchain, image).compare(workspace.path());

        assert_eq!(compare("abc", "rustc 1", b"code").unwrap(), Comparison::Equal);
        assert_eq!(compare("abc", "rustc 2", b"code").unwrap(), Comparison::Equal);
        assert!(matches!(compare("abc", "rustc 2", b"else").unwrap(), Comparison::Inconclusive(_)));
        assert!(compare("abc", "rustc 1", b"else").unwrap_err().to_string().contains("is not what"));
        assert!(compare("abd", "rustc 2", b"code").unwrap_err().to_string().contains("stale"));
    }
}
