//! `load` and `unload`: the data plane without an agent, errors of loading, and complete removal.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use aya::maps::loaded_maps;
use aya::programs::loaded_programs;
use lab::testbed::{Config, Topology, binary};
use redirector_policy::version::MAP_LAYOUT;

use crate::harness::agents::data_plane_ids;
use crate::harness::requests::ensure_served;
use crate::harness::{Cluster, output_text, shell, wait_until};

#[test]
fn data_plane_loads_and_unloads_without_agent() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("unload") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    unusable_interfaces_are_reported(&cluster)?;
    commands_require_root(&cluster)?;
    pins_of_another_version_are_kept(&cluster)?;
    directory_of_another_user_is_refused(&cluster)?;
    mode_option_overrides_the_file(&cluster)?;
    unload_removes_everything(&cluster)?;
    second_agent_is_rejected(&cluster)
}

fn unload_removes_everything(cluster: &Cluster) -> Result<()> {
    cluster.run_ok("n1", &["load"])?;
    file_without_services_is_refused(cluster)?;
    ensure_served(cluster)?;
    let ours = maps_of(cluster)?;
    let program = cluster.program("n1")?.context("no program was attached")?;
    ensure!(fs::metadata(cluster.pins("n1")?)?.mode() & 0o777 == 0o700, "other users can lock the pins");
    ensure!(ours.len() > 20 && ours.is_subset(&maps()) && programs().contains(&program), "{ours:?}, {program}");

    cluster.run_ok("n1", &["unload"])?;
    ensure!(!cluster.pins("n1")?.exists(), "pins remain");
    // The kernel releases programs and maps with a delay.
    wait_until("nothing is attached", || Ok(cluster.program("n1")?.is_none()))?;
    wait_until("program and maps are freed", || Ok(maps().is_disjoint(&ours) && !programs().contains(&program)))?;
    cluster.ensure_fails("n1", &["unload"], "nothing is loaded")
}

fn file_without_services_is_refused(cluster: &Cluster) -> Result<()> {
    let file = cluster.lab.config_file("n1");
    let good = fs::read_to_string(&file)?;
    let mut partial: toml::Table = good.parse()?;
    partial.remove("service").context("the file has no services")?;
    fs::write(&file, partial.to_string())?;
    cluster.ensure_fails("n1", &["load"], "has no service")?;
    Ok(fs::write(&file, good)?)
}

/// The configuration file has `mode = "native"`.
fn mode_option_overrides_the_file(cluster: &Cluster) -> Result<()> {
    for (mode, shown) in [("generic", "xdpgeneric"), ("auto", "xdp ")] {
        cluster.run_ok("n1", &["load", "--mode", mode])?;
        let link = shell(&cluster.lab, "n1", "ip link show dev eth0")?;
        ensure!(link.contains(shown), "--mode {mode}: {link}");
        ensure_served(cluster)?;
        cluster.run_ok("n1", &["unload"])?;
        wait_until("nothing is attached", || Ok(cluster.program("n1")?.is_none()))?;
    }
    Ok(())
}

fn unusable_interfaces_are_reported(cluster: &Cluster) -> Result<()> {
    let file = cluster.lab.config_file("n1");
    let good = fs::read_to_string(&file)?;
    for (interface, mode, parts) in [
        ("eth7", "native", ["`eth7` does not exist", "eth0"]),
        ("lo", "native", ["cannot attach to lo in native mode", "mode = \"generic\""]),
    ] {
        let named = good
            .replace("\"eth0\"", &format!("\"{interface}\""))
            .replace("mode = \"native\"", &format!("mode = \"{mode}\""));
        fs::write(&file, named)?;
        let error = cluster.run_err("n1", &["load"])?;
        ensure!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
    fs::write(&file, good)?;
    // Remove what the failed attempts have created.
    if cluster.pins("n1")?.exists() {
        cluster.run_ok("n1", &["unload"])?;
    }
    Ok(())
}

fn commands_require_root(cluster: &Cluster) -> Result<()> {
    let program = cluster.lab.directory().join("redirector");
    fs::copy(binary()?, &program)?;
    for args in [["load"].as_slice(), &["run"], &["unload"], &["run", "--decap"]] {
        let output = Command::new(&program).args(args).uid(65534).output()?;
        let text = output_text(&output);
        ensure!(!output.status.success() && text.contains("needs root") && text.contains("sudo"), "{args:?}: {text}");
    }
    Ok(())
}

fn pins_of_another_version_are_kept(cluster: &Cluster) -> Result<()> {
    let other = cluster.pins("n1")?.join(format!("v{}", MAP_LAYOUT + 1));
    fs::create_dir_all(&other)?;
    let error = cluster.run_err("n1", &["load"])?;
    let advice = format!("redirector unload --pins {}", cluster.pins("n1")?.display());
    ensure!(error.contains("another version") && error.contains(&advice), "{error}");
    ensure!(other.exists(), "the other version's pins are gone");
    cluster.run_ok("n1", &["unload"])?;
    Ok(())
}

fn directory_of_another_user_is_refused(cluster: &Cluster) -> Result<()> {
    let pins = cluster.pins("n1")?;
    fs::create_dir(&pins)?;
    chown(&pins, Some(65534), None)?;
    fs::set_permissions(&pins, Permissions::from_mode(0o777))?;
    let error = cluster.run_err("n1", &["load"])?;
    fs::remove_dir(&pins)?;
    ensure!(error.contains("another user") && error.contains("chmod 700 /sys/fs/bpf"), "{error}");
    Ok(())
}

fn second_agent_is_rejected(cluster: &Cluster) -> Result<()> {
    cluster.lab.start_agent("n1")?;
    let agent = cluster.lab.process("n1-agent")?;
    for args in [["run"].as_slice(), &["load"], &["unload"]] {
        let error = cluster.run_err("n1", args)?;
        ensure!(error.contains(&format!("another agent (process {})", agent.pid)), "{args:?}: {error}");
    }
    ensure!(agent.alive(), "the first agent has ended: {}", agent.log_tail());
    Ok(())
}

/// Returns the ids of n1's maps, including inner maps.
fn maps_of(cluster: &Cluster) -> Result<BTreeSet<u32>> {
    let mut ids: BTreeSet<u32> = data_plane_ids(cluster, "n1")?.maps.into_iter().map(|(_, id)| id).collect();
    let maps = cluster.maps("n1")?;
    for pool in 0..u32::from(u8::MAX) {
        let tables = [maps.pool_tables.get(&pool, 0), maps.slots.get(&pool, 0)];
        for table in tables.into_iter().flatten() {
            ids.insert(table.info()?.id());
        }
    }
    Ok(ids)
}

/// Returns the ids of all maps of the machine. One that is freed during the walk gives an error, and is left out.
fn maps() -> BTreeSet<u32> {
    loaded_maps().flatten().map(|info| info.id()).collect()
}

/// The same for programs.
fn programs() -> BTreeSet<u32> {
    loaded_programs().flatten().map(|info| info.id()).collect()
}
