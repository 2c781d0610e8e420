//! Checks a backend's settings for `redirector doctor --decap`.

use std::net::IpAddr;

use redirector_base::netlink;
use redirector_base::netlink::Routes;
use redirector_config::{DecapConfig, Prefix};
use redirector_types::net::interface::AttachedMode;
use serde::Serialize;

use super::rules::{self, INNER_MTU, TUNNEL_BYTES, sysctl_name};
use super::{Error, Finding, Interface, Level, TestMode, interface};

/// The name of the decap program, truncated to 15 characters by the kernel.
const DECAP_PROGRAM: &str = "redirector_deca";

/// Facts about a backend, not yet evaluated.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Facts {
    pub name: String,
    /// The interface that receives tunnel packets, or why it cannot be checked.
    pub interface: Result<Interface, String>,
    /// Its addresses and their prefix lengths.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Local and default routes.
    pub routes: Routes,
    /// The greater of `net.ipv4.conf.all.arp_ignore` and the interface's.
    pub arp_ignore: Option<i64>,
    /// The greater of `net.ipv4.conf.all.arp_announce` and the interface's.
    pub arp_announce: Option<i64>,
}

/// Gathers the facts about an interface, in the calling thread's network namespace.
pub fn gather(name: &str) -> Result<Facts, Error> {
    let (interface, addresses, routes) = super::block_on(async || {
        let mut addresses = Vec::new();
        let interface = match netlink::interface(name).await {
            Ok(found) => {
                addresses.clone_from(&found.addresses);
                let all = netlink::interfaces().await?;
                Ok(interface::gather(found, &all, TestMode::Look).await?)
            }
            Err(error @ netlink::Error::NoInterface { .. }) => Err(error.to_string()),
            Err(error) => return Err(error),
        };
        Ok((interface, addresses, netlink::routes().await?))
    })?;
    let arp_ignore = interface::effective(name, "arp_ignore");
    let arp_announce = interface::effective(name, "arp_announce");
    Ok(Facts { name: name.to_owned(), interface, addresses, routes, arp_ignore, arp_announce })
}

/// Evaluates the facts against the decap configuration.
pub fn evaluate(decap: &DecapConfig, facts: &Facts) -> Vec<Finding> {
    let mut findings = sources(decap);
    findings.extend(decap.vips.iter().map(|prefix| vip(prefix, &facts.routes)));
    match &facts.interface {
        Ok(interface) => {
            findings.extend(rules::link(interface));
            findings.push(program(interface));
            findings.extend(rules::foreign_programs(interface));
            findings.extend(tunnel_mtu(decap, interface, &facts.routes));
            findings.extend(rp_filter(interface));
        }
        Err(message) => findings.push(Finding::error(&facts.name, message).fix("correct `interface` under [decap]")),
    }
    findings.extend(arp(decap, facts));
    findings
}

fn sources(decap: &DecapConfig) -> Vec<Finding> {
    let fix = "list the nodes' tunnel sources under [decap], as addresses or prefixes";
    if decap.sources.is_empty() {
        return vec![Finding::error("sources", "none is configured: every tunnel packet is dropped").fix(fix)];
    }
    let all = decap.sources.iter().filter(|source| source.length() == 0);
    let findings: Vec<_> = all
        .map(|source| {
            Finding::warning("sources", format!("{source}: any host can send packets into this host through a tunnel"))
                .fix(fix)
        })
        .collect();
    if findings.is_empty() {
        return vec![Finding::ok("sources", format!("{} configured", decap.sources.len()))];
    }
    findings
}

fn vip(vip: &Prefix, routes: &Routes) -> Finding {
    let is_covered = routes
        .local
        .iter()
        .any(|(address, length)| *length <= vip.length() && Prefix::around(*address, *length).contains(vip.address()));
    if is_covered {
        return Finding::ok(vip.to_string(), "is a local address");
    }
    let is_partly_local = routes.local.iter().any(|(address, _)| vip.contains(*address));
    let which = if is_partly_local { "some of its addresses are not" } else { "is not" };
    let message = format!("{which} local on this host: after decapsulation, the kernel drops or forwards its packets");
    Finding::error(vip.to_string(), message).fix(format!("redirector prepare-backend {vip}"))
}

