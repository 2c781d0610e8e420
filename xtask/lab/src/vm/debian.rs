//! Downloads and unpacks Debian's kernels, emulator and arm64 programs without installing them. Uses separate package lists, so the
//! machine's remain unchanged.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use xtask::arch::Arch;
use xtask::step;

use super::kernel::entries;
use super::{Kernel, QEMU, Userspace};

/// Small archives with all kernels from 6.1, and with an emulator for Debian 12. The main archives are larger and have
/// older kernels.
const SOURCES: &str = "\
Types: deb
URIs: http://deb.debian.org/debian
Suites: bookworm-backports trixie-backports
Components: main
Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg

Types: deb
URIs: http://deb.debian.org/debian-security
Suites: bookworm-security trixie-security
Components: main
Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg
";

/// The archive for the programs of another architecture. Their C library must be at least as new as the cross compiler's.
const USERSPACE_SOURCE: &str = "
Types: deb
URIs: http://deb.debian.org/debian
Suites: trixie
Components: main
Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg
";

/// What the lab and the product need in a virtual machine.
const USERSPACE_PACKAGES: [&str; 4] = ["busybox-static", "iproute2", "libgcc-s1", "util-linux"];

/// Directory of the downloads. All checkouts share it.
const CACHE: &str = "/var/cache/redirector/kernels";

/// Package of the emulator, in a version whose libraries are those of Debian 12.
const EMULATOR: &str = "qemu-system-x86/bookworm-backports";

/// Debian's package archive, and a cache of kernels.
pub(crate) struct Archive {
    arch: Arch,
    folder: PathBuf,
    /// Names of all kernel packages in the archive.
    packages: BTreeSet<String>,
    /// Lock, so that two processes do not unpack the same kernel at once.
    _lock: File,
}

impl Archive {
    /// Updates the package lists. If that fails, uses the cached lists and kernels.
    pub(crate) fn open(arch: Arch) -> Result<Self> {
        let folder = Path::new(CACHE).join(arch.debian_name());
        let lists = folder.join("lists/partial");
        fs::create_dir_all(&lists).with_context(|| format!("create {}", lists.display()))?;
        let path = folder.join("lock");
        let lock = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        lock.lock().with_context(|| format!("lock {}", path.display()))?;
        let mut archive = Self { arch, folder, packages: BTreeSet::new(), _lock: lock };
        let sources = archive.folder.join("debian.sources");
        let text = if arch == Arch::HOST { SOURCES.to_owned() } else { [SOURCES, USERSPACE_SOURCE].concat() };
        fs::write(&sources, text).with_context(|| format!("write {}", sources.display()))?;
        let listed = step::read(archive.apt("apt-get").args(["-qq", "update"])).and_then(|_| {
            step::read(archive.apt("apt-cache").args(["search", "--names-only", "^linux-(image|binary|modules)-[0-9]"]))
        });
        match listed {
            Ok(found) => {
                archive.packages = found.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
            }
            Err(error) => println!(
                "  cannot update the package lists, using the kernels in {}: {error:#}",
                archive.folder.display()
            ),
        }
        Ok(archive)
    }

    /// Returns the newest kernel of these series, such as `6.12`, that has modules. The flavour is the end of its release,
    /// such as `cloud-amd64`.
    pub(crate) fn newest(&self, series: &[&str], flavour: &str) -> Result<Kernel> {
        let offered = self.packages.iter().filter_map(|package| package.splitn(3, '-').nth(2));
        let offered = offered.filter(|release| self.packages_of(release).is_some()).map(str::to_owned);
        let fetched =
            entries(&self.folder).into_iter().filter_map(|path| path.file_name()?.to_str().map(str::to_owned));
        let release = newest_of(offered, series, flavour).or_else(|| newest_of(fetched, series, flavour));
        let release = release.with_context(|| format!("Debian's archive has no Linux {}", series.join(" or ")))?;
        let root = self.folder.join(&release);
        if !root.exists() {
            self.fetch(&release, &root)?;
        }
        Kernel::within(&root)
    }

    /// Returns the packages of a kernel and its modules. `None` if the archive lacks one of them.
    fn packages_of(&self, release: &str) -> Option<Vec<String>> {
        let [image, binary, modules] = ["image", "binary", "modules"].map(|part| format!("linux-{part}-{release}"));
        match (self.packages.contains(&binary), self.packages.contains(&modules)) {
            (true, true) => Some(vec![binary, modules]),
            (true, false) => None,
            (false, _) => self.packages.contains(&image).then(|| vec![image]),
        }
    }

    /// Returns an emulator that runs on Debian 12, whose own lacks some devices. It uses the installed one's firmware.
    pub(crate) fn emulator(&self) -> Result<PathBuf> {
        let root = self.folder.join("qemu");
        if !root.exists() {
            self.unpack(&[EMULATOR.to_owned()], &root, |_| Ok(()))?;
        }
        Ok(root.join("usr/bin").join(QEMU))
    }

