//! The architectures of the product, and the tools for one that is not this machine's.
//!
//! A cross build uses the compiler of the BPF object. That has the source of the standard library, so it needs no
//! prebuilt one. The linker and the C library are Debian's cross toolchain.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::{ebpf, step};

/// A CPU architecture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Arch {
    #[value(aliases = ["x86_64", "x86_64-unknown-linux-gnu"])]
    Amd64,
    #[value(aliases = ["aarch64", "aarch64-unknown-linux-gnu"])]
    Arm64,
}

impl Arch {
    /// That of this machine.
    pub const HOST: Self = if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    /// Reads the architecture from the ELF header of a program.
    pub fn of(program: &Path) -> Result<Self> {
        let mut header = [0; 20];
        let read = File::open(program).and_then(|mut file| file.read_exact(&mut header));
        read.with_context(|| format!("read {}", program.display()))?;
        // The last two bytes are `e_machine`.
        match header {
            [0x7f, b'E', b'L', b'F', .., 62, 0] => Ok(Self::Amd64),
            [0x7f, b'E', b'L', b'F', .., 183, 0] => Ok(Self::Arm64),
            _ => bail!("{} is not a program for amd64 or arm64", program.display()),
        }
    }

    /// Returns its name in Debian and in OCI images.
    pub fn debian_name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns its name in `uname -m`, rpm, qemu and Rust.
    pub fn linux_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns the directory below which the linker finds the C library.
    pub fn sysroot(self) -> PathBuf {
        if self == Self::HOST { "/".into() } else { format!("/usr/{}-linux-gnu", self.linux_name()).into() }
    }

    /// Returns `cargo build` for this architecture.
    pub(crate) fn cargo_build(self) -> Result<Command> {
        if self == Self::HOST {
            let mut cargo = step::cargo();
            cargo.arg("build");
            return Ok(cargo);
        }
        let compiler = ebpf::Toolchain::find()?.compiler.root;
        let triple = format!("{}-unknown-linux-gnu", self.linux_name());
        let mut cargo = step::cargo_at(compiler.join("bin/cargo"));
        cargo.args(["build", "-Zbuild-std", "--target", &triple]);
        cargo.arg(format!("--config=target.{triple}.linker='{}'", self.tool("gcc")));
        cargo.env("RUSTC", compiler.join("bin/rustc")).env("RUSTC_BOOTSTRAP", "1");
        Ok(cargo)
    }

    /// Writes a copy of a program without its symbols.
    pub fn strip(self, program: &Path, copy: &Path) -> Result<()> {
        step::read(Command::new(self.tool("strip")).arg("-o").arg(copy).arg(program)).map(drop)
    }

    /// Returns a command that runs a program of this architecture, under qemu if necessary.
    pub fn command(self, program: &Path) -> Command {
        if self == Self::HOST {
            return Command::new(program);
        }
        let mut qemu = self.emulator(&self.sysroot());
        qemu.arg(program);
        qemu
    }

    /// Returns the shared libraries of a program and its loader, relative to `sysroot`. A static program has none.
    pub fn libraries(self, program: &Path, sysroot: &Path) -> Result<Vec<PathBuf>> {
        let mut list = Command::new("ldd");
        if self != Self::HOST {
            list = self.emulator(sysroot);
            list.args(["-E", "LD_TRACE_LOADED_OBJECTS=1"]);
        }
        let output = list.arg(program).output().with_context(|| format!("run {list:?}"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let loaded = text.lines().filter(|line| line.contains("(0x"));
        let paths = loaded.filter_map(|line| line.split_whitespace().find_map(|word| word.strip_prefix('/')));
        Ok(paths.map(PathBuf::from).collect())
    }

    fn emulator(self, sysroot: &Path) -> Command {
        let mut qemu = Command::new(format!("qemu-{}", self.linux_name()));
        qemu.arg("-L").arg(sysroot);
        qemu
    }

    fn tool(self, name: &str) -> String {
        if self == Self::HOST { name.to_owned() } else { format!("{}-linux-gnu-{name}", self.linux_name()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_and_libraries_are_read_from_a_program() {
        let program = std::env::current_exe().unwrap();
        assert_eq!(Arch::of(&program).unwrap(), Arch::HOST);
        assert!(Arch::of(&step::workspace().join("Cargo.toml")).is_err());

        let libraries = Arch::HOST.libraries(&program, Path::new("/")).unwrap();
        assert!(libraries.iter().any(|library| library.ends_with("libc.so.6")), "{libraries:?}");
    }
}
