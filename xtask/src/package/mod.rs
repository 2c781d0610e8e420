//! Builds the packages: a `.deb` with dpkg-deb, an `.rpm` with rpmbuild, and a tarball.
//!
//! All three have the same [files](tree). Their descriptions and scripts are in `redirector/packaging/package/`.

mod kubernetes;
mod tree;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
pub use kubernetes::{chart, image, write_image};
use tree::{Tree, copy, write};

use crate::arch::Arch;
use crate::build::{Built, Profile, REDIRECTOR};
use crate::setup::{self, Purpose};
use crate::{controller, step, user};

/// The version of the workspace.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Options of `cargo xtask package`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// The architecture of the packages. Rust's target triples work too.
    #[arg(long, value_enum, default_value_t = Arch::HOST)]
    target: Arch,
    /// Where the packages go [default: target/package].
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Leave out the image and the chart, and so the build of the controller.
    #[arg(long)]
    no_kubernetes: bool,
}

/// Builds all packages for which this machine has the tools, and prints their paths and sizes.
pub(crate) fn command(args: &Args) -> Result<()> {
    // The tarball needs none of the tools for the other packages.
    if let Err(why) = setup::install_programs(Purpose::Package) {
        println!("setup: {why:#}");
    }
    if args.target != Arch::HOST {
        ensure!(args.target == Arch::Arm64, "only arm64 can be cross-built: run this command on an amd64 machine");
        setup::install_programs(Purpose::Arm64)?;
    }
    let binary = product(args.target)?;
    let scratch = tempfile::tempdir()?;
    let output = args.output.clone();
    let output = output.unwrap_or_else(|| step::target().join("package"));
    user::with_file_rights(|| fs::create_dir_all(&output)).with_context(|| format!("create {}", output.display()))?;
    let mut packages = vec![tarball(&binary, scratch.path())?];
    match setup::find("dpkg-deb") {
        Some(_) => packages.push(deb(&binary, scratch.path())?),
        None => println!("left out the .deb: dpkg-deb is missing"),
    }
    match setup::find("rpmbuild") {
        Some(_) => packages.push(rpm(&binary, scratch.path())?),
        None => println!("left out the .rpm: rpmbuild is missing"),
    }
    if !args.no_kubernetes {
        let earlier = kubernetes::image_file(&output, "redirector");
        if earlier.exists() {
            copy(&earlier, &kubernetes::image_file(scratch.path(), "redirector"))?;
        }
        packages.push(image(&binary, &controller::build(Profile::Release, args.target)?, scratch.path())?);
        packages.push(chart(scratch.path())?);
    }
    for built in packages {
        let file = output.join(built.file_name().context("a package has a name")?);
        let bytes = fs::read(&built)?;
        user::with_file_rights(|| fs::write(&file, &bytes)).with_context(|| format!("write {}", file.display()))?;
        println!("{:>5.1} MB  {}", bytes.len() as f64 / 1e6, file.display());
    }
    Ok(())
}

/// Returns the binary in `REDIRECTOR_BIN`, or else a release build.
fn product(arch: Arch) -> Result<PathBuf> {
    if let Some(binary) = env::var_os("REDIRECTOR_BIN").map(PathBuf::from) {
        let found = Arch::of(&binary)?;
        ensure!(found == arch, "REDIRECTOR_BIN is a program for {0}: pass --target {0}", found.debian_name());
        return Ok(binary);
    }
    // A cross build needs the BPF toolchain from its start.
    setup::command(if arch == Arch::HOST { Purpose::Build } else { Purpose::Arm64 })?;
    Ok(Built::by(&mut Profile::Release.product_for(arch)?)?.program(REDIRECTOR)?.to_owned())
}

