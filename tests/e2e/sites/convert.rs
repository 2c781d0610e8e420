//! A pair of keepalived hosts is converted, serves with nginx, and fails over.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Lab, Role, Topology, binary, vip4};
use lab::traffic::HTTP_PORT;

use crate::harness::examples::{SiteFiles, kill_nginx, start_nginx, wait_for_hosts};
use crate::harness::{output_text, wait_until};

/// The address that follows the nginx of the nodes, and the one that is balanced to the backends.
const FLOATING: u8 = 1;
const BALANCED: u8 = 2;

/// Returns the keepalived.conf of a node. Its notify script writes each state to a file in `directory`.
fn keepalived_file(id: u8, directory: &Path) -> String {
    let (state, priority, peer) = if id == 2 { ("MASTER", 150, 1) } else { ("BACKUP", 100, 2) };
    let floating = vip4(FLOATING);
    let balanced = vip4(BALANCED);
    let peer = Role::Node(peer).v4();
    let real_server = |number| {
        let address = Role::Backend(number).v4();
        format!("real_server {address} 80 {{\n HTTP_GET {{\n url {{ path / }}\n retry 2\n }}\n }}")
    };
    format!(
        r#"vrrp_script nginx {{
            script "</dev/tcp/127.0.0.1/80"
            fall 3
        }}
        vrrp_instance own {{
            state {state}
            interface eth0
            virtual_router_id 51
            priority {priority}
            unicast_peer {{ {peer} }}
            virtual_ipaddress {{ {floating} }}
            track_script {{ nginx }}
            notify "/bin/sh -c 'echo $3 >>{}/states-$REDIRECTOR_NODE' sh"
        }}
        vrrp_instance web {{
            interface eth0
            virtual_router_id 52
            virtual_ipaddress {{ {balanced} }}
        }}
        virtual_server {balanced} 80 {{
            protocol TCP
            lb_kind DR
            delay_loop 1
            {}
            {}
        }}"#,
        directory.display(),
        real_server(1),
        real_server(2),
    )
}

/// Converts the files of both nodes, without a loss. Returns the output too.
pub(super) fn convert(directory: &Path, file_of: impl Fn(u8) -> String) -> Result<(SiteFiles, String)> {
    for id in [1, 2] {
        fs::write(directory.join(format!("n{id}.conf")), file_of(id))?;
    }
    let output = Command::new(binary()?).args(["convert", "n1.conf", "n2.conf"]).current_dir(directory).output()?;
    let text = output_text(&output);
    ensure!(output.status.success() && !text.contains("NOT carried over"), "{text}");
    let read = |name| fs::read_to_string(directory.join(name));
    Ok((SiteFiles { node: read("node.toml")?, cluster: read("cluster.toml")? }, text))
}

#[test]
fn converted_pair_serves_and_fails_over() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("convert") };
    let (files, text) = convert(directory.path(), |id| keepalived_file(id, directory.path()))?;
    ensure!(text.contains("n2.conf:8: `virtual_router_id 51`"), "{text}");
    ensure!(text.contains("lines that behave differently") && !text.contains("nothing is lost"), "{text}");
    let cluster = files.lab(&topology, &[IpAddr::from(vip4(BALANCED))])?;
    serve_and_fail_over(&cluster.lab, directory.path())
}

fn serve_and_fail_over(lab: &Lab, directory: &Path) -> Result<()> {
    for host in ["n1", "n2", "b1", "b2"] {
        start_nginx(lab, host, HTTP_PORT)?;
    }
    lab.start_agents()?;
    wait_for_responses(lab, FLOATING, &["n2"])?;
    wait_for_responses(lab, BALANCED, &["b1", "b2"])?;

    kill_nginx(lab, "n2")?;
    kill_nginx(lab, "b1")?;
    wait_for_responses(lab, FLOATING, &["n1"])?;
    wait_for_states(directory, "n1", "BACKUP\nMASTER\n")?;
    wait_for_responses(lab, BALANCED, &["b2"])?;

    // keepalived preempts by default.
    start_nginx(lab, "n2", HTTP_PORT)?;
    wait_for_responses(lab, FLOATING, &["n2"])?;
    wait_for_states(directory, "n2", "BACKUP\nMASTER\nFAULT\nBACKUP\nMASTER\n")?;

    lab.kill("n2")?;
    wait_for_responses(lab, FLOATING, &["n1"])?;
    wait_for_responses(lab, BALANCED, &["b2"])
}

/// Waits until these are the last states that the notify script of a node has got.
fn wait_for_states(directory: &Path, node: &str, last: &str) -> Result<()> {
    let states = || fs::read_to_string(directory.join(format!("states-{node}"))).unwrap_or_default();
    wait_until(&format!("notify on {node} has got {last:?}"), || Ok(states().ends_with(last))).with_context(states)
}

fn wait_for_responses(lab: &Lab, vip: u8, hosts: &[&str]) -> Result<()> {
    wait_for_hosts(lab, &[(vip4(vip), HTTP_PORT).into()], hosts, Instant::now())
}
