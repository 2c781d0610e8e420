//! A test keeps the logs of its lab, however it ends.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Lab, TEST_LOGS_ENV, Topology};
use rustix::process::{Signal, getpid, kill_process};

use crate::{LAB_NAME_ENV, WAIT_TIMEOUT};

/// How [`fails_with_a_lab`] ends: `error`, `panic` or `signal`.
const ENDING_ENV: &str = "REDIRECTOR_TEST_ENDING";

/// Runs as a separate process for [`failed_test_keeps_its_logs`].
#[test]
#[ignore = "helper process of another test"]
fn fails_with_a_lab() -> Result<()> {
    let name = env::var(LAB_NAME_ENV).context("only another test may run this")?;
    let lab = Lab::up(&Topology { name, nodes: 1, backends: 0, ..Topology::for_test("logs") })?;
    fs::create_dir_all(lab.directory().join("n1/data"))?;
    lab.write_file("n1/data/events.log", "an event")?;

    let start_agent = |line: &str| {
        let mut shell = lab.host("n1")?.command("sh");
        shell.args(["-c", "echo $0; exec sleep 600", line]);
        let agent = lab.spawn("n1", "agent", shell)?;
        agent.wait_until("it has written its line", || Ok(agent.log_tail().contains(line)))?;
        anyhow::Ok(agent)
    };
    start_agent("killed")?.kill()?;
    start_agent("running")?;

    match env::var(ENDING_ENV)?.as_str() {
        "error" => bail!("an intended error"),
        "panic" => panic!("an intended panic"),
        _ => kill_process(getpid(), Signal::TERM)?,
    }
    thread::sleep(WAIT_TIMEOUT);
    Ok(())
}

#[test]
fn failed_test_keeps_its_logs() -> Result<()> {
    let logs = tempfile::tempdir()?;
    // Under sudo, the ordinary user writes the copies.
    fs::set_permissions(logs.path(), fs::Permissions::from_mode(0o777))?;
    for ending in ["error", "panic", "signal"] {
        let name = Topology::for_test(ending).name;
        let mut helper = Command::new(env::current_exe()?);
        helper.args(["--exact", "logs::fails_with_a_lab", "--ignored"]);
        helper.env(LAB_NAME_ENV, &name).env(ENDING_ENV, ending);
        helper.env(TEST_LOGS_ENV, logs.path()).env("NEXTEST_TEST_NAME", "some::test");
        let output = helper.output()?;
        ensure!(!output.status.success(), "{ending}: the helper has passed");

        let saved = logs.path().join("some::test").join(name);
        let read = |file| fs::read_to_string(saved.join(file)).with_context(|| format!("no {file}: {output:?}"));
        assert_eq!(read("n1-agent.log")?, "killed\nrunning\n", "{ending}");
        assert_eq!(read("n1/data/events.log")?, "an event", "{ending}");
    }
    Ok(())
}
