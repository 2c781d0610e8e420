//! The balancers and their configurations. Each has its own host and VIP. None writes a log of requests.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use anyhow::Result;

use super::servers::{IPERF_PORT, PORTS};
use crate::testbed::{Config, Lab, Pool, Role, Service, Vip, source_addresses, vip4};
use crate::traffic::HTTP_PORT;

const BACKEND: Role = Role::Backend(1);

/// The product's default of `flows4`.
const DEFAULT_FLOWS: u32 = 1 << 20;

/// A way to the backend. Its number is that of its host and its VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Balancer {
    Direct,
    Redirector,
    Haproxy,
    Nftables,
    Ipvs,
    /// Redirector in mode `snat`.
    Snat,
    /// The same with three nodes.
    SnatCluster,
}

impl Balancer {
    /// In the order of the results.
    pub(super) const ALL: [Self; 7] =
        [Self::Direct, Self::Redirector, Self::Snat, Self::SnatCluster, Self::Nftables, Self::Haproxy, Self::Ipvs];

    /// Returns its name, with the method: only with DSR do the replies bypass the balancer.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Redirector => "Redirector, DSR",
            Self::Haproxy => "HAProxy, TCP proxy",
            Self::Nftables => "nftables, source NAT",
            Self::Ipvs => "IPVS, DSR",
            Self::Snat => "Redirector, source NAT",
            Self::SnatCluster => "Redirector, source NAT, 3 nodes",
        }
    }

    /// Returns the address that clients use.
    pub(super) fn address(self) -> Ipv4Addr {
        if self == Self::Direct { BACKEND.v4() } else { vip4(self as u8) }
    }

    /// Returns the numbers of its hosts.
    pub(super) fn nodes(self) -> RangeInclusive<u8> {
        self as u8..=self as u8 + if self == Self::SnatCluster { 2 } else { 0 }
    }

    fn host(self) -> String {
        format!("n{}", self as u8)
    }

    /// Returns why it cannot run on this kernel, if so.
    pub(super) fn missing_in_kernel(self, lab: &Lab) -> Result<Option<&'static str>> {
        let masquerade = "table ip test { chain out { type nat hook postrouting priority srcnat; masquerade; }; }";
        let (program, args, reason) = match self {
            Self::Nftables => ("nft", ["--check", masquerade], "this kernel has no NAT in nftables"),
            Self::Ipvs => ("ipvsadm", ["--list", "--numeric"], "this kernel has no IPVS"),
            _ => return Ok(None),
        };
        let output = lab.host(&self.host())?.command(program).args(args).output()?;
        Ok((!output.status.success()).then_some(reason))
    }

    /// Starts it, and returns when it serves.
    pub(super) fn start(self, lab: &Lab) -> Result<()> {
        let name = self.host();
        let vip = self.address();
        if matches!(self, Self::Haproxy | Self::Nftables | Self::Ipvs) {
            lab.enable_offloads(&name)?;
            let host = lab.host(&name)?;
            host.ip(&[format!("address add {vip}/32 dev eth0")])?;
            // A proxy would run out of source ports within seconds. The backend ignores ARP requests from a VIP.
            host.sysctl(&[
                ("ipv4/tcp_tw_reuse", "1"),
                ("ipv4/ip_local_port_range", "10000 65000"),
                ("ipv4/conf/all/arp_announce", "2"),
            ])?;
        }
        if matches!(self, Self::Nftables | Self::Ipvs) {
            lab.host(&name)?.sysctl(&[
                ("ipv4/ip_forward", "1"),
                ("ipv4/conf/all/send_redirects", "0"),
                ("ipv4/conf/eth0/send_redirects", "0"),
            ])?;
        }
        match self {
            Self::Direct => Ok(()),
            Self::Redirector => self.start_redirector(lab, "l2"),
            Self::Snat | Self::SnatCluster => self.start_redirector(lab, "snat"),
            Self::Haproxy => start_haproxy(lab, &name),
            Self::Nftables => lab.host(&name)?.nft(&dnat(vip)),
            Self::Ipvs => lab.host(&name)?.feed("ipvsadm", "ipvsadm", &["--restore"], &direct_routing(vip)),
        }
    }

    /// Starts its nodes with the default kind of service for the mode, and L4 checks.
    fn start_redirector(self, lab: &Lab, mode: &str) -> Result<()> {
        let vip = self.address();
        let service = Vec::from(PORTS.map(|port| Service::new(&format!("tcp{port}"), vip.into(), "tcp", port)));
        let mut pool: Vec<Pool> =
            service.iter().map(|one| Pool::of_all(lab.topology(), &one.pool, mode, false)).collect();
        for one in pool.iter_mut().flat_map(|pool| &mut pool.backend) {
            one.address = BACKEND.v4().into();
            one.path = Vec::new();
        }
        // iperf3 closes its port between two runs.
        for pool in pool.iter_mut().filter(|pool| pool.name == format!("tcp{IPERF_PORT}")) {
            pool.health.l4_check = Some("off".into());
        }
        let members = self.nodes().map(|node| (node, 1)).collect();
        let flows4 = Some(DEFAULT_FLOWS);
        let config = Config { vip: vec![Vip::new(vip.into())], service, pool, members, flows4, ..Config::default() };
        lab.configure(&config.with_holders())?;

        let mut addresses = vec![vip.into()];
        addresses.extend(self.nodes().filter(|_| mode == "snat").map(|node| source_addresses(node)[0]));
        let hosts: Vec<String> = self.nodes().map(|node| format!("n{node}")).collect();
        let agents = hosts.iter().map(|host| lab.start_agent(host)).collect::<Result<Vec<_>>>()?;
        agents[0].wait_until("the nodes hold their addresses", || {
            let held = hosts.iter().map(|host| lab.held_vips(host)).collect::<Result<Vec<_>>>()?;
            let are_all_held = addresses.iter().all(|address| held.iter().any(|held| held.contains(address)));
            Ok(are_all_held && held.iter().all(|held| !held.is_empty()))
        })
    }
}

