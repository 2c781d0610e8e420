//! `prepare-backend` and `unload`, without systemd.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::testbed::{Lab, Topology, binary};
use xtask::step;

use crate::harness::output_text;

#[test]
fn backend_is_prepared_and_restored() -> Result<()> {
    let lab = Lab::up(&Topology { nodes: 1, backends: 0, ..Topology::for_test("prepare") })?;
    // The lab prepares its backends, but not its client.
    let host = lab.client();
    let file = lab.directory().join("backend.json");
    let shell = |line: &str| step::read(host.command("sh").args(["-ec", line]));
    let prepare = |args: &str| -> Result<Command> {
        let mut command = host.command(binary()?);
        command.arg("prepare-backend").args(args.split_whitespace()).arg("--file").arg(&file);
        Ok(command)
    };
    let state = || -> Result<String> {
        let routes = "for family in 4 6; do ip -$family route show table local type local dev lo; done";
        let vips = shell(&format!("{routes} | grep -oE '(192.0.2|2001:db8)[^ ]*' | LC_ALL=C sort -u"))?;
        let settings = shell("cd /proc/sys/net/ipv4/conf/all; cat arp_ignore arp_announce")?;
        Ok((vips + &settings).trim().replace('\n', " "))
    };
    shell("cd /proc/sys/net/ipv4/conf/all; echo 0 > arp_ignore; echo 1 > arp_announce")?;
    shell("ip address add 192.0.2.99 dev lo")?;
    for (args, expected) in [
        ("2001:db8::10", "192.0.2.99 2001:db8::10 0 1"),
        ("192.0.2.10 192.0.2.16/28", "192.0.2.10 192.0.2.16/28 192.0.2.99 2001:db8::10 3 2"),
        ("192.0.2.10", "192.0.2.10 192.0.2.16/28 192.0.2.99 2001:db8::10 3 2"),
        ("--undo 192.0.2.10", "192.0.2.16/28 192.0.2.99 2001:db8::10 3 2"),
        ("", "192.0.2.16/28 192.0.2.99 2001:db8::10 3 2"),
        // The scope of the operator's address does not hide it.
        ("192.0.2.98", "192.0.2.16/28 192.0.2.98 192.0.2.99 2001:db8::10 1 2"),
        ("--undo", "192.0.2.99 0 1"),
    ] {
        if args == "192.0.2.98" {
            shell("ip address add 192.0.2.98 dev lo")?;
        }
        step::read(&mut prepare(args)?)?;
        ensure!(state()? == expected, "after `prepare-backend {args}`: {}", state()?);
    }
    shell("ip route replace 203.0.113.0/24 via 10.77.1.1")?;
    for (vip, why) in [("10.77.1.1", "this host's router"), ("10.77.3.0/24", "this host's own address")] {
        let output = prepare(vip)?.output()?;
        ensure!(!output.status.success() && output_text(&output).contains(why), "{output:?}");
    }
    let again = prepare("--undo")?.output()?;
    ensure!(again.status.success() && output_text(&again).contains("nothing to undo"), "{again:?}");
    Ok(())
}

#[test]
fn unload_spares_other_files() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let directory = scratch.path();
    let file = directory.join("v1/file");
    fs::create_dir_all(directory.join("v1"))?;
    fs::write(&file, "")?;
    let output = Command::new(binary()?).args(["unload", "--pins"]).arg(directory).output()?;
    ensure!(output_text(&output).contains("is no data plane") && file.exists(), "{output:?}");
    Ok(())
}
