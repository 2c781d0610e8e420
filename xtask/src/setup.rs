//! Installs missing tools, and prints the reason for each. Returns quickly if nothing is missing.

use std::env;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::ValueEnum;

use crate::ebpf::{self, Compiler, Toolchain};
use crate::{step, user};

/// Why the demo, the tests and the benchmarks need root.
pub const WHY_ROOT: &str = "install missing packages, load BPF programs and create network namespaces";

const BPF_LINKER: &str = "bpf-linker@0.13.0";
const NGINX_STREAM: &str = "nginx/modules/ngx_stream_module.so";
const NEXTEST: &str = "cargo-nextest@0.9.143";
const FSX: &str = "fsx@0.3.2";

/// What to prepare the machine for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Purpose {
    /// Build everything.
    Build,
    /// Build, and run the lab and the demo.
    Demo,
    /// Build, and run `cargo xtask package`.
    Package,
    /// Run `cargo xtask test`.
    Test,
    /// Run the demo and `cargo xtask bench`.
    Bench,
}

impl Purpose {
    /// Returns whether this purpose needs all tools of the other.
    fn includes(self, other: Self) -> bool {
        match self {
            Self::Bench => !matches!(other, Self::Package | Self::Test),
            Self::Package => matches!(other, Self::Build | Self::Package),
            _ => other <= self,
        }
    }
}

/// A program that xtask runs.
struct Program {
    name: &'static str,
    package: &'static str,
    purpose: Purpose,
    why: &'static str,
}

const fn program(name: &'static str, package: &'static str, purpose: Purpose, why: &'static str) -> Program {
    Program { name, package, purpose, why }
}

const PROGRAMS: &[Program] = &[
    program("ip", "iproute2", Purpose::Demo, "creates the lab's network namespaces"),
    program("ethtool", "ethtool", Purpose::Demo, "disables offloads that change packets before XDP sees them"),
    program("nft", "nftables", Purpose::Demo, "partitions the lab's hosts"),
    program("sipp", "sip-tester", Purpose::Demo, "makes the calls in the demo of hot standby"),
    program("strip", "binutils", Purpose::Package, "removes the symbols from the packaged binary"),
    program("dpkg-deb", "dpkg", Purpose::Package, "builds the .deb"),
    program("rpmbuild", "rpm", Purpose::Package, "builds the .rpm"),
    program("debootstrap", "debootstrap", Purpose::Test, "installs a clean Debian for the test of the package"),
    program("systemd-nspawn", "systemd-container", Purpose::Test, "boots it"),
    program("keepalived", "keepalived", Purpose::Bench, "is the reference in failover measurements"),
    program("haproxy", "haproxy", Purpose::Bench, "is a balancer to compare with"),
    program("ipvsadm", "ipvsadm", Purpose::Bench, "configures IPVS, a balancer to compare with"),
    program("nginx", "nginx", Purpose::Bench, "is the web server in the comparison"),
    program("nginx", "nginx", Purpose::Test, "is the application in the tests of the examples"),
    program(NGINX_STREAM, "libnginx-mod-stream", Purpose::Bench, "makes nginx a balancer to compare with"),
    program("nsd", "nsd", Purpose::Bench, "is the DNS server in the comparison"),
    program("wrk", "wrk", Purpose::Bench, "sends HTTP requests"),
    program("dnsperf", "dnsperf", Purpose::Bench, "sends DNS queries"),
    program("iperf3", "iperf3", Purpose::Bench, "measures throughput"),
    program("qemu-system-x86_64", "qemu-system-x86", Purpose::Test, "boots other kernels"),
    program("busybox", "busybox-static", Purpose::Test, "is the userspace of those kernels"),
    program("bird", "bird2", Purpose::Test, "announces the routes to VIPs by BGP"),
    program("script", "bsdutils", Purpose::Test, "gives a command a terminal"),
    program("sysctl", "procps", Purpose::Test, "is a fix that `status` proposes"),
    program("curl", "curl", Purpose::Test, "is the client in the tests of the API"),
    program("prometheus", "prometheus", Purpose::Test, "scrapes the metrics, and evaluates the alerts"),
    program("promtool", "prometheus", Purpose::Test, "checks the names of the metrics, and the alerts"),
    program("chromium", "chromium", Purpose::Test, "opens the console"),
    program("mariadbd", "mariadb-server-core", Purpose::Test, "counts connections of probes that it takes for errors"),
    program("knotd", "knot", Purpose::Test, "is the DNS server in tests"),
    program("redis-server", "redis-server", Purpose::Test, "is the database in the test of one active backend"),
    program("nsupdate", "bind9-dnsutils", Purpose::Test, "changes its records; `dig` reads them"),
    program("openssl", "openssl", Purpose::Test, "makes and serves old certificates"),
    program("sqlite3", "sqlite3", Purpose::Test, "is a database in the replicated directory"),
    program("cpio", "cpio", Purpose::Test, "packs their initramfs"),
    program("xz", "xz-utils", Purpose::Test, "decompresses their modules"),
];

