//! Installs missing tools, and prints the reason for each. Returns quickly if nothing is missing.

mod programs;

use std::fmt::Display;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
pub use programs::Purpose;
use programs::{PROGRAMS, Program, Source};

use crate::ebpf::{self, Compiler, Toolchain};
use crate::{prebuilt, step, user};

/// Why the demo, the tests and the benchmarks need root.
pub const WHY_ROOT: &str = "install missing packages, load BPF programs and create network namespaces";

const BPF_LINKER: &str = "bpf-linker@0.13.0";

/// The virtual environment for Python programs that Debian does not have.
const PYTHON_ENVIRONMENT: &str = "/opt/redirector-tests";

/// The environment for the programs of Kubernetes, which Debian does not have either.
const CONDA_ENVIRONMENT: &str = "/var/cache/redirector/kubernetes";

/// Installs what `purpose` needs.
pub fn command(purpose: Purpose) -> Result<()> {
    install_during(purpose, || Ok(()))?;
    println!("setup: nothing is missing");
    Ok(())
}

/// Names what `purpose` needs and this machine lacks. Then installs it while `build` runs.
///
/// # Errors
/// The installation or `build` fails. If both do, the error is that of the installation.
pub(crate) fn install_during<T>(purpose: Purpose, build: impl FnOnce() -> Result<T>) -> Result<T> {
    let lacks_toolchain = needs_toolchain(purpose)? && Toolchain::find().is_err();
    // This process starts again under sudo, which must not happen during the build.
    if lacks_toolchain && is_installed("apt-get") {
        user::become_root("install the BPF toolchain")?;
    }
    let missing = announce_missing(purpose)?;

    let mut object_lock = None;
    if lacks_toolchain {
        println!("setup: the BPF toolchain is missing: a Rust compiler with the source of `core`, LLVM and bpf-linker");
        // The build script of the BPF object waits for this lock. Other crates compile in the meantime.
        object_lock = Some(user::with_file_rights(|| ebpf::lock(&step::target()))?);
    }
    thread::scope(|scope| {
        let installer = scope.spawn(move || {
            if let Some(_lock) = object_lock {
                install_toolchain().map_err(|why| anyhow!("{why:#}\n{}", manual_steps()))?;
            }
            install(&missing)
        });
        // Without apt-get, the user should see at once what to install by hand.
        if !is_installed("apt-get") {
            installer.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            return build();
        }
        let built = build();
        installer.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        built
    })
}

/// Returns whether BPF programs get compiled: because `purpose` asks for it, or because their sources have changed.
fn needs_toolchain(purpose: Purpose) -> Result<bool> {
    if purpose.includes(Purpose::Ebpf) {
        return Ok(true);
    }
    Ok(env::var_os(ebpf::OBJECT_ENV).is_none() && !prebuilt::is_current(step::workspace())?)
}

/// Installs what `purpose` needs, except for the BPF toolchain.
pub fn install_programs(purpose: Purpose) -> Result<()> {
    install(&announce_missing(purpose)?)
}

/// Prints and returns the missing programs. Becomes root if there are any.
fn announce_missing(purpose: Purpose) -> Result<Vec<&'static Program>> {
    let missing: Vec<_> =
        PROGRAMS.iter().filter(|program| purpose.includes(program.purpose) && !is_installed(program.name)).collect();
    for program in &missing {
        println!("setup: {} is missing; it {}", program.name, program.why);
    }
    let from_conda = missing.iter().filter(|program| matches!(program.source, Source::CondaForge { .. }));
    let from_conda: Vec<&str> = from_conda.map(|program| program.name).collect();
    ensure!(
        from_conda.is_empty() || is_installed("micromamba"),
        "put these programs on root's PATH: {}. Or put micromamba there, and this command installs them",
        from_conda.join(", ")
    );
    if !missing.is_empty() && is_installed("apt-get") {
        user::become_root("install these programs")?;
    }
    Ok(missing)
}

