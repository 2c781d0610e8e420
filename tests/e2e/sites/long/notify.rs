//! keepalived and its converted files get the same faults in two labs. The same notify scripts must run, in the same order.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use lab::testbed::{Lab, Role, Topology, vip4};

use crate::harness::examples::with_logs;
use crate::harness::wait_until;
use crate::sites::convert::convert;

/// Whether the check of each node passes, and the states that each node then goes through.
const STEPS: [([bool; 2], [&[&str]; 2]); 8] = [
    ([true, false], [&["BACKUP", "MASTER"], &["FAULT"]]),
    // The second node has never held the VIP.
    ([true, true], [&[], &["BACKUP"]]),
    ([true, false], [&[], &["FAULT"]]),
    ([false, false], [&["FAULT"], &[]]),
    ([false, true], [&[], &["BACKUP", "MASTER"]]),
    ([true, true], [&["BACKUP", "MASTER"], &["BACKUP"]]),
    ([false, true], [&["FAULT"], &["MASTER"]]),
    ([true, true], [&["BACKUP", "MASTER"], &["BACKUP"]]),
];

/// Returns the file of a node. All nodes share one check, so it finds its node by the host's address.
fn keepalived_file(id: u8, directory: &Path) -> String {
    let directory = directory.display();
    let priority = if id == 1 { 150 } else { 100 };
    let own = Role::Node(id).v4();
    let peer = Role::Node(3 - id).v4();
    let vip = vip4(1);
    // The lab gives both converted nodes the hooks of the first, so a script takes the node's name from its environment.
    let node = format!("${{REDIRECTOR_NODE:-n{id}}}");
    // keepalived starts both scripts of a transition at once, so each kind has its own log.
    let scripts = ["master", "backup", "fault"]
        .map(|state| format!("notify_{state} \"/bin/sh -c 'echo {state} >>{directory}/specific-{node}'\"\n"))
        .concat();
    format!(
        "global_defs {{\n script_user root\n}}\n\
         vrrp_script application {{\n script \"/bin/grep -qwFf {directory}/passing /proc/net/fib_trie\"\n}}\n\
         vrrp_instance front {{\n interface eth0\n virtual_router_id 1\n priority {priority}\n\
         unicast_src_ip {own}\n unicast_peer {{\n {peer}\n }}\n virtual_ipaddress {{\n {vip}\n }}\n\
         track_script {{\n application\n }}\n\
         {scripts}notify \"/bin/sh -c 'echo $1 $2 $3 >>{directory}/generic-{node}' sh\"\n}}\n"
    )
}

/// Lists the addresses of the nodes whose check passes.
fn set_checks(directory: &Path, passes: [bool; 2]) -> Result<()> {
    let passing = (1..).zip(passes).filter(|(_, passes)| *passes).map(|(id, _)| format!("{}\n", Role::Node(id).v4()));
    fs::write(directory.join("next"), passing.collect::<String>())?;
    Ok(fs::rename(directory.join("next"), directory.join("passing"))?)
}

/// Waits until the scripts of a node have run for exactly these states.
fn wait_for_calls(directory: &Path, id: u8, states: &[&str]) -> Result<()> {
    let expected: [String; 2] = [
        states.iter().map(|state| state.to_lowercase() + "\n").collect(),
        states.iter().map(|state| format!("INSTANCE front {state}\n")).collect(),
    ];
    let read = |kind| fs::read_to_string(directory.join(format!("{kind}-n{id}"))).unwrap_or_default();
    let logs = || ["specific", "generic"].map(read);
    wait_until(&format!("the scripts of n{id} have run for {states:?}"), || Ok(logs() == expected))
        .with_context(|| format!("{}: {:?}", directory.display(), logs()))
}

#[test]
fn notify_scripts_run_in_the_same_order_as_under_keepalived() -> Result<()> {
    let topology = |name| Topology { nodes: 2, backends: 0, ..Topology::for_test(name) };
    let original = Lab::up(&topology("notifying"))?;
    let directories = ["keepalived", "converted"].map(|name| original.directory().join(name));
    directories.iter().try_for_each(fs::create_dir)?;
    let (files, _) = convert(&directories[1], |id| keepalived_file(id, &directories[1]))?;
    let converted = files.lab(&topology("notified"), &[])?;
    with_logs(&original, compare(&original, &converted.lab, &directories))
}

fn compare(original: &Lab, converted: &Lab, directories: &[PathBuf; 2]) -> Result<()> {
    let mut states = [Vec::new(), Vec::new()];
    for (index, (passes, transitions)) in STEPS.into_iter().enumerate() {
        directories.iter().try_for_each(|directory| set_checks(directory, passes))?;
        if index == 0 {
            for id in [1, 2] {
                original.write_file(&format!("n{id}-keepalived.conf"), &keepalived_file(id, &directories[0]))?;
                original.start_keepalived(&format!("n{id}"))?;
            }
            converted.start_agents()?;
        }
        for ((states, new), id) in states.iter_mut().zip(transitions).zip(1..) {
            states.extend_from_slice(new);
            directories.iter().try_for_each(|directory| wait_for_calls(directory, id, states))?;
        }
    }
    Ok(())
}
