//! Compiles a BPF object: finds a compiler and a linker, then runs cargo.
//!
//! `redirector/crates/object/build.rs` includes this file too, so it uses only the standard library and `anyhow`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, iter};

use anyhow::{Context as _, Result, anyhow, bail, ensure};

/// Advice for every error that a missing tool causes.
pub const SETUP_HINT: &str =
    "run `cargo xtask setup --for ebpf`: it installs missing tools, or prints the commands to do so";

/// Directory or rustup name of the toolchain to use. Overrides the search.
pub const TOOLCHAIN_ENV: &str = "REDIRECTOR_EBPF_TOOLCHAIN";

/// Path of an object to embed, whatever the sources are.
pub const OBJECT_ENV: &str = "REDIRECTOR_EBPF_OBJECT";

/// Where Debian's `rustc-web` and `rust-web-src` put their files.
pub const SYSTEM: &str = "/usr";

/// The source of the standard library, in a toolchain.
const RUST_SOURCE: &str = "lib/rustlib/src/rust";

/// A compiler that can build `core` for BPF, and a linker that reads what it emits.
#[derive(Debug)]
pub struct Toolchain {
    pub compiler: Compiler,
    pub linker: PathBuf,
}

/// A Rust installation that has the source of `core`.
#[derive(Debug)]
pub struct Compiler {
    /// The directory with `bin/rustc` and `bin/cargo`.
    pub root: PathBuf,
    /// LLVM release of its bitcode.
    pub llvm: u32,
}

impl Toolchain {
    /// Finds the first compiler with a matching linker.
    pub fn find() -> Result<Self> {
        let mut why = anyhow!("found no recent Rust toolchain with the source of `core`");
        for compiler in compilers()? {
            match linker_for(compiler.llvm) {
                Ok(linker) => return Ok(Self { compiler, linker }),
                Err(error) => why = error,
            }
        }
        Err(anyhow!("cannot build the eBPF programs: {why:#}\n{SETUP_HINT}"))
    }
}

/// Returns usable compilers, best first: only the one in [`TOOLCHAIN_ENV`] if set, else rustup's (nightly first), then
/// the system's.
pub fn compilers() -> Result<Vec<Compiler>> {
    let rustup = rustup_home().join("toolchains");
    if let Some(requested) = env::var_os(TOOLCHAIN_ENV) {
        let full_name = format!("{}-{}-unknown-linux-gnu", requested.display(), env::consts::ARCH);
        let places = [PathBuf::from(&requested), rustup.join(&requested), rustup.join(full_name)];
        let root = places.into_iter().find(|root| root.is_absolute() && root.is_dir());
        let compiler = root.context("no such toolchain").and_then(Compiler::at);
        return Ok(vec![compiler.with_context(|| format!("{TOOLCHAIN_ENV}={}", requested.display()))?]);
    }
    let mut roots: Vec<PathBuf> =
        fs::read_dir(rustup).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    roots.sort_by_key(|root| (!is_nightly(root), root.clone()));
    roots.push(SYSTEM.into());
    Ok(roots.into_iter().filter_map(|root| Compiler::at(root).ok()).collect())
}