fn program(interface: &Interface) -> Finding {
    let decap = interface.programs.iter().find(|program| program.name.as_deref() == Some(DECAP_PROGRAM));
    let name = &interface.name;
    match decap {
        None => Finding::warning(name, "the decap program is not attached: tunnel packets are not decapsulated")
            .fix("systemctl enable --now redirector-decap"),
        Some(program) if program.mode == AttachedMode::Generic => {
            Finding::warning(name, format!("the decap program {program} runs in generic mode, several times slower"))
                .fix("use an interface whose driver has native XDP")
        }
        Some(program) => Finding::ok(name, format!("the decap program {program} is attached")),
    }
}

/// Checks whether clients' packets fit into a tunnel.
fn tunnel_mtu(decap: &DecapConfig, interface: &Interface, routes: &Routes) -> Vec<Finding> {
    let Interface { name, mtu, .. } = interface;
    let needed = INNER_MTU + TUNNEL_BYTES;
    if *mtu >= needed {
        return vec![Finding::ok(name, format!("MTU {mtu}: packets of {INNER_MTU} bytes fit into a tunnel"))];
    }
    let mut findings = Vec::new();
    for v6 in [false, true] {
        let headers = if v6 { 60 } else { 40 };
        let max_mss = mtu.saturating_sub(TUNNEL_BYTES + headers);
        let mut default_routes = routes.default.iter().filter(|route| route.v6 == v6).peekable();
        let clamped = default_routes.peek().is_some()
            && default_routes.all(|route| route.advmss.is_some_and(|mss| mss <= max_mss));
        if clamped || !decap.vips.iter().any(|vip| vip.address().is_ipv6() == v6) {
            continue;
        }
        let family = if v6 { "IPv6" } else { "IPv4" };
        let message = format!("MTU {mtu}: {family} packets of {INNER_MTU} bytes do not fit into a tunnel");
        let why = "clients whose network drops ICMP never learn to send smaller ones";
        let tcp =
            format!("{} change default via GATEWAY advmss {max_mss}", if v6 { "ip -6 route" } else { "ip route" });
        findings.push(
            Finding::warning(name, format!("{message}, and {why}"))
                .fix(format!("ip link set dev {name} mtu {needed}, on switches and nodes too; for TCP only: {tcp}")),
        );
    }
    if findings.is_empty() {
        findings.push(Finding::ok(name, format!("MTU {mtu}: the announced TCP segment size fits into a tunnel")));
    }
    findings
}

fn rp_filter(interface: &Interface) -> Option<Finding> {
    let name = &interface.name;
    (interface.rp_filter == Some(1)).then(|| {
        let message =
            "rp_filter is strict: decapsulated packets are dropped if replies leave through another interface";
        Finding::warning(name, message)
            .fix(format!("sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.{}.rp_filter=2", sysctl_name(name)))
    })
}

/// Checks whether this host answers or sends ARP for VIPs, which must lead to the redirectors.
fn arp(decap: &DecapConfig, facts: &Facts) -> Vec<Finding> {
    let name = &facts.name;
    let vips: Vec<&Prefix> = decap.vips.iter().filter(|vip| vip.address().is_ipv4()).collect();
    if vips.is_empty() {
        return Vec::new();
    }
    // In other subnets this rarely matters: only hosts with a route without gateway send ARP for the VIP.
    let on_link = vips
        .iter()
        .any(|vip| facts.addresses.iter().any(|(own, length)| Prefix::around(*own, *length).contains(vip.address())));
    let level = if on_link { Level::Warning } else { Level::Note };
    let list: String = vips.iter().map(|vip| format!(" {vip}")).collect();
    let fix = format!("redirector prepare-backend{list}");
    let mut findings = Vec::new();
    if facts.arp_ignore.is_some_and(|value| value < 1) {
        let message = "answers ARP for VIPs on `lo`: clients then send packets here and bypass the redirectors";
        findings.push(Finding::new(level, name, message).fix(&fix));
    }
    if facts.arp_announce.is_some_and(|value| value < 2) {
        let message = "sends ARP requests with a VIP as source: neighbours then send the VIP's packets here";
        findings.push(Finding::new(level, name, message).fix(&fix));
    }
    findings
}