/// Installs what `purpose` needs.
pub fn command(purpose: Purpose) -> Result<()> {
    let mut is_complete = install_programs(purpose)? == 0;
    if let Err(why) = Toolchain::find() {
        is_complete = false;
        println!("setup: {}", why.to_string().lines().next().unwrap_or_default());
        install_toolchain().map_err(|why| anyhow!("{why:#}\n{}", manual_steps()))?;
    }
    if purpose == Purpose::Test && !is_installed("cargo-nextest") {
        is_complete = false;
        println!("setup: installing {NEXTEST}, which runs the tests; some minutes");
        // It only starts processes, so an optimised build is not worth its time.
        step::run(step::cargo().args(["install", "--locked", "--debug", "--no-default-features", NEXTEST]))?;
    }
    if purpose == Purpose::Test && !is_installed("fsx") {
        is_complete = false;
        println!("setup: installing {FSX}, which exercises the replicated directory; about a minute");
        step::run(step::cargo().args(["install", "--locked", "--debug", FSX]))?;
    }
    let Toolchain { compiler, linker } = Toolchain::find()?;
    if is_complete {
        let root = compiler.root.display();
        println!("setup: nothing to do (eBPF with the compiler in {root} and {})", linker.display());
    }
    Ok(())
}

/// Installs the Debian packages that `purpose` needs. Returns the number of programs that were missing.
pub(crate) fn install_programs(purpose: Purpose) -> Result<usize> {
    let missing: Vec<_> =
        PROGRAMS.iter().filter(|program| purpose.includes(program.purpose) && !is_installed(program.name)).collect();
    if !missing.is_empty() {
        for program in &missing {
            println!("setup: {} is missing; it {}", program.name, program.why);
        }
        apt_install(missing.iter().map(|program| program.package))?;
        missing.iter().try_for_each(|program| disable_service(program.name))?;
    }
    Ok(missing.len())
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
    println!("setup: installing {BPF_LINKER} for the compiler's LLVM {llvm}; about a minute");
    let prefix = format!("/usr/lib/llvm-{llvm}");
    if !Path::new(&prefix).join("bin/llvm-config").exists() || !is_installed("c++") {
        apt_install([&*format!("llvm-{llvm}-dev"), "g++"])?;
    }
    let mut install = step::cargo();
    // --force: an installed one uses another LLVM.
    install.args(["install", "--locked", "--force", BPF_LINKER, "--no-default-features", "--features"]);
    install.arg(format!("llvm-{llvm}"));
    // Without LLVM_PREFIX the build may use the headers of the first llvm-config on PATH.
    install.env(format!("LLVM_SYS_{llvm}1_PREFIX"), &prefix).env("LLVM_PREFIX", &prefix);
    step::run(install.env_remove("CARGO_TARGET_DIR"))
}

fn apt_install<'a>(packages: impl IntoIterator<Item = &'a str>) -> Result<()> {
    let packages: Vec<&str> = packages.into_iter().collect();
    let line = format!("apt-get install -y --no-install-recommends {}", packages.join(" "));
    if !is_installed("apt-get") {
        bail!("found no apt-get; install the programs of these Debian packages: {}", packages.join(" "));
    }
    user::become_root(&format!("run `{line}`"))?;
    println!("setup: {line}");
    let apt = || {
        let mut apt = Command::new("apt-get");
        apt.env("DEBIAN_FRONTEND", "noninteractive").arg("-qq");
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
    step::run(apt().args(["-o", "Dpkg::Use-Pty=0", "install", "-y", "--no-install-recommends"]).args(&packages))
}

fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

/// Returns the path of an installed program, or of a module below the directory of libraries.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let others = ["/usr/sbin", "/sbin", "/usr/lib", "/usr/lib64"].map(PathBuf::from);
    let others = others.into_iter().chain([ebpf::cargo_home().join("bin")]);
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