/// Starts HAProxy in TCP mode before all backends of the lab. It has a thread for each CPU.
///
/// The options are those that its configuration manual names to save packets and copies.
pub(in crate::bench) fn start_haproxy(lab: &Lab, host: &str) -> Result<()> {
    let servers = |options: &str| -> String {
        let server = |number| format!("server b{number} {}{options}\n", Role::Backend(number).v4());
        (1..=lab.topology().backends).map(server).collect()
    };
    // A check would occupy iperf3, which serves one client at a time.
    let web = servers(&format!(":{HTTP_PORT} check"));
    let iperf = servers(&format!(":{IPERF_PORT}"));
    let config = format!(
        "global
            maxconn 1500
        defaults
            mode tcp
            balance roundrobin
            option tcp-smart-accept
            option tcp-smart-connect
            option splice-auto
            timeout connect 5s
            timeout client 1m
            timeout server 1m
        listen web
            bind :{HTTP_PORT}
            {web}
        listen iperf
            bind :{IPERF_PORT}
            {iperf}"
    );
    let mut haproxy = lab.host(host)?.command("haproxy");
    haproxy.args(["-db", "-f"]).arg(lab.write_file(&format!("{host}-haproxy.cfg"), &config)?);
    lab.start_server(host, "haproxy", haproxy, HTTP_PORT)
}

/// Returns the rules of nftables. Client and backend share a segment, so only source NAT brings the replies back.
fn dnat(vip: Ipv4Addr) -> String {
    let backend = BACKEND.v4();
    format!(
        "table ip balance {{
            chain prerouting {{
                type nat hook prerouting priority dstnat
                ip daddr {vip} dnat to numgen inc mod 1 map {{ 0 : {backend} }}
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                ct status dnat masquerade
            }}
        }}"
    )
}

/// Returns the rules of IPVS for direct routing, its default and fastest method.
fn direct_routing(vip: Ipv4Addr) -> String {
    let rules = |port| {
        let service = format!("--tcp-service {vip}:{port}");
        let backend = BACKEND.v4();
        format!("-A {service} --scheduler rr\n-a {service} --real-server {backend}:{port} --gatewaying\n")
    };
    PORTS.map(rules).concat()
}