fn install(programs: &[&Program]) -> Result<()> {
    let mut packages = Vec::new();
    let mut crates = Vec::new();
    let mut python_packages = Vec::new();
    let mut conda_packages = Vec::new();
    for program in programs {
        match program.source {
            Source::Debian { package } => packages.push(package),
            Source::Cargo { version } => crates.push(format!("{}@{version}", program.name)),
            Source::CondaForge { package } => conda_packages.push(package),
            Source::Python { version } => {
                packages.push("python3-venv");
                python_packages.push(format!("{}=={version}", program.name));
            }
        }
    }

    if !packages.is_empty() {
        apt_install(packages)?;
        programs.iter().try_for_each(|program| disable_service(program.service()))?;
    }
    for name in crates {
        println!("setup: compiling {name}");
        step::read(&mut cargo_install(&name))?;
    }
    for name in python_packages {
        println!("setup: installing {name} in {PYTHON_ENVIRONMENT}");
        step::read(Command::new("python3").args(["-m", "venv", PYTHON_ENVIRONMENT]))?;
        step::read(Command::new(Path::new(PYTHON_ENVIRONMENT).join("bin/pip")).args(["install", &name]))?;
    }
    if !conda_packages.is_empty() {
        conda_install(conda_packages)?;
    }
    Ok(())
}

fn conda_install(mut packages: Vec<&str>) -> Result<()> {
    packages.dedup();
    println!("setup: installing {} from conda-forge in {CONDA_ENVIRONMENT}", packages.join(" "));
    let action = if Path::new(CONDA_ENVIRONMENT).join("conda-meta").exists() { "install" } else { "create" };
    let mut micromamba = Command::new(find("micromamba").context("micromamba is missing")?);
    micromamba.args([action, "--yes", "--prefix", CONDA_ENVIRONMENT, "--channel", "conda-forge"]);
    step::read(micromamba.args(packages)).map(drop)
}

/// Returns the command that installs a crate. These tools compute little, so optimising them is not worth its time.
fn cargo_install(name: &str) -> Command {
    let mut cargo = step::cargo();
    cargo.args(["install", "--locked", "--debug", "--no-default-features", name]);
    // In our target directory it would wait for the build, which may wait for it.
    cargo.env_remove("CARGO_TARGET_DIR").env("CARGO_PROFILE_DEV_DEBUG", "false");
    cargo
}

/// Stops and disables the service of a program that was just installed. Debian starts servers on the host's addresses.
fn disable_service(name: &str) -> Result<()> {
    if !Path::new("/run/systemd/system").exists() || !Path::new(&format!("/lib/systemd/system/{name}.service")).exists()
    {
        return Ok(());
    }
    println!("setup: disabling the new service {name}; it is needed only inside the lab");
    step::run(Command::new("systemctl").args(["disable", "--now", name]))
}

fn install_toolchain() -> Result<()> {
    let compilers = ebpf::compilers()?;
    for Compiler { llvm, .. } in &compilers {
        match install_linker(*llvm) {
            Ok(()) => return Ok(()),
            Err(why) => println!("setup: installation failed: {why:#}"),
        }
    }
    ensure!(compilers.iter().all(|compiler| compiler.root != Path::new(ebpf::SYSTEM)), "no bpf-linker was installed");
    println!("setup: installing Debian's rustc-web: it is recent and has the source of `core`");
    apt_install(["rustc-web", "cargo-web", "rust-web-src"])?;
    let compilers = ebpf::compilers()?;
    let packaged = compilers.iter().find(|compiler| compiler.root == Path::new(ebpf::SYSTEM));
    let Compiler { llvm, .. } = packaged.context("the packaged Rust is too old")?;
    ebpf::linker_for(*llvm).map(drop).or_else(|_| install_linker(*llvm))
}

