//! A kernel's image and modules.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

#[derive(Debug)]
pub(crate) struct Kernel {
    /// Its release, as `uname -r` prints it. Derived from the image's path.
    pub(crate) release: String,
    pub(crate) image: PathBuf,
    /// Directory of its modules. `None` if not found: then only built-in drivers work.
    pub(crate) modules: Option<PathBuf>,
}

impl Kernel {
    /// Returns the kernel of an image, with its modules if the paths are those of a distribution:
    /// `boot/vmlinuz-RELEASE` with `lib/modules/RELEASE` beside `boot`, or `lib/modules/RELEASE/vmlinuz`.
    pub(crate) fn at(image: PathBuf) -> Self {
        let name = image.file_name().and_then(OsStr::to_str).unwrap_or_default();
        let folder = image.parent().unwrap_or(Path::new("."));
        let (release, candidates) = match name.strip_prefix("vmlinuz-") {
            Some(release) => {
                let place = |lib: &str| folder.join("..").join(lib).join("modules").join(release);
                (release, vec![place("lib"), place("usr/lib")])
            }
            None => (folder.file_name().and_then(OsStr::to_str).unwrap_or(name), vec![folder.to_owned()]),
        };
        let modules = candidates.into_iter().find(|place| place.join("kernel").is_dir());
        Self { release: release.to_owned(), modules, image }
    }

    /// Finds the kernel in a directory with unpacked packages of a distribution.
    pub(super) fn within(root: &Path) -> Result<Self> {
        let boot = entries(&root.join("boot"));
        let beside_modules = entries(&root.join("usr/lib/modules")).into_iter().map(|release| release.join("vmlinuz"));
        let is_image = |path: &PathBuf| path.is_file() && path.to_string_lossy().contains("/vmlinuz");
        let image = boot.into_iter().chain(beside_modules).find(is_image);
        image.map(Self::at).with_context(|| format!("found no kernel in {}", root.display()))
    }

    /// Returns the files of these modules and their dependencies, each with its line in `modules.dep`. Built-in modules
    /// have no file.
    pub(super) fn files_of(&self, modules: &[&str]) -> Result<BTreeMap<String, String>> {
        let Some(folder) = &self.modules else { return Ok(BTreeMap::new()) };
        let list = folder.join("modules.dep");
        let text = fs::read_to_string(&list).with_context(|| format!("read {}", list.display()))?;
        let lines: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(':')).collect();
        let mut files = BTreeSet::new();
        for (file, dependencies) in &lines {
            if modules.contains(&module_name(file)) {
                // The line contains indirect dependencies too.
                files.extend(dependencies.split_whitespace().chain([*file]));
            }
        }
        let line = |file: &str| format!("{file}:{}", lines.get(file).unwrap_or(&""));
        Ok(files.into_iter().map(|file| (file.to_owned(), line(file))).collect())
    }
}

/// Returns the name in a module's path: `net_failover` for `kernel/drivers/net/net_failover.ko.xz`.
fn module_name(file: &str) -> &str {
    let name = file.rsplit('/').next().unwrap_or(file);
    name.split('.').next().unwrap_or(name)
}

pub(super) fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