    /// Returns programs for an architecture that is not this machine's.
    pub(crate) fn userspace(&self) -> Result<Userspace> {
        let root = self.folder.join("userspace");
        if !root.exists() {
            let mut install = self.apt("apt-get");
            install.args(["install", "--simulate", "--no-install-recommends"]).args(USERSPACE_PACKAGES);
            let plan = step::read(&mut install)?;
            let with_dependencies = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
            let packages: Vec<String> = with_dependencies.map(str::to_owned).collect();
            // Programs look for their loader in /lib.
            self.unpack(&packages, &root, |tree| Ok(symlink("usr/lib", tree.join("lib"))?))?;
        }
        Ok(Userspace { arch: self.arch, root })
    }

    /// Unpacks a kernel and runs `depmod` for its modules, which the package's installation would do.
    fn fetch(&self, release: &str, root: &Path) -> Result<()> {
        let packages = self.packages_of(release).with_context(|| format!("Debian's archive has no Linux {release}"))?;
        self.unpack(&packages, root, |tree| {
            let modules = Kernel::within(tree)?.modules;
            let modules = modules.with_context(|| format!("{} holds no modules", packages.join(" and ")))?;
            // depmod expects the parent directory of `lib/modules`.
            let base = modules.ancestors().nth(3).context("modules lie in lib/modules")?;
            step::run(Command::new("busybox").args(["depmod", "-b"]).arg(base).arg(release))
        })
    }

    /// Downloads packages and unpacks them to the new directory `root`. `finish` completes the files before that
    /// directory appears.
    fn unpack(&self, packages: &[String], root: &Path, finish: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        println!("  fetching {}", packages.join(", "));
        let unfinished = self.folder.join("unfinished");
        if unfinished.exists() {
            fs::remove_dir_all(&unfinished).with_context(|| format!("remove {}", unfinished.display()))?;
        }
        let tree = unfinished.join("tree");
        fs::create_dir_all(&tree).with_context(|| format!("create {}", tree.display()))?;
        step::run(self.apt("apt-get").args(["-qq", "download"]).args(packages).current_dir(&unfinished))?;
        for package in entries(&unfinished).into_iter().filter(|path| path.is_file()) {
            step::run(Command::new("dpkg-deb").arg("-x").args([&package, &tree]))?;
        }
        finish(&tree)?;
        fs::rename(&tree, root).with_context(|| format!("rename {} to {}", tree.display(), root.display()))?;
        fs::remove_dir_all(&unfinished).with_context(|| format!("remove {}", unfinished.display()))
    }

    fn apt(&self, program: &str) -> Command {
        let mut apt = Command::new(program);
        let folder = self.folder.display();
        for option in [
            format!("Dir::Etc::sourcelist={folder}/debian.sources"),
            "Dir::Etc::sourceparts=/dev/null".into(),
            format!("Dir::State::lists={folder}/lists"),
            format!("Dir::Cache={folder}"),
            "Dir::State::status=/dev/null".into(),
            format!("APT::Architecture={}", self.arch.debian_name()),
            format!("APT::Architectures={}", self.arch.debian_name()),
            "APT::Sandbox::User=root".into(),
        ] {
            apt.args(["-o", &option]);
        }
        apt
    }
}

fn newest_of(releases: impl Iterator<Item = String>, series: &[&str], flavour: &str) -> Option<String> {
    let is_wanted = |release: &String| {
        let version = release.strip_suffix(flavour).and_then(|version| version.strip_suffix('-')).unwrap_or_default();
        // Without this check, `amd64` would also match `cloud-amd64`.
        version.ends_with(|last: char| last.is_ascii_digit())
            && series.iter().any(|series| version.strip_prefix(series).is_some_and(|rest| rest.starts_with('.')))
    };
    releases.filter(is_wanted).max_by_key(|release| numbers(release))
}

/// Returns the numbers of a release for sorting: 6.12.118 comes after 6.12.90.
fn numbers(release: &str) -> Vec<u32> {
    release.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_release_of_series_and_flavour_is_found() {
        let releases =
            ["6.1.0-59-cloud-amd64", "6.12.90+deb13-amd64", "6.12.118+deb13-amd64", "6.12.122+deb13-cloud-amd64"];
        let newest = |series: &[&str], flavour| newest_of(releases.map(str::to_owned).into_iter(), series, flavour);
        assert_eq!(newest(&["6.1"], "cloud-amd64").as_deref(), Some("6.1.0-59-cloud-amd64"));
        assert_eq!(newest(&["6.12"], "amd64").as_deref(), Some("6.12.118+deb13-amd64"));
        assert_eq!(newest(&["6.1", "6.12"], "cloud-amd64").as_deref(), Some("6.12.122+deb13-cloud-amd64"));
        assert_eq!(newest(&["7"], "amd64"), None);
    }
}
