//! Reports the host settings that drop clients' packets or the replies: `rp_filter`, IP forwarding, firewall rules and
//! missing routes. The agent never changes these.
//!
//! A strict setting alone is no problem, since most packets never reach the kernel. It counts once XDP passes packets
//! that the setting applies to.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::netlink::nftables;
use redirector_dataplane::host_addresses;
use redirector_dataplane::maps::{Maps, ReasonCounts};
use redirector_dataplane::network::unsent_replies::{Rejection, RejectionCause};
use redirector_dataplane::program::host_setup;
use redirector_ebpf::reason::Reason;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::address::ip;
use redirector_tables::desired::{CompileError, DesiredTables};
use redirector_types::time::Time;
use tokio::task::JoinSet;

use super::HostDiagnosis;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long a loss is reported. It must outlast a client's timeout, since an operator looks only after that.
const LIFETIME: Duration = Duration::from_secs(60);

/// The kernel counts the drops of `rp_filter` for the whole host. Fewer drops in a sample, or a smaller share of the
/// passed packets, may be stray packets of other hosts.
const DROPS_MIN: u64 = 3;
const DROPS_PERCENT_MIN: u64 = 5;

/// Up to this many packets for this host in a sample may be its peers' health checks, and do not count as traffic.
const CHECKS_MAX: u64 = 100;
/// `sysctl -w` lasts only until the next boot.
const PERSIST: &str = "Also put the fix into /etc/sysctl.d";

/// The counters at one time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Time,
    /// Translated replies that the kernel must forward.
    forwarded: u64,
    /// All packets that XDP has passed to the kernel: `forwarded`, and those for applications on this host.
    passed: u64,
    /// Packets that XDP has sent to backends.
    served: u64,
    reverse_path_drops: u64,
}

/// A chain of the firewall that drops the forwarded packets of a VIP.
#[derive(Debug)]
struct DroppingChain {
    name: String,
    vip: IpAddr,
}

/// What has happened to the packets that XDP has passed to the kernel.
#[derive(Debug, Default)]
pub(super) struct PolicyWatch {
    last: Option<Sample>,
    reverse_path_dropped_at: Option<Time>,
    forwarded_at: Option<Time>,
    pub(super) has_traffic: bool,
    /// Another thread reads the firewall, which may have many rules.
    reading: JoinSet<Option<DroppingChain>>,
    chain: Option<DroppingChain>,
}

impl PolicyWatch {
    /// Takes a sample if one is due.
    pub(super) fn update(&mut self, desired: &DesiredTables, maps: &Maps) {
        if let Some(Ok(chain)) = self.reading.try_join_next() {
            self.chain = chain;
        }
        if self.last.is_some_and(|last| last.at.elapsed() < INTERVAL) {
            return;
        }
        let sample = Sample::take(maps);
        let Some(last) = self.last.replace(sample) else { return };

        let passed = sample.passed.saturating_sub(last.passed);
        self.has_traffic = sample.served > last.served || passed > CHECKS_MAX;
        let drops = sample.reverse_path_drops.saturating_sub(last.reverse_path_drops);
        if host_setup::repaired_at() > last.at {
            // While the host's setup was damaged, as by a reload of its firewall, the kernel dropped health checks.
            self.reverse_path_dropped_at = None;
        } else if drops.min(passed) >= DROPS_MIN && drops * 100 >= passed * DROPS_PERCENT_MIN {
            self.reverse_path_dropped_at = Some(sample.at);
        }
        if sample.forwarded > last.forwarded {
            self.forwarded_at = Some(sample.at);
        }
        if !self.forwarded_at.is_some_and(is_recent) {
            self.chain = None;
        } else if self.reading.is_empty() {
            let vips = desired.nat_sources.iter().map(|(key, source)| ip(&source.vip, key.v6 != 0)).collect();
            self.reading.spawn_blocking(move || dropping_chain(vips));
        }
    }
}

impl Sample {
    fn take(maps: &Maps) -> Self {
        let counts = ReasonCounts::read(maps);
        let forwarded = counts.sum([Reason::NatReplyViaKernel]);
        let passed = forwarded + counts.sum([Reason::Delivered, Reason::NoServicePass]);
        let served = counts.sum([Reason::Served]);
        Self { at: Time::now(), forwarded, passed, served, reverse_path_drops: reverse_path_drops().unwrap_or(0) }
    }
}

