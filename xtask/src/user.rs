//! Switches between root and the ordinary user who started a command.
//!
//! A command that needs root starts itself again under `sudo`. It does so first, so the password is not asked for after
//! a long build. The new process still builds and writes results as the user, so the checkout gets no files of root.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};
use rustix::process::{Gid, Uid, geteuid, getgid, getuid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

/// `UID:GID` of the user, in a process that [`become_root`] has started.
const USER_ENV: &str = "REDIRECTOR_USER";

/// Variables that find the user's toolchain. Some versions of `sudo` drop them despite `--preserve-env`.
const TOOLCHAIN_ENVS: [&str; 7] =
    ["PATH", "HOME", "CARGO", "CARGO_HOME", "CARGO_TARGET_DIR", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN"];

/// Directories of `ip`, `nft` and servers. An ordinary user's `PATH` may lack them.
const SYSTEM_PATH: &str = ":/usr/local/sbin:/usr/sbin:/sbin";

/// Returns at once for root. Otherwise prints `why`, and replaces this process by the same command under `sudo`.
pub fn become_root(why: &str) -> Result<()> {
    if geteuid().is_root() {
        return Ok(());
    }
    eprintln!("This command needs root to {why}.\nIt asks sudo now. Builds still run as your user.");
    let mut sudo = Command::new("sudo");
    sudo.args(["--preserve-env", "env"]);
    for name in TOOLCHAIN_ENVS {
        let Some(value) = env::var_os(name) else { continue };
        let mut assignment = OsString::from(format!("{name}="));
        assignment.push(value);
        if name == "PATH" {
            assignment.push(SYSTEM_PATH);
        }
        sudo.arg(assignment);
    }
    let uid = getuid().as_raw();
    let gid = getgid().as_raw();
    sudo.arg(format!("{USER_ENV}={uid}:{gid}"));
    sudo.arg(env::current_exe().context("cannot find the path of this program")?).args(env::args_os().skip(1));
    Err(sudo.exec()).context("cannot run sudo; install it, or run this command as root")
}

/// Returns user id and group id of the user. `None` if this process was started directly.
fn ids() -> Option<(u32, u32)> {
    let ids = env::var(USER_ENV).ok()?;
    let (uid, gid) = ids.split_once(':')?;
    Some((uid.parse().ok()?, gid.parse().ok()?))
}

/// Returns a command that runs as the user.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let Some((uid, gid)) = ids() else { return Command::new(program) };
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={uid}"), format!("--regid={gid}")]).args(["--init-groups", "--"]).arg(program);
    command.env_remove(USER_ENV);
    command
}

/// Runs `work` with the user's rights to files. Files that it creates on this thread belong to the user. It must not
/// start programs: [`command`] is for those.
pub fn with_file_rights<T>(work: impl FnOnce() -> T) -> T {
    let Some((uid, gid)) = ids() else { return work() };
    // Only the effective ids change, so the thread can become root again.
    set_thread_res_gid(None, Gid::from_raw(gid), None).expect("root may take any group id");
    set_thread_res_uid(None, Uid::from_raw(uid), None).expect("root may take any user id");
    let result = work();
    set_thread_res_uid(None, Uid::ROOT, None).expect("the real user is still root");
    set_thread_res_gid(None, getgid(), None).expect("root may take any group id");
    result
}

/// Writes a file as the user.
pub fn write(file: &Path, text: &str) -> Result<()> {
    with_file_rights(|| fs::write(file, text)).with_context(|| format!("cannot write {}", file.display()))
}
