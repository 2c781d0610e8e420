//! Output to a reader that has closed the pipe, as `head` does.

use std::io::pipe;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use lab::testbed::binary;

#[test]
fn closed_pipe_does_not_change_the_exit_status() -> Result<()> {
    let closed = || -> Result<Stdio> { Ok(pipe()?.1.into()) };
    let example = Command::new(binary()?).args(["check", "--example", "full"]).stdout(closed()?).output()?;
    ensure!(example.status.success() && example.stderr.is_empty(), "{example:?}");
    for args in [&["check", "/dev/null/missing"][..], &["check", "Cargo.toml"]] {
        let failed = Command::new(binary()?).args(args).stderr(closed()?).output()?;
        ensure!(failed.status.code() == Some(1), "{args:?}: {failed:?}");
    }
    Ok(())
}
