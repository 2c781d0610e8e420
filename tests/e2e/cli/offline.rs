//! Flags and refusals of commands that need no agent.

use std::fs;
use std::io::pipe;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use lab::testbed::binary;
use redirector_transport::pki::Certificate;

use crate::harness::output_text;

/// Runs a command in a directory. It must end with this status, and print these words.
fn run(directory: &Path, line: &str, status: i32, words: &str) -> Result<()> {
    let output = Command::new(binary()?.canonicalize()?).args(line.split(' ')).current_dir(directory).output()?;
    ensure!(output.status.code() == Some(status) && output_text(&output).contains(words), "{line}: {output:?}");
    Ok(())
}

#[test]
fn unsafe_arguments_are_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    for (command, arguments, status, why) in [
        // These three would make a real change.
        ("apply", "--confirm --dry-run", 2, "cannot be used with"),
        ("apply", "--edit --dry-run", 2, "cannot be used with"),
        ("apply", "next.toml --revert-after 1ms", 2, "write a time from"),
        ("move", "192.0.2.1 n1 --force", 1, "only for standby groups"),
        ("move", "192.0.2.1", 1, "a VIP needs a node"),
        ("move", "app --force", 2, "<NODE>"),
        ("move", "app n1 --accept-damage", 2, "--force"),
        ("supervise", "--timeout 10ms -- true", 1, "less than 100ms"),
        ("supervise", "--timeout-start 10ms -- true", 1, "less than 100ms"),
        ("supervise", "--timeout 100ms --probe {kind='tcp',port=80} -- true", 1, "no time for a probe"),
        ("supervise", "--name ../app -- true", 2, "of the characters"),
        ("supervise", "--group .. -- true", 2, "must not begin with a dot"),
        ("supervise", "--group app --promote true -- true", 2, "--demote"),
        ("supervise", "--kill-signal STOP -- true", 2, "write one of"),
    ] {
        run(directory.path(), &format!("{command} --config missing.toml {arguments}"), status, why)?;
    }
    Ok(())
}

#[test]
fn ca_is_only_replaced_by_force_and_issues_for_the_given_time() -> Result<()> {
    const DAY: Duration = Duration::from_secs(86_400);
    let scratch = tempfile::tempdir()?;
    let directory = scratch.path();
    run(directory, "pki init --dir . --cluster 7", 0, "wrote")?;
    let key = fs::read(directory.join("ca.key"))?;
    run(directory, "pki init --dir . --cluster 8", 1, "--force")?;
    ensure!(fs::read(directory.join("ca.key"))? == key, "the key was replaced");
    run(directory, "pki init --dir . --cluster 8 --force", 0, "wrote")?;

    fs::create_dir(directory.join("out"))?;
    run(directory, "pki issue --dir . --node n1 --valid-for 36h", 2, "whole days")?;
    run(directory, "pki issue --dir . --node n1 --valid-for 2d --out out", 0, "wrote")?;
    let issued = Certificate::read(&directory.join("out/node-n1.crt"))?;
    let now = SystemTime::now();
    ensure!(issued[0].cluster == Some(8), "the old CA has issued the certificate");
    ensure!(issued[0].is_valid_at(now + DAY) && !issued[0].is_valid_at(now + 3 * DAY), "it does not last two days");
    Ok(())
}

#[test]
fn convert_needs_a_vip_takes_addresses_and_keeps_the_key_private() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let directory = scratch.path();
    fs::write(directory.join("old.conf"), "")?;
    run(directory, "convert old.conf --dir new", 1, "nothing is written")?;
    ensure!(!directory.join("new").exists(), "something was written");

    fs::write(directory.join("old.conf"), "vrrp_instance a { virtual_ipaddress { 192.0.2.10 } }\n")?;
    run(directory, "convert old.conf --dir new --node 192.0.2.1 --node 192.0.2.2", 0, "wrote")?;
    let cluster = fs::read_to_string(directory.join("new/cluster.toml"))?;
    ensure!(cluster.contains("192.0.2.2"), "{cluster}");
    let mode = fs::metadata(directory.join("new/node.toml"))?.permissions().mode();
    ensure!(mode & 0o077 == 0, "the node file has mode {mode:o}");
    Ok(())
}

#[test]
fn file_for_apply_is_checked_on_any_host() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let directory = scratch.path();
    let site = "[[vip]]\naddress = '203.0.113.10'\n";
    for (text, status, words) in [
        (site.to_owned(), 0, "not checked, since this host is no node"),
        (format!("{site}[[interface]]\nname = 'elsewhere0'"), 0, "not checked, since the file has the addresses of"),
        (site.repeat(2), 1, "is already used in line 2"),
        (String::new(), 1, "is empty"),
    ] {
        fs::write(directory.join("site.toml"), text)?;
        run(directory, "check site.toml", status, words)?;
    }
    Ok(())
}

/// The reader closes the pipe early, as `head` does.
#[test]
fn closed_pipe_does_not_change_the_exit_status() -> Result<()> {
    let closed = || -> Result<Stdio> { Ok(pipe()?.1.into()) };
    let example = Command::new(binary()?).args(["check", "--example", "full"]).stdout(closed()?).output()?;
    ensure!(example.status.success() && example.stderr.is_empty(), "{example:?}");
    let site = tempfile::NamedTempFile::new()?;
    fs::write(&site, "[[vip]]\naddress = '203.0.113.10'\n")?;
    let valid = Command::new(binary()?).arg("check").arg(site.path()).stdout(closed()?).stderr(closed()?).status()?;
    ensure!(valid.success(), "{valid}");
    for args in [&["check", "/dev/null/missing"][..], &["check", "Cargo.toml"]] {
        let failed = Command::new(binary()?).args(args).stderr(closed()?).output()?;
        ensure!(failed.status.code() == Some(1), "{args:?}: {failed:?}");
    }
    Ok(())
}
