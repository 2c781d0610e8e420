//! Runs the playbook by SSH, from the lab's client.

use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Container, Role, Topology, vip4};
use lab::traffic::{HTTP_PORT, fetch_large};
use xtask::step;

use super::{Site, in_lab, wait_until_well, with_journals};
use crate::harness::{output_text, wait_until};

/// Lets Ansible log in.
fn authorize(host: &Container) -> Result<()> {
    host.run("mkdir -p /root/.ssh; cp /mnt/key.pub /root/.ssh/authorized_keys; systemctl start ssh").map(drop)
}

/// Runs the playbook. Returns the hosts on which it has changed something.
fn play(site: &Site) -> Result<Vec<String>> {
    let mut ansible = site.lab.client().command("ansible-playbook");
    ansible.args(["--inventory", "inventory.ini", "playbook.yml", "--user", "root", "--private-key", "key"]);
    ansible.current_dir(site.shared.path()).env("ANSIBLE_HOME", site.shared.path().join("home"));
    // Without these, SSH would leave a process, and a line in the user's `known_hosts`.
    ansible.env("ANSIBLE_SSH_ARGS", "-o ControlMaster=no -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no");
    let output = ansible.env("ANSIBLE_PIPELINING", "true").env("LC_ALL", "C.UTF-8").output()?;
    let text = output_text(&output);
    println!("{text}");
    ensure!(output.status.success() && text.contains("PLAY RECAP"), "the playbook has failed");
    ensure!(!text.contains("rdr1."), "the output has a join token");

    let changed = text.lines().filter(|line| line.contains(" changed=") && !line.contains(" changed=0 "));
    Ok(changed.filter_map(|line| line.split(' ').next()).map(str::to_owned).collect())
}

/// Edits the files as their comments say.
fn add_source_nat_and_metrics(site: &Site) -> Result<()> {
    let read = |name: &str| fs::read_to_string(site.shared.path().join(name));
    let mut inventory = read("inventory.ini")?.replace("#redirector_http", "redirector_http");
    for number in 1..=3 {
        let host = format!("n{number} ansible_host");
        inventory =
            inventory.replace(&host, &format!("n{number} redirector_source={} ansible_host", vip4(100 + number)));
    }
    site.share("inventory.ini", &inventory)?;

    let (vip, server) = (vip4(2), Role::Backend(1).v4());
    let snat = format!(
        "[[vip]]\naddress = '{vip}'\nadvertise = 'arp'\n\
         [[service]]\nname = 'app'\nvip = '{vip}'\nprotocol = 'tcp'\nports = 80\npool = 'app'\n\
         [[pool]]\nname = 'app'\nmode = 'snat'\nbackend = [{{ name = 'web1', address = '{server}' }}]\n"
    );
    site.share("services.toml", &(read("services.toml")? + &snat))
}

#[test]
fn playbook_can_be_repeated_and_returns_reinstalled_hosts() -> Result<()> {
    let site = Site::up(&Topology { nodes: 3, backends: 2, ..Topology::for_test("ansible") })?;
    for file in fs::read_dir(step::workspace().join("redirector/packaging/ansible"))? {
        let file = file?;
        site.share(&file.file_name().to_string_lossy(), &in_lab(&fs::read_to_string(file.path())?))?;
    }
    step::read(Command::new("ssh-keygen").args(["-t", "ed25519", "-N", "", "-f"]).arg(site.shared.path().join("key")))?;
    let mut nodes = [site.boot("n1")?, site.boot("n2")?, site.boot("n3")?];
    let backends = [site.boot("b1")?, site.boot("b2")?];
    nodes.iter().chain(&backends).try_for_each(authorize)?;

    let mut live = || {
        ensure!(play(&site)? == ["n1", "n2", "n3", "web1", "web2"]);
        wait_until_well(&nodes[0], 3)?;
        site.wait_for_web_service()?;

        add_source_nat_and_metrics(&site)?;
        ensure!(play(&site)? == ["n1", "n2", "n3"]);
        wait_until_well(&nodes[0], 3)?;
        let responds = || fetch_large((vip4(2), HTTP_PORT).into(), None, Duration::from_secs(1)).is_ok();
        wait_until("source NAT serves", || site.lab.client().run(responds))?;
        site.lab.client().run(|| TcpStream::connect((Role::Node(2).v4(), 4202)))??;
        let configuration = nodes[0].run("redirector get config")?;
        ensure!(play(&site)?.is_empty(), "the same run has changed something");
        ensure!(nodes[0].run("redirector get config")? == configuration);

        // The first host of the inventory has created the cluster.
        site.reinstall(&mut nodes[0])?;
        authorize(&nodes[0])?;
        ensure!(play(&site)? == [nodes[0].name()]);
        wait_until_well(&nodes[0], 3)?;
        ensure!(nodes[0].run("redirector get config")? == configuration);
        site.wait_for_web_service()
    };
    with_journals(live(), &nodes.each_ref())
}
