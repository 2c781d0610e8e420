//! Boots a clean Debian with a real systemd on a host of a lab, by `systemd-nspawn`.
//!
//! The container has the host's network namespace, and a BPF file system and a cgroup of its own. Its root is an overlay
//! on a cached installation, so it starts clean each time.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use xtask::step;

use super::{Lab, Process};

/// Directory of the installations. All checkouts share it.
const CACHE: &str = "/var/cache/redirector/roots";

/// What an installation has besides the minimum. Ansible needs SSH and Python, and the test of the `.rpm` needs `rpm`.
const PACKAGES: [&str; 7] = ["systemd", "systemd-sysv", "dbus", "iproute2", "openssh-server", "python3-apt", "rpm"];

/// Runs in a new mount namespace. The bind mount gives nspawn the unified cgroups, also on a host with the old ones.
/// systemd mounts the BPF file system of a real host with this mode.
const BOOT: &str = r#"set -e
mkdir -p "$CGROUP" "$FILES/upper" "$FILES/work" "$FILES/root"
echo $$ > "$CGROUP/cgroup.procs"
mount -t overlay -o "lowerdir=$CLEAN,upperdir=$FILES/upper,workdir=$FILES/work" overlay "$FILES/root"
echo "$NAME" > "$FILES/root/etc/hostname"
mount -t tmpfs tmpfs /run
mkdir /run/bpf
mount -t bpf -o mode=700 bpf /run/bpf
mount --bind "$(dirname "$CGROUP")" /sys/fs/cgroup
export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
exec systemd-nspawn --directory="$FILES/root" --machine="$NAME" --boot --register=no --keep-unit --console=passive \
    --link-journal=no --resolv-conf=off --network-namespace-path=/proc/self/ns/net \
    --capability=CAP_BPF,CAP_PERFMON,CAP_IPC_LOCK,CAP_NET_ADMIN --system-call-filter=bpf \
    --bind=/run/bpf:/sys/fs/bpf --bind-ro="$SHARED:/mnt"
"#;

/// A booted container. Dropping it kills it.
#[derive(Debug)]
pub struct Container {
    name: String,
    /// Its changes to the clean root.
    files: TempDir,
    cgroup: PathBuf,
    shared: PathBuf,
    nspawn: Option<Process>,
    /// The id of its systemd, outside the container.
    systemd: String,
}

impl Container {
    /// Boots a container on a host. It sees the directory `shared` as `/mnt`.
    pub fn boot(lab: &Lab, host: &str, shared: &Path) -> Result<Self> {
        let mounts = procfs::mounts()?;
        let cgroups = mounts.iter().find(|mount| mount.fs_vfstype == "cgroup2").context("cgroup2 is not mounted")?;
        let mut container = Self {
            name: host.to_owned(),
            files: tempfile::tempdir()?,
            cgroup: Path::new(&cgroups.fs_file).join(lab.host(host)?.namespace()),
            shared: shared.to_owned(),
            nspawn: None,
            systemd: String::new(),
        };
        container.power_on(lab)?;
        Ok(container)
    }

    /// Boots with the files that it has, and waits until all units have started.
    pub fn power_on(&mut self, lab: &Lab) -> Result<()> {
        let mut boot = lab.host(&self.name)?.command("unshare");
        boot.args(["--mount", "sh", "-c", BOOT]).env("NAME", &self.name).env("CLEAN", clean_root()?);
        boot.env("FILES", self.files.path()).env("CGROUP", &self.cgroup).env("SHARED", &self.shared);
        let nspawn = lab.spawn(&self.name, "nspawn", boot)?;
        self.nspawn = Some(nspawn.clone());
        let systemd = || step::read(Command::new("pgrep").args(["-x", "-P", &nspawn.pid.to_string(), "systemd"]));
        nspawn.wait_until("systemd runs", || Ok(systemd().is_ok()))?;
        self.systemd = systemd()?.trim().to_owned();
        nspawn.wait_until("systemd has booted", || {
            let state = self.try_run("systemctl is-system-running --wait")?;
            // Some units fail in any container.
            Ok(matches!(state.stdout.trim_ascii(), b"running" | b"degraded"))
        })
    }

    /// Ends all its processes at once. The lab's host keeps its addresses and settings.
    pub fn power_off(&mut self) -> Result<()> {
        let Some(nspawn) = self.nspawn.take() else { return Ok(()) };
        // A cgroup can be removed only when its last process has ended.
        let script = "echo 1 > \"$0/cgroup.kill\"; for _ in $(seq 300); do \
                      find \"$0\" -depth -type d -delete && exit; sleep 0.1; done; exit 1";
        step::read(Command::new("sh").args(["-c", script]).arg(&self.cgroup))?;
        nspawn.kill()
    }

    /// Returns the name of its host.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs a line of the shell as root, with any exit status.
    pub fn try_run(&self, line: &str) -> Result<Output> {
        let mut shell = Command::new("nsenter");
        shell.args(["--all", "--target", &self.systemd, "sh", "-ec", line]);
        shell.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        shell.output().context("cannot run nsenter")
    }

    /// Runs a line of the shell as root, which must succeed. Returns its standard output.
    pub fn run(&self, line: &str) -> Result<String> {
        let Output { status, stdout, stderr } = self.try_run(line)?;
        let stdout = String::from_utf8_lossy(&stdout);
        let stderr = String::from_utf8_lossy(&stderr);
        ensure!(status.success(), "`{line}` on {} failed: {status}\n{stdout}{stderr}", self.name);
        Ok(stdout.trim().to_owned())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Err(error) = self.power_off() {
            eprintln!("cannot end the container {}: {error:#}", self.name);
        }
    }
}

/// Returns a minimal installation of this machine's release, so the libraries fit a binary that was built here. The first
/// call takes a minute.
fn clean_root() -> Result<PathBuf> {
    let release = fs::read_to_string("/etc/os-release")?;
    let release = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let release = release.context("inconclusive: this machine is no release of Debian or Ubuntu")?;
    let root = Path::new(CACHE).join(format!("{release}+{}", PACKAGES.join("+")));
    let partial = Path::new(CACHE).join("partial");
    fs::create_dir_all(CACHE).with_context(|| format!("create {CACHE}"))?;
    let lock = File::create(Path::new(CACHE).join("lock"))?;
    lock.lock()?;
    if root.exists() {
        return Ok(root);
    }
    // An interrupted debootstrap may have left mounts there, so it gets a mount namespace.
    let script = r#"rm -rf "$0"
        debootstrap --variant=minbase --include="$3" "$1" "$0" "$2"
        rm -f "$0"/var/cache/apt/archives/*.deb "$0"/var/lib/apt/lists/*_* "$0/var/lib/dbus/machine-id"
        : > "$0/etc/machine-id""#;
    let mut install = Command::new("unshare");
    install.args(["--mount", "sh", "-ec", script]).arg(&partial).arg(release).arg(mirror(release)?);
    step::read(install.arg(PACKAGES.join(",")))?;
    fs::rename(partial, &root)?;
    Ok(root)
}

/// Returns the archive from which this machine's apt gets a release.
fn mirror(release: &str) -> Result<String> {
    let mut apt = Command::new("apt-get");
    let sources = step::read(apt.args(["indextargets", "--no-release-info", "--format", "$(RELEASE) $(REPO_URI)"]))?;
    let mirror = sources.lines().find_map(|line| line.strip_prefix(release)?.strip_prefix(' '));
    mirror.map(str::to_owned).with_context(|| format!("apt has no source for {release}"))
}