fn install_linker(llvm: u32) -> Result<()> {
    println!("setup: installing {BPF_LINKER} for the compiler's LLVM {llvm}");
    let prefix = format!("/usr/lib/llvm-{llvm}");
    if !Path::new(&prefix).join("bin/llvm-config").exists() || !is_installed("c++") {
        apt_install([&*format!("llvm-{llvm}-dev"), "g++"])?;
    }
    let mut install = cargo_install(BPF_LINKER);
    // --force: an installed one uses another LLVM.
    install.args(["--force", &format!("--features=llvm-{llvm}")]);
    // Without LLVM_PREFIX the build may use the headers of the first llvm-config on PATH.
    install.env(format!("LLVM_SYS_{llvm}1_PREFIX"), &prefix).env("LLVM_PREFIX", &prefix);
    step::read(&mut install).map(drop)
}

fn apt_install<'a>(packages: impl IntoIterator<Item = &'a str>) -> Result<()> {
    let packages: Vec<&str> = packages.into_iter().collect();
    let line = format!("apt-get install -y --no-install-recommends {}", packages.join(" "));
    if !is_installed("apt-get") {
        bail!("found no apt-get; install the programs of these Debian packages: {}", packages.join(" "));
    }
    println!("setup: {line}");
    let apt = || {
        let mut apt = Command::new("apt-get");
        apt.env("DEBIAN_FRONTEND", "noninteractive").arg("-qq");
        // On a new machine, automatic updates often hold the lock.
        apt.args(["-o", "DPkg::Lock::Timeout=600"]);
        apt
    };
    // A new machine has no package lists, and an old one has outdated lists. One broken source among several is
    // harmless.
    static UPDATE: Once = Once::new();
    UPDATE.call_once(|| {
        if let Err(error) = step::run(apt().arg("update")) {
            println!("setup: cannot update the package lists, using the present ones: {error:#}");
        }
    });
    step::read(apt().args(["-o", "Dpkg::Use-Pty=0", "install", "-y", "--no-install-recommends"]).args(&packages))
        .map(drop)
}

fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

/// Returns the path of an installed program, or of a module below the directory of libraries.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let others = ["/usr/sbin", "/sbin", "/usr/lib", "/usr/lib64"].map(PathBuf::from);
    let others = others.into_iter().chain([ebpf::cargo_home().join("bin"), Path::new(PYTHON_ENVIRONMENT).join("bin")]);
    let others = others.chain([Path::new(CONDA_ENVIRONMENT).join("bin")]);
    // Debian keeps the server programs of each release of PostgreSQL out of PATH.
    let releases = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let others = others.chain(releases.map(|release| release.path().join("bin")));
    env::split_paths(&path).chain(others).map(|directory| directory.join(program)).find(|file| file.is_file())
}

fn manual_steps() -> String {
    if let Some(Compiler { root, llvm }) = ebpf::compilers().unwrap_or_default().first() {
        let root = root.display();
        return format!("The compiler in {root} needs a bpf-linker for LLVM {llvm}. {}", manual_linker_steps(llvm));
    }
    format!(
        "A Rust toolchain with the source of `core` is missing, and a bpf-linker for its LLVM. \
         For the toolchain, run\n  \
         rustup toolchain install nightly --component rust-src\nor, on Debian, as root,\n  \
         apt-get update && apt-get install rustc-web cargo-web rust-web-src\n\
         Then continue with N = the LLVM release in `rustc +nightly -vV` or `/usr/bin/rustc -vV`. {}",
        manual_linker_steps(&"N")
    )
}

fn manual_linker_steps(llvm: &dyn Display) -> String {
    format!(
        "With LLVM {llvm} and its headers in /usr/lib/llvm-{llvm} (on Debian: apt-get install llvm-{llvm}-dev g++), \
         run\n  \
         LLVM_PREFIX=/usr/lib/llvm-{llvm} LLVM_SYS_{llvm}1_PREFIX=/usr/lib/llvm-{llvm} cargo install --locked --force \
         {BPF_LINKER} --no-default-features --features llvm-{llvm}"
    )
}
