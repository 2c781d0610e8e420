//! Runs a command as a probe. Its exit status is the result.

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::process::Stdio;
use std::{io, ptr};

use super::connect::Deadline;
use crate::dataplane::desired::checks::Target;
use crate::health::backend::down_cause::CheckFailure;

/// Kills the command's process group when it is dropped.
struct Group(Option<u32>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0.and_then(|id| i32::try_from(id).ok()) {
            // SAFETY: signals the process group that was created for this child. It may be gone already.
            unsafe { libc::killpg(group, libc::SIGKILL) };
        }
    }
}

/// Returns the ids of a user and of its group.
fn ids_of(user: &str) -> io::Result<(u32, u32)> {
    let name = CString::new(user)?;
    let (mut entry, mut found) = (MaybeUninit::<libc::passwd>::uninit(), ptr::null_mut());
    let mut buffer = [0; 4096];
    // SAFETY: all pointers are valid for the call, and the buffer has the given length.
    let error = unsafe {
        libc::getpwnam_r(name.as_ptr(), entry.as_mut_ptr(), buffer.as_mut_ptr(), buffer.len(), &raw mut found)
    };
    match (error, found.is_null()) {
        // SAFETY: the call has filled the entry.
        (0, false) => Ok(unsafe { ((*found).pw_uid, (*found).pw_gid) }),
        (0, true) => Err(io::Error::new(io::ErrorKind::NotFound, format!("there is no user {user:?}"))),
        (error, _) => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Runs the command as the node's user for checks. Its environment contains only the path, and its processes are killed
/// at the end.
pub(super) async fn ask(target: &Target, command: &[String], deadline: Deadline) -> Result<(), CheckFailure> {
    let [program, arguments @ ..] = command else { return Err(CheckFailure::unwell("no command is configured")) };
    let (user, group) =
        ids_of(&target.check_user).map_err(|error| CheckFailure::unwell(format!("`check_user`: {error}")))?;
    let mut child = tokio::process::Command::new(program)
        .uid(user)
        .gid(group)
        .args(arguments)
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin")
        .env("REDIRECTOR_ADDRESS", target.address.to_string())
        .env("REDIRECTOR_INTERFACE", &target.interface)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| CheckFailure::unwell(format!("{program} cannot be started: {error}")))?;
    let _group = Group(child.id());
    let status = deadline.within(program, child.wait()).await?.map_err(CheckFailure::unwell)?;
    if status.success() { Ok(()) } else { Err(CheckFailure::unwell(format!("{program} ended with {status}"))) }
}