/// Builds the package for Debian and Ubuntu in the directory `output`. Returns its path.
pub fn deb(binary: &Path, output: &Path) -> Result<PathBuf> {
    let tree = Tree::stage(binary, "usr")?;
    tree.add_config_directory()?;
    // Debian's zsh does not look in the usual directory.
    fs::rename(tree.prefix.join("share/zsh/site-functions"), tree.prefix.join("share/zsh/vendor-completions"))?;
    let architecture = Arch::of(binary)?.debian_name();
    let size = step::read(Command::new("du").args(["-sk", "--apparent-size"]).arg(tree.root()))?;
    let control = fs::read_to_string(sources().join("control"))?
        .replace("@VERSION@", &package_version())
        .replace("@ARCHITECTURE@", architecture)
        .replace("@SIZE_KIB@", size.split_whitespace().next().unwrap_or_default())
        .replace("@GLIBC@", &glibc_version(binary)?);
    let debian = tree.root().join("DEBIAN");
    write(&debian.join("control"), control)?;
    for (script, name) in [("after-install", "postinst"), ("before-remove", "prerm"), ("after-remove", "postrm")] {
        copy(&sources().join(script), &debian.join(name))?;
    }
    tree.set_modes()?;
    let file = output.join(format!("redirector_{}-1_{architecture}.deb", package_version()));
    let mut build = Command::new("dpkg-deb");
    step::read(build.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]).arg(tree.root()).arg(&file))?;
    Ok(file)
}

/// Builds the package for Fedora and its relatives in the directory `output`. Returns its path.
pub fn rpm(binary: &Path, output: &Path) -> Result<PathBuf> {
    let tree = Tree::stage(binary, "usr")?;
    let work = tempfile::tempdir()?;
    tree.add_config_directory()?;
    tree.set_modes()?;
    let architecture = Arch::of(binary)?.linux_name();
    let name = format!("redirector-{}-1.{architecture}.rpm", package_version());
    let macros = [
        format!("release_version {}", package_version()),
        format!("tree {}", tree.root().display()),
        format!("scripts {}", sources().display()),
        format!("_topdir {}", work.path().display()),
        format!("_dbpath {}/database", work.path().display()),
        format!("_rpmdir {}", output.display()),
        format!("_rpmfilename {name}"),
        "_binary_payload w6.gzdio".to_owned(),
    ];
    let mut build = Command::new("rpmbuild");
    build.args(macros.iter().flat_map(|definition| ["--define", definition.as_str()]));
    step::read(build.args(["-bb", "--target", architecture]).arg(sources().join("redirector.spec")))?;
    Ok(output.join(name))
}

/// Builds the tarball for `/usr/local` in the directory `output`. Returns its path.
pub fn tarball(binary: &Path, output: &Path) -> Result<PathBuf> {
    let tree = Tree::stage(binary, "usr/local")?;
    tree.set_modes()?;
    let name = format!("redirector-{VERSION}-linux-{}", Arch::of(binary)?.linux_name());
    fs::rename(&tree.prefix, tree.root().join(&name))?;
    let file = output.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--file"]).arg(&file);
    step::read(tar.arg("--directory").arg(tree.root()).arg(name))?;
    Ok(file)
}

fn sources() -> PathBuf {
    step::workspace().join("redirector/packaging/package")
}

/// Returns the version for dpkg and rpm. They sort `1.0.0~rc.1` before `1.0.0`.
fn package_version() -> String {
    VERSION.replace('-', "~")
}

/// Returns the oldest version of the C library with which a binary runs.
fn glibc_version(binary: &Path) -> Result<String> {
    let versions = step::read(Command::new("readelf").arg("--version-info").arg(binary))?;
    newest_glibc(&versions).with_context(|| format!("{} does not use the GNU C library", binary.display()))
}

fn newest_glibc(versions: &str) -> Option<String> {
    let numbers = |version: &str| version.split('.').map(|number| number.parse().ok()).collect::<Option<Vec<u32>>>();
    let named = versions.split_whitespace().filter_map(|word| word.strip_prefix("GLIBC_"));
    named.filter_map(|version| Some((numbers(version)?, version))).max().map(|(_, version)| version.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_the_c_library_are_compared_as_numbers() {
        let versions = "Name: GLIBC_2.9  Flags: none\nName: GLIBC_2.34\nName: GLIBC_2.2.5\nName: GLIBC_PRIVATE GCC_4.2";
        assert_eq!(newest_glibc(versions).as_deref(), Some("2.34"));
        assert_eq!(newest_glibc("Name: GCC_4.2"), None);
    }

    #[test]
    fn changelog_has_this_version() {
        let changelog = fs::read_to_string(step::workspace().join("redirector/CHANGELOG.md")).unwrap();
        assert!(changelog.contains(&format!("\n## {VERSION} ")), "add a section for {VERSION} to CHANGELOG.md");
    }
}
