//! Gives the library its BPF object: the checked-in one, or a new one if the sources have changed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

#[path = "../../../xtask/src/ebpf.rs"]
pub mod ebpf;
#[path = "../../../xtask/src/prebuilt.rs"]
pub mod prebuilt;

const WORKSPACE: &str = "../../..";

fn main() {
    if let Err(error) = run() {
        for line in format!("{error:#}").lines() {
            println!("cargo::error={line}");
        }
    }
}

fn run() -> Result<()> {
    let workspace = Path::new(WORKSPACE);
    let out = PathBuf::from(env::var_os("OUT_DIR").context("cargo sets OUT_DIR")?);

    println!("cargo::rerun-if-env-changed={}", ebpf::OBJECT_ENV);
    if let Some(object) = env::var_os(ebpf::OBJECT_ENV).map(PathBuf::from) {
        println!("cargo::rerun-if-changed={}", object.display());
        return install(&object, &out);
    }

    for path in [ebpf::PACKAGE, "Cargo.lock", prebuilt::DIRECTORY] {
        println!("cargo::rerun-if-changed={WORKSPACE}/{path}");
    }
    if prebuilt::is_current(workspace)? {
        return install(&prebuilt::path(workspace, ebpf::OBJECT), &out);
    }

    // OUT_DIR is <target>/<profile>/build/<package>/out.
    let target = out.ancestors().nth(4).context("OUT_DIR lies in the target directory")?;
    // xtask holds this lock while it installs the toolchain.
    let _lock = ebpf::lock(target)?;
    let toolchain = ebpf::Toolchain::find().context("the sources of the checked-in BPF object have changed")?;
    println!("cargo::rerun-if-env-changed={}", ebpf::TOOLCHAIN_ENV);
    println!("cargo::rerun-if-changed={}", toolchain.linker.display());
    install(&ebpf::build(&toolchain, ebpf::OBJECT, workspace, target, Command::new)?, &out)
}

fn install(object: &Path, out: &Path) -> Result<()> {
    // A copy would keep the mode of a read-only checkout, and the next run could not replace it.
    let image = fs::read(object).with_context(|| format!("read {}", object.display()))?;
    fs::write(out.join(ebpf::OBJECT), image).with_context(|| format!("write to {}", out.display()))
}