impl Compiler {
    fn at(root: PathBuf) -> Result<Self> {
        let core = root.join(RUST_SOURCE).join("library/core/src/lib.rs");
        ensure!(core.is_file(), "no source of `core` in {}", root.display());
        let cargo = root.join("bin/cargo");
        ensure!(cargo.is_file(), "no {}", cargo.display());
        let rustc = root.join("bin/rustc");
        let output = Command::new(&rustc).arg("-vV").output().with_context(|| format!("run {}", rustc.display()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
        let release =
            field("release: ").and_then(minor).with_context(|| format!("{} reports no release", rustc.display()))?;
        let oldest = env!("CARGO_PKG_RUST_VERSION");
        ensure!(Some(release) >= minor(oldest), "{} is older than {oldest}", rustc.display());
        let llvm = field("LLVM version: ").and_then(|version| version.split('.').next()?.parse().ok());
        let llvm = llvm.with_context(|| format!("{} -vV names no LLVM version", rustc.display()))?;
        Ok(Self { root, llvm })
    }
}

/// Returns the minor version: 95 for "1.95.0".
fn minor(version: &str) -> Option<u32> {
    version.split('.').nth(1)?.parse().ok()
}

/// Finds a `bpf-linker` that runs and reads bitcode of this LLVM release. One of an older LLVM fails with "Invalid
/// record".
pub fn linker_for(llvm: u32) -> Result<PathBuf> {
    let mut why = anyhow!("found no bpf-linker");
    for linker in search_path().map(|directory| directory.join("bpf-linker")).filter(|path| path.is_file()) {
        match check_linker(&linker, llvm) {
            Ok(()) => return Ok(linker),
            Err(error) => why = error,
        }
    }
    Err(why)
}

/// The crate of the BPF programs, and its directory in the workspace.
pub const PACKAGE: &str = "redirector-ebpf";
/// Name of the object with the data plane.
pub const OBJECT: &str = "redirector-ebpf";
/// Name of the object with the benchmark's programs.
pub const BENCH_OBJECT: &str = "redirector-bench";

/// The architecture selects only aya's types for registers and `char`, which XDP does not use. So one object serves
/// amd64 and arm64. The linker makes BTF from the debug information.
pub const RUSTFLAGS: [&str; 3] = ["--cfg=bpf_target_arch=\"x86_64\"", "-Cdebuginfo=2", "-Clink-arg=--btf"];

const TRIPLE: &str = "bpfel-unknown-none";
const PROFILE: &str = "bpf";

/// Builds an object and returns its path. Uses its own target directory below `target`, which all profiles share: the
/// cargo that runs the build script holds the lock of `target`. `command` makes the command for a program.
pub fn build(
    toolchain: &Toolchain,
    object: &str,
    workspace: &Path,
    target: &Path,
    command: fn(PathBuf) -> Command,
) -> Result<PathBuf> {
    let target = target.join("ebpf");
    let Toolchain { compiler, linker } = toolchain;
    let mut flags = RUSTFLAGS.map(str::to_owned).to_vec();
    flags.extend(path_remappings(workspace, compiler));
    let path = env::join_paths(linker.parent().map(PathBuf::from).into_iter().chain(search_path()))?;
    let mut cargo = command(compiler.root.join("bin/cargo"));
    cargo
        .args(["build", "--quiet", "--profile", PROFILE, "-Zbuild-std=core"])
        .args(["--package", PACKAGE, "--bin", object, "--target", TRIPLE, "--target-dir"])
        .arg(&target)
        .current_dir(workspace)
        .env("PATH", path)
        .env("RUSTC", compiler.root.join("bin/rustc"))
        // Without this, a stable compiler does not build `core` and rejects the feature for BPF assembly.
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    // An outer cargo, clippy or rustup sets the first five for its own compiler. Incremental builds double the number
    // of verified instructions.
    for variable in
        ["RUSTC_WRAPPER", "RUSTC_WORKSPACE_WRAPPER", "RUSTDOC", "RUSTFLAGS", "RUSTUP_TOOLCHAIN", "CARGO_INCREMENTAL"]
    {
        cargo.env_remove(variable);
    }
    let output = cargo.output().with_context(|| format!("run {cargo:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "building the eBPF programs with {} failed\n{stderr}", compiler.root.display());
    eprint!("{stderr}");
    Ok(target.join(TRIPLE).join(PROFILE).join(object))
}

/// Returns the flags that keep this machine's paths out of an object, so that all checkouts give the same bytes.
///
/// Our own paths become relative. The linker then still finds the files, and copies their lines to the BTF, from
/// where the verifier quotes them.
fn path_remappings(workspace: &Path, compiler: &Compiler) -> Vec<String> {
    // The last match wins, and the other directories may lie in the workspace.
    let mut places = vec![(workspace.to_owned(), "."), (compiler.root.join(RUST_SOURCE), "/rust")];
    let registries = fs::read_dir(cargo_home().join("registry/src")).into_iter().flatten().flatten();
    places.extend(registries.map(|registry| (registry.path(), "/crates")));

    let mut flags = Vec::new();
    for (place, name) in places {
        // The compiler sees a directory both with and without its symbolic links resolved.
        let spellings = [place.canonicalize().ok(), Some(place)].into_iter().flatten();
        let absolute = spellings.filter(|path| path.is_absolute());
        flags.extend(absolute.map(|path| format!("--remap-path-prefix={}={name}", path.display())));
    }
    // The flags must not depend on how the caller spells the workspace, or cargo would compile `core` again.
    flags.dedup();
    flags
}

/// Blocks other builds of the object, so that no build copies a partly written file, or uses a partly installed toolchain.
pub fn lock(target: &Path) -> Result<File> {
    fs::create_dir_all(target).with_context(|| format!("create {}", target.display()))?;
    let path = target.join("ebpf.lock");
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    file.lock().with_context(|| format!("lock {}", path.display()))?;
    Ok(file)
}

fn is_nightly(root: &Path) -> bool {
    root.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"nightly"))
}

fn check_linker(linker: &Path, llvm: u32) -> Result<()> {
    let output = Command::new(linker).arg("--version").output();
    let runs = output.is_ok_and(|output| output.status.success());
    ensure!(runs, "{} does not run", linker.display());
    let image = fs::read(linker).with_context(|| format!("read {}", linker.display()))?;
    match linked_llvm(&image) {
        Some(own) if own < llvm => bail!("{} uses LLVM {own}, the compiler uses LLVM {llvm}", linker.display()),
        _ => Ok(()),
    }
}

/// Returns the LLVM release in the name of the library that an executable loads. `None` if it is linked statically.
fn linked_llvm(image: &[u8]) -> Option<u32> {
    [&b"libLLVM.so."[..], b"libLLVM-"].into_iter().find_map(|name| {
        let start = image.windows(name.len()).position(|window| window == name)? + name.len();
        let digits = image[start..].iter().take_while(|byte| byte.is_ascii_digit()).take(4);
        digits.map(|&digit| char::from(digit)).collect::<String>().parse().ok()
    })
}

fn search_path() -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let path: Vec<PathBuf> = env::split_paths(&path).collect();
    iter::once(cargo_home().join("bin")).chain(path)
}

/// Returns the directory in which `cargo install` puts programs.
pub fn cargo_home() -> PathBuf {
    home("CARGO_HOME", ".cargo")
}

fn rustup_home() -> PathBuf {
    home("RUSTUP_HOME", ".rustup")
}

fn home(variable: &str, folder: &str) -> PathBuf {
    let default = || PathBuf::from(env::var_os("HOME").unwrap_or_default()).join(folder);
    env::var_os(variable).map_or_else(default, PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn llvm_release_is_read_from_the_library_name() {
        assert_eq!(linked_llvm(b"libc.so.6\0libLLVM.so.22.1\0"), Some(22));
        assert_eq!(linked_llvm(b"\0libLLVM-14.so.1\0"), Some(14));
        assert_eq!(linked_llvm(b"linked statically"), None);
        assert_eq!(linked_llvm(b"cut off: libLLVM.so."), None);
    }

    #[test]
    fn minor_versions_compare_as_numbers() {
        assert!(minor("1.100.0-nightly") > minor("1.95"));
        assert_eq!(minor("odd"), None);
    }
}
