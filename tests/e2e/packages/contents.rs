//! All three packages have a stripped binary, the units, man pages, completions and examples.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::testbed::binary;
use xtask::{package, step};

/// Files that every package has below its prefix, besides the units.
const FILES: [&str; 11] = [
    "bin/redirector",
    "lib/sysusers.d/redirector.conf",
    "share/bash-completion/completions/redirector",
    "share/fish/vendor_completions.d/redirector.fish",
    "share/man/man1/redirector.1.gz",
    "share/man/man1/redirector-get-nodes.1.gz",
    "share/doc/redirector/CHANGELOG.md",
    "share/doc/redirector/copyright",
    "share/doc/redirector/docs/install.md",
    "share/doc/redirector/example.toml",
    "share/doc/redirector/examples/two-servers/cluster.toml",
];

/// Runs a line of the shell. `$0` is the file.
fn shell(line: &str, file: &Path) -> Result<String> {
    step::read(Command::new("sh").args(["-ec", line]).arg(file))
}

/// Checks a list of files as `ls -l` prints it.
fn ensure_complete(list: &str, prefix: &str) -> Result<()> {
    let mut files = FILES.map(str::to_owned).to_vec();
    for unit in fs::read_dir(step::workspace().join("redirector/packaging/systemd"))? {
        files.push(format!("lib/systemd/system/{}", unit?.file_name().display()));
    }
    for file in files {
        let mode = if file.starts_with("bin/") { "-rwxr-xr-x" } else { "-rw-r--r--" };
        let fits = |line: &str| line.starts_with(mode) && line.ends_with(&format!("{prefix}/{file}"));
        ensure!(list.lines().any(fits), "{prefix}/{file} is missing, or has not the mode {mode}:\n{list}");
    }
    ensure!(list.contains("/_redirector\n"), "the completions for zsh are missing:\n{list}");
    Ok(())
}

#[test]
fn packages_are_complete() -> Result<()> {
    let binary = binary()?;
    let output = tempfile::tempdir()?;

    let deb = package::deb(&binary, output.path())?;
    ensure_complete(&shell("dpkg-deb --contents \"$0\"", &deb)?, "./usr")?;
    let info = shell("dpkg-deb --info \"$0\"", &deb)?;
    for part in ["postinst", "prerm", "postrm", "Depends: libc6 (>= 2."] {
        ensure!(info.contains(part), "{part} is missing: {info}");
    }

    let rpm = package::rpm(&binary, output.path())?;
    let query = |what: &str| shell(&format!("rpm --dbpath \"$0.database\" --query --package {what} \"$0\""), &rpm);
    ensure_complete(&query("--list --verbose")?, " /usr")?;
    let scripts = query("--scripts")?;
    let requires = query("--requires")?;
    ensure!(scripts.contains("systemd-sysusers") && scripts.contains("redirector unload"), "{scripts}");
    ensure!(requires.contains("libc.so.6"), "{requires}");

    let tarball = package::tarball(&binary, output.path())?;
    ensure_complete(&shell("tar --list --verbose --file \"$0\"", &tarball)?, std::env::consts::ARCH)?;
    shell("tar --extract --strip-components=1 --file \"$0\" --directory \"$(dirname \"$0\")\"", &tarball)?;
    let read = |line: &str| shell(&format!("cd \"$0\"; {line}"), output.path());
    ensure!(read("bin/redirector --version")?.trim() == concat!("redirector ", env!("CARGO_PKG_VERSION")));
    let sections = read("readelf --sections bin/redirector")?;
    ensure!(!sections.contains(".symtab") && !sections.contains(".debug_line"), "{sections}");
    ensure!(read("cat lib/systemd/system/redirector.service")?.contains("ExecStart=/usr/local/bin/redirector run"));
    ensure!(read("zcat share/man/man1/redirector-apply.1.gz")?.contains(r"\-\-confirm"));
    ensure!(read("cat share/bash-completion/completions/redirector")?.contains("--confirm"));
    Ok(())
}
