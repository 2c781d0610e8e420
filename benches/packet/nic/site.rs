//! A lab with one of the measured systems. Its client and its backends only answer ARP.

use std::fs;
use std::net::SocketAddrV4;

use anyhow::Result;
use lab::testbed::{Config, Lab, Pool, Role, Service, Topology, Vip, vip4};
use xtask::step;

use super::contender::{Method, System};
use super::device::Nic;
use crate::flows::{CLIENTS, client};

pub(super) const BACKENDS: [Role; 4] = [Role::Backend(1), Role::Backend(2), Role::Backend(3), Role::Backend(4)];

/// The product's default of `flows4`.
const TABLE_SIZE: u32 = 1 << 20;

const FLOWTABLE: &str = "table ip offload_established {
    flowtable fast { hook ingress priority 0; devices = { eth0 }; }
    chain forward { type filter hook forward priority 0; ct state established flow add @fast; }
}";

/// The field order matters: programs close before the lab goes down.
pub(super) struct Site {
    pub(super) nic: Nic,
    pub(super) lab: Lab,
    clients: usize,
}

impl Site {
    /// Starts a system. Returns `None` if the kernel lacks it.
    pub(super) fn start(system: System) -> Result<Option<Self>> {
        let lab = Lab::up(&Topology {
            nodes: if system == System::Cluster { 3 } else { 1 },
            backends: BACKENDS.len() as u8,
            ..Topology::for_test(&format!("{system:?}").to_lowercase())
        })?;
        let mut site = Self { nic: Nic::new(&lab)?, lab, clients: 0 };
        site.add_routes()?;
        match system {
            System::Floor | System::Redirector | System::Cluster => site.nic.sink_frames(&site.lab)?,
            _ => site.nic.sink_skbs(&site.lab)?,
        }

        let node = site.lab.host("n1")?;
        match system {
            System::Floor => site.nic.attach_floor(&node)?,
            System::Routing => node.ip(&[format!("route add {} via {}", vip4(1), BACKENDS[0].v4())])?,
            System::Flowtable if site.run("nft", [FLOWTABLE]).is_err() => return Ok(None),
            System::Masquerading | System::Flowtable => site.start_masquerading()?,
            System::Ipvs if site.run("ipvsadm", ["--list", "--numeric"]).is_err() => return Ok(None),
            System::Ipvs => site.start_ipvs()?,
            System::Redirector | System::Cluster => site.start_redirector("native")?,
            System::GenericXdp => site.start_redirector("generic")?,
        }
        Ok(Some(site))
    }

    /// Returns a client that has not connected before.
    pub(super) fn new_client(&mut self) -> SocketAddrV4 {
        self.clients += 1;
        client(self.clients)
    }

    /// Runs a program on the first node.
    fn run<'a>(&self, program: &str, arguments: impl IntoIterator<Item = &'a str>) -> Result<()> {
        step::read(self.lab.host("n1")?.command(program).args(arguments)).map(drop)
    }

    fn add_routes(&self) -> Result<()> {
        // The lab's client is the router of the model's clients.
        let mut lines = vec![format!("route add {CLIENTS}/9 via {}", Role::Client.v4())];
        // Frames that wait for ARP would miss their poll.
        for host in BACKENDS.into_iter().chain([Role::Client]) {
            lines.push(format!("neighbour replace {} lladdr {} dev eth0", host.v4(), host.mac()));
        }
        for name in self.lab.nodes() {
            let node = self.lab.host(&name)?;
            node.ip(&lines)?;
            node.sysctl(&[("ipv4/conf/all/send_redirects", "0"), ("ipv4/conf/eth0/send_redirects", "0")])?;
        }
        self.lab.enable_forwarding()
    }

    fn start_masquerading(&self) -> Result<()> {
        let vip = vip4(1);
        let count = BACKENDS.len();
        let map: String = BACKENDS.iter().zip(0..).map(|(backend, at)| format!("{at} : {}, ", backend.v4())).collect();
        let rules = format!(
            "table ip balance {{
                chain prerouting {{
                    type nat hook prerouting priority dstnat
                    ip daddr {vip} dnat to jhash ip saddr . tcp sport mod {count} map {{ {map} }}
                }}
                chain postrouting {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
            }}"
        );
        self.run("nft", [rules.as_str()])?;
        // A NIC would have verified the checksums.
        self.lab.host("n1")?.sysctl(&[("netfilter/nf_conntrack_checksum", "0")])
    }

    fn start_ipvs(&self) -> Result<()> {
        self.lab.host("n1")?.ip(&[format!("address add {}/32 dev eth0", vip4(1))])?;
        for (method, option) in [(Method::Tracked, "--gatewaying"), (Method::Nat, "--masquerading")] {
            let service = format!("--tcp-service {}:{}", vip4(1), method as u16);
            self.run("ipvsadm", format!("-A {service} --scheduler rr").split(' '))?;
            for backend in BACKENDS {
                self.run("ipvsadm", format!("-a {service} --real-server {} {option}", backend.v4()).split(' '))?;
            }
        }
        Ok(())
    }

    /// Starts the agents in this XDP mode, with a service for each method.
    fn start_redirector(&mut self, xdp_mode: &str) -> Result<()> {
        let vip = vip4(1).into();
        let mut config = Config { vip: vec![Vip::new(vip)], flows4: Some(TABLE_SIZE), ..Config::default() };
        for (method, mode) in
            [(Method::Stateless, "ipip"), (Method::Tracked, "ipip"), (Method::Nat, "nat"), (Method::SourceNat, "snat")]
        {
            let name = format!("{method:?}").to_lowercase();
            let service = Service::new(&name, vip, "tcp", method as u16);
            config.service.push(Service { stateful: method != Method::Stateless, ..service });
            let mut pool = Pool::of_all(self.lab.topology(), &name, mode, false);
            pool.health.l4_check = Some("off".into());
            config.pool.push(pool);
        }
        self.lab.configure(&config.with_holders())?;

        let file = self.lab.config_file("n1");
        let text = fs::read_to_string(&file)?.replace("mode = \"native\"", &format!("mode = \"{xdp_mode}\""));
        fs::write(&file, &text)?;
        self.lab.start_agents()?;
        self.lab.wait_for_paths()?;
        Ok(())
    }
}
