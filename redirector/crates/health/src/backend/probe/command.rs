//! Runs a command as a probe. Its exit status is the result.

use std::process::Stdio;

use redirector_base::process::{ProcessGroup, isolated_command, run_as, user_ids};
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_tables::desired::checks::Target;

use super::connect::Deadline;

/// Longest part of a shell's program in a message, in bytes.
const QUOTED_BYTES_MAX: usize = 120;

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
    let name = &name_of(program, arguments);
    let status = deadline.within(name, child.wait()).await?.map_err(CheckFailure::unhealthy)?;
    if status.success() { Ok(()) } else { Err(CheckFailure::unhealthy(format!("{name} ended with {status}"))) }
}

/// Names what a command runs. A script from keepalived is started by `env`, or is a shell's program in the variable `SH1`.
fn name_of(program: &str, arguments: &[String]) -> String {
    let Some(first) = arguments.first().filter(|_| program.ends_with("/env")) else { return program.to_owned() };
    if let Some(script) = first.strip_prefix("SH1=") {
        let start = &script[..script.floor_char_boundary(QUOTED_BYTES_MAX)];
        return format!("`{start}{}`", if start.len() < script.len() { "…" } else { "" });
    }
    let is_program = |word: &&String| !word.contains('=') && !word.starts_with('-');
    arguments.iter().find(is_program).map_or(program, String::as_str).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_named_by_what_env_runs() {
        let name =
            |words: &[&str]| name_of(words[0], &words[1..].iter().map(|word| word.to_string()).collect::<Vec<_>>());
        assert_eq!(name(&["/etc/check.sh", "web"]), "/etc/check.sh");
        assert_eq!(name(&["/usr/bin/env", "LANG=C", "pgrep", "-f", "nginx"]), "pgrep");
        assert_eq!(name(&["/usr/bin/env", "SH1=/a || /b", "/bin/sh", "-c", "eval \"$SH1\""]), "`/a || /b`");
        assert!(name(&["/usr/bin/env", &format!("SH1={}", "é".repeat(500))]).ends_with("é…`"));
    }
}
