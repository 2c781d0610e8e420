//! The packages on clean roots, under a real systemd.

mod ansible;
mod long;
mod units;

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::testbed::{Container, Lab, Role, Topology, VIPS4, binary, vip4, vip6};
use lab::traffic::{HTTP_PORT, Load, LongConnections, fetch};
use tempfile::TempDir;
use xtask::package;

use crate::harness::clients::Requests;
use crate::harness::traffic::ensure_unbroken;
use crate::harness::{WAIT_TIMEOUT, dual_stack, ensure_all_ok, output_text, wait_until};

const INSTALL: &str = "apt-get install -y /mnt/redirector.deb";

/// A file with only a VIP, a service and a pool.
const SERVICES: &str = include_str!("../../../../redirector/packaging/ansible/services.toml");

/// A lab whose nodes and backends have no Redirector yet.
struct Site {
    lab: Lab,
    /// All containers see it as `/mnt`.
    shared: TempDir,
}

impl Site {
    fn up(topology: &Topology) -> Result<Self> {
        let shared = tempfile::tempdir()?;
        fs::rename(package::deb(&binary()?, shared.path())?, shared.path().join("redirector.deb"))?;
        let mut lab = Lab::up(topology)?;
        lab.serve()?;
        // The client asks for the IPv4 VIP by ARP. Its routes spread the IPv6 VIP over all nodes.
        lab.client().ip(&[format!("route replace {VIPS4} dev eth0")])?;
        let site = Self { lab, shared };
        site.lab.backends().iter().try_for_each(|backend| site.reset_network(backend))?;
        Ok(site)
    }

    /// Gives a host the `lo` and the ARP settings that it has after a boot.
    fn reset_network(&self, host: &str) -> Result<()> {
        let host = self.lab.host(host)?;
        host.ip(&["address flush dev lo scope global", "address flush dev lo to 10.0.0.0/8"])?;
        let reset = |name: &str| fs::write(format!("/proc/sys/net/ipv4/conf/all/{name}"), "0");
        Ok(host.run(|| reset("arp_ignore").and(reset("arp_announce")))??)
    }

    fn boot(&self, host: &str) -> Result<Container> {
        Container::boot(&self.lab, host, self.shared.path())
    }

    /// Replaces a container by a clean one on the same host.
    fn reinstall(&self, host: &mut Container) -> Result<()> {
        host.power_off()?;
        self.reset_network(host.name())?;
        *host = self.boot(host.name())?;
        Ok(())
    }

    fn share(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.shared.path().join(name), text)?)
    }

    fn wait_until_it_serves(&self) -> Result<()> {
        let responds = |vip: &SocketAddr| fetch(*vip, "/", None, Duration::from_secs(1)).is_ok();
        wait_until("both VIPs answer", || self.lab.client().run(|| dual_stack(1, HTTP_PORT).iter().all(responds)))
    }

    /// Waits until the VIP of the guides responds.
    fn wait_for_web_service(&self) -> Result<()> {
        let responds = || fetch(dual_stack(1, HTTP_PORT)[0], "/", None, Duration::from_secs(1)).is_ok();
        wait_until("the VIP responds", || self.lab.client().run(responds))
    }

    /// Runs `work` under requests and open connections. None of them may fail.
    fn without_loss(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let client = self.lab.client();
        let long = client
            .run(|| LongConnections::open(&dual_stack(1, HTTP_PORT), 32, Duration::from_millis(150), WAIT_TIMEOUT))??;
        let load = Load::new(dual_stack(1, HTTP_PORT).into(), 50, 20 * WAIT_TIMEOUT);
        let requests = Requests::of(&self.lab, load)?;
        work()?;
        let requests = requests.finish()?;
        let long = long.finish();
        println!("{} of {} requests failed", requests.failed, requests.sent);
        println!("{} of {} connections broke", long.broken, long.opened);
        ensure_all_ok(&requests)?;
        ensure_unbroken(&long)
    }
}

/// Replaces the names and addresses of the guides by those of the lab.
fn in_lab(text: &str) -> String {
    let mut text = text.replace("192.0.2.10", &vip4(1).to_string());
    for number in 1..=2 {
        text = text.replace(&format!("192.0.2.2{number}"), &Role::Backend(number).v4().to_string());
    }
    for number in 1..=3 {
        text = text.replace(&format!("192.0.2.{number}"), &Role::Node(number).v4().to_string());
        text = text.replace(&format!("lb{number}"), &format!("n{number}"));
    }
    text
}

/// Waits until `status` finds no problem, and counts so many nodes.
fn wait_until_well(node: &Container, nodes: usize) -> Result<()> {
    wait_for_success(node, &format!("redirector status > /tmp/status; grep '^nodes  *{nodes} alive' /tmp/status"))
}

fn prepare_backend() -> String {
    format!("redirector prepare-backend {} {}", vip4(1), vip6(1))
}

/// Returns a property of a unit, such as `MainPID`.
fn property(host: &Container, unit: &str, name: &str) -> Result<String> {
    host.run(&format!("systemctl show --value --property={name} {unit}"))
}

fn wait_for_success(host: &Container, line: &str) -> Result<()> {
    wait_until(&format!("`{line}` succeeds on {}", host.name()), || Ok(host.try_run(line)?.status.success()))
}

/// Adds the status and the end of the journal of each host to an error.
fn with_journals(result: Result<()>, hosts: &[&Container]) -> Result<()> {
    let journal = |host: &&Container| {
        let line = "redirector status || true; journalctl --no-pager --lines=40 --unit='redirector*'";
        format!("--- {}\n{}\n", host.name(), host.try_run(line).map(|output| output_text(&output)).unwrap_or_default())
    };
    result.with_context(|| hosts.iter().map(journal).collect::<String>())
}
