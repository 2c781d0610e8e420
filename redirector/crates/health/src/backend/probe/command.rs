//! Runs a command as a probe. Its exit status is the result.

use std::process::Stdio;

use redirector_base::process::{ProcessGroup, isolated_command, run_as, user_ids};
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_tables::desired::checks::Target;

use super::connect::Deadline;

/// Returns the uid and gid of a user. The lookup runs on another thread, since it may wait for a directory server.
async fn find_user(name: &str, deadline: Deadline) -> Result<(u32, u32), CheckFailure> {
    let name = name.to_owned();
    let lookup = tokio::task::spawn_blocking(move || user_ids(&name));
    let found = deadline.within("the lookup of `check_user`", lookup).await?.map_err(CheckFailure::unhealthy)?;
    found.map_err(|error| CheckFailure::unhealthy(format!("`check_user`: {error}")))
}

/// Runs the command as `check_user`, in a minimal environment. Its whole process group is killed when the probe ends.
pub(super) async fn send_probe(target: &Target, command: &[String], deadline: Deadline) -> Result<(), CheckFailure> {
    let [program, arguments @ ..] = command else { return Err(CheckFailure::unhealthy("no command is configured")) };
    let (user, group) = find_user(&target.check_user, deadline).await?;
    let mut process = isolated_command(program, arguments);
    run_as(process.as_std_mut(), user, group);
    let mut child = process
        .env("REDIRECTOR_ADDRESS", target.address.to_string())
        .env("REDIRECTOR_INTERFACE", &target.interface)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| CheckFailure::unhealthy(format!("{program} cannot be started: {error}")))?;
    let _group = ProcessGroup(child.id());
    let status = deadline.within(program, child.wait()).await?.map_err(CheckFailure::unhealthy)?;
    if status.success() { Ok(()) } else { Err(CheckFailure::unhealthy(format!("{program} ended with {status}"))) }
}
