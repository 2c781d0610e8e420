//! The files that a package installs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use tempfile::TempDir;

use crate::arch::Arch;
use crate::step;

/// Files and folders of the workspace, with their place in the documentation. The links between them keep working.
const DOCUMENTS: [(&str, &str); 10] = [
    ("redirector/CHANGELOG.md", "CHANGELOG.md"),
    ("LICENSE", "copyright"),
    ("redirector/docs", "docs"),
    ("redirector/example.toml", "example.toml"),
    ("redirector/example-small.toml", "example-small.toml"),
    ("redirector/examples", "examples"),
    ("redirector/packaging/ansible", "packaging/ansible"),
    ("redirector/packaging/helm", "packaging/helm"),
    ("redirector/packaging/hooks", "packaging/hooks"),
    ("redirector/packaging/monitoring", "packaging/monitoring"),
];

/// Each shell, with the file that it loads.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/redirector"),
    ("fish", "share/fish/vendor_completions.d/redirector.fish"),
    ("zsh", "share/zsh/site-functions/_redirector"),
];

/// A temporary directory that stands for the root of a host.
pub(super) struct Tree {
    root: TempDir,
    /// The directory with `bin`, `lib` and `share`.
    pub(super) prefix: PathBuf,
}

impl Tree {
    /// Collects all files below a prefix, such as `usr`.
    pub(super) fn stage(binary: &Path, prefix: &str) -> Result<Self> {
        let root = tempfile::tempdir().context("cannot make a temporary directory")?;
        let tree = Self { prefix: root.path().join(prefix), root };
        tree.add_program(binary)?;
        tree.add_units(prefix)?;
        for (source, name) in DOCUMENTS {
            copy(&step::workspace().join(source), &tree.prefix.join("share/doc/redirector").join(name))?;
        }
        Ok(tree)
    }

    pub(super) fn root(&self) -> &Path {
        self.root.path()
    }

    /// Adds the stripped binary, and what it generates from its commands.
    fn add_program(&self, binary: &Path) -> Result<()> {
        let stripped = self.prefix.join("bin/redirector");
        let pages = self.prefix.join("share/man/man1");
        create_parent(&stripped)?;
        let arch = Arch::of(binary)?;
        arch.strip(binary, &stripped)?;
        step::read(arch.command(binary).args(["generate", "man"]).arg(&pages))?;
        step::read(Command::new("gzip").args(["--best", "--no-name", "--recursive"]).arg(&pages))?;
        for (shell, file) in COMPLETIONS {
            write(&self.prefix.join(file), step::read(arch.command(binary).args(["generate", "completions", shell]))?)?;
        }
        Ok(())
    }

    /// Adds the units and their user. The sources name paths below `/usr`.
    fn add_units(&self, prefix: &str) -> Result<()> {
        let packaging = step::workspace().join("redirector/packaging");
        for unit in fs::read_dir(packaging.join("systemd"))? {
            let unit = unit?;
            let text = fs::read_to_string(unit.path())?.replace("/usr/", &format!("/{prefix}/"));
            write(&self.prefix.join("lib/systemd/system").join(unit.file_name()), text)?;
        }
        copy(&packaging.join("package/sysusers.conf"), &self.prefix.join("lib/sysusers.d/redirector.conf"))
    }

    /// Adds the empty directory of the configuration.
    pub(super) fn add_config_directory(&self) -> Result<()> {
        Ok(fs::create_dir_all(self.root().join("etc/redirector"))?)
    }

    /// Gives all files the usual modes, whatever the umask of this process and of the checkout was.
    pub(super) fn set_modes(&self) -> Result<()> {
        step::read(Command::new("chmod").args(["--recursive", "u=rwX,go=rX,a-s"]).arg(self.root())).map(drop)
    }
}

/// Copies a file or a folder. Creates the directories above it.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    create_parent(to)?;
    step::read(Command::new("cp").arg("--recursive").arg(from).arg(to)).map(drop)
}

/// Writes a file. Creates the directories above it.
pub(super) fn write(file: &Path, text: String) -> Result<()> {
    create_parent(file)?;
    fs::write(file, text).with_context(|| format!("write {}", file.display()))
}

fn create_parent(file: &Path) -> Result<()> {
    let parent = file.parent().context("a file of a package has a directory")?;
    fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))
}
