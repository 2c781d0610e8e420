//! A node on a bond serves through the loss of each member, in native XDP.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Config, Lab, Topology};
use lab::traffic::{HTTP_PORT, fetch};
use xtask::step;

use crate::product::wait_until;

/// Time limit for one request. An emulated host responds late.
const TRY: Duration = Duration::from_secs(5);

mod long {
    #[test]
    fn bonds_serve_through_the_loss_of_a_member() -> anyhow::Result<()> {
        super::serve_on_each_kind_of_bond()
    }
}

fn serve_on_each_kind_of_bond() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("bond") };
    let mut config = Config::standard(&topology).with_holders();
    // Tunnels need another BPF program on the backend, which takes time to verify.
    config.pool.iter_mut().for_each(|pool| pool.mode = "l2".into());
    let mut lab = Lab::up(&topology)?;
    if lab.host("n1")?.ip(&["link add trial type bond", "link delete trial"]).is_err() {
        bail!("inconclusive: this kernel has no bonds; the kernel matrix has them");
    }
    lab.serve()?;
    lab.configure(&config)?;
    lab.route_vips_on_link()?;
    lab.start_agents()?;
    // The agent keeps running, and attaches its program to each new bond.
    for mode in
        ["active-backup", "active-backup fail_over_mac active", "802.3ad lacp_rate fast xmit_hash_policy layer3+4"]
    {
        let result = lose_each_member(&lab, &config, mode);
        result.with_context(|| {
            format!("{mode}: {}", lab.process("n1-agent").map(|it| it.log_tail()).unwrap_or_default())
        })?;
    }
    lab.down()
}

fn lose_each_member(lab: &Lab, config: &Config, mode: &str) -> Result<()> {
    let switch = lab.host("bridge")?;
    let ports = lab.create_bond("n1", mode)?;
    wait_until_served(lab, config)?;
    let link = step::read(lab.host("n1")?.command("ip").args(["link", "show", "dev", "eth0"]))?;
    ensure!(link.contains(" xdp "), "XDP is not native: {link}");
    for port in &ports {
        switch.ip(&[format!("link set {port} down")])?;
        wait_until_served(lab, config).with_context(|| format!("without {port}"))?;
        switch.ip(&[format!("link set {port} up")])?;
        wait_until_served(lab, config).with_context(|| format!("with {port} back"))?;
        println!("bond {mode}: served without {port}");
    }
    wait_until("all is well", || Ok(lab.redirector("n1", &["status"])?.output()?.status.success()))
}

/// Waits until three requests to each VIP succeed in a row. Their ports select both members of an aggregation.
fn wait_until_served(lab: &Lab, config: &Config) -> Result<()> {
    let targets = config.targets(HTTP_PORT).repeat(3);
    wait_until("all VIPs serve", || {
        lab.client().run(|| targets.iter().all(|target| fetch(*target, "/", None, TRY).is_ok()))
    })
}