impl HostDiagnosis<'_> {
    pub(super) fn host_policy_problems(&self) -> Vec<ClusterProblem> {
        let problems = [
            self.forwarding_problem(),
            self.reverse_path_problem(),
            self.chain_problem(),
            self.reply_problem(),
            self.local_clients_problem(),
            self.missing_address_problem(),
        ];
        problems.into_iter().flatten().collect()
    }

    /// Forwarding was on when the configuration was accepted, but such a setting may not outlast a boot.
    fn forwarding_problem(&self) -> Option<ClusterProblem> {
        let Err(CompileError::NoForwarding { pool, setting }) = host_addresses::check_forwarding(self.config) else {
            return None;
        };
        let cause = format!("{setting} is 0, so it drops the replies of the pool {pool} in mode `nat`. {PERSIST}");
        Some(self.own_problem(ProblemKind::HostPolicy, cause, &format!("sysctl -w {setting}=1")))
    }

    fn local_clients_problem(&self) -> Option<ClusterProblem> {
        let failure = self.local_clients.failure.as_ref()?;
        let cause =
            format!("`local_clients` is not fully set up, so its own connections may not be balanced: {failure}");
        Some(self.own_problem(ProblemKind::HostPolicy, cause, "journalctl -u redirector"))
    }

    /// The responses to L4 checks and to local clients need an address of the VIP's IP version.
    fn missing_address_problem(&self) -> Option<ClusterProblem> {
        let (vip, interface, effect) = match self.desired.watched.values().find_map(|checks| checks.unchecked.as_ref())
        {
            Some((vip, interface)) => (*vip, interface.as_str(), "it cannot check whether the backends serve"),
            None => {
                let vip = self.desired.local_clients.as_ref()?.unreachable_vip?;
                (vip, self.config.first_interface(), "`local_clients` does not work for")
            }
        };
        let version = if vip.is_ipv6() { "global IPv6" } else { "IPv4" };
        let cause = format!("{interface} has no {version} address, so {effect} {vip}: add one");
        Some(self.own_problem(ProblemKind::HostPolicy, cause, &format!("ip address show dev {interface}")))
    }

    fn reverse_path_problem(&self) -> Option<ClusterProblem> {
        self.watch.policy.reverse_path_dropped_at.filter(|at| is_recent(*at))?;
        let interfaces = self.config.interfaces.iter().map(|interface| &interface.name);
        let strict = interfaces.filter(|name| rp_filter(name).max(rp_filter("all")) == Some(1));
        let settings: String =
            strict.map(|name| format!(" net.ipv4.conf.{}.rp_filter=2", name.replace('.', "/"))).collect();
        if settings.is_empty() {
            return None;
        }
        let cause =
            format!("rp_filter is 1, and drops packets whose source has its route over another interface. {PERSIST}");
        Some(self.own_problem(ProblemKind::HostPolicy, cause, &format!("sysctl -w{settings}")))
    }

    fn chain_problem(&self) -> Option<ClusterProblem> {
        let DroppingChain { name, vip } = self.watch.policy.chain.as_ref()?;
        let cause = format!(
            "its kernel must forward translated replies, but the firewall's chain `{name}` has the policy drop, and no rule \
             for {vip}"
        );
        let family = if vip.is_ipv4() { "ip" } else { "ip6" };
        let fix = format!("nft insert rule {name} {family} saddr {vip} accept");
        Some(self.own_problem(ProblemKind::HostPolicy, cause, &fix))
    }

    fn reply_problem(&self) -> Option<ClusterProblem> {
        let Rejection { vip, client, cause, .. } = self.reply_sender.rejection().filter(|last| is_recent(last.at))?;
        let (cause, command) = match cause {
            RejectionCause::Firewall => (
                format!("its firewall drops replies to clients: accept the source {vip} in the output chain"),
                "nft list ruleset".to_owned(),
            ),
            RejectionCause::NoRoute => (
                format!("it has no route for replies from {vip} to the client {client}: add a default route"),
                format!("ip route get {client}"),
            ),
        };
        Some(self.own_problem(ProblemKind::HostPolicy, cause, &command))
    }
}

fn is_recent(at: Time) -> bool {
    at.elapsed() < LIFETIME
}

fn dropping_chain(vips: BTreeSet<IpAddr>) -> Option<DroppingChain> {
    // A kernel without nftables has no such chain.
    vips.into_iter().find_map(|vip| Some(DroppingChain { name: nftables::dropping_forward_chain(vip).ok()??, vip }))
}

fn rp_filter(interface: &str) -> Option<u8> {
    fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter")).ok()?.trim().parse().ok()
}

fn reverse_path_drops() -> Option<u64> {
    let text = fs::read_to_string("/proc/thread-self/net/netstat").ok()?;
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:"));
    let column = lines.next()?.split(' ').position(|name| name == "IPReversePathFilter")?;
    lines.next()?.split(' ').nth(column)?.parse().ok()
}
