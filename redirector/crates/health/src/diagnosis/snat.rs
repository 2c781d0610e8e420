//! Explains why source NAT rejects new flows, and says what to change.

use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_config::{Config, Protocol};
use redirector_ebpf::tables::LocalStatus;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::snat::{PortRange, address_index};
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;

use super::HostDiagnosis;
use super::rejections::Rejections;

const MAIN_PORTS: u32 = PortRange::MAIN.size();
const BOOT_PORTS: u32 = PortRange::boot(0).size();

impl Rejections {
    /// Returns the problem of the node with this name, if it has rejected flows lately.
    fn problem(&self, node: &str, advice: impl FnOnce() -> Advice) -> Option<ClusterProblem> {
        let Advice { text, command } = (self.recent > 0).then(advice)?;
        let cause = format!("it has rejected {} new flows in mode `snat`, because {text}", self.recent);
        Some(ClusterProblem::on_node(ProblemKind::SnatExhausted, node, cause, command))
    }
}

/// Why flows are rejected, and what to do.
struct Advice {
    text: String,
    command: &'static str,
}

impl HostDiagnosis<'_> {
    pub(super) fn snat_problems(&self) -> Vec<ClusterProblem> {
        let status = self.maps.liveness.local_status();
        let config = self.config;
        let now = Time::now();
        let ports = self.watch.drops.without_port.problem(&config.node.name, || {
            let mut advice = port_advice(config, status.synced_at.load(), now);
            advice.text.extend(self.describe_fullest_ports());
            advice
        });
        let flow_entries = self.watch.drops.without_flow_entry.problem(&config.node.name, flow_entry_advice);
        [ports, flow_entries, quarantine_problem(config, status, now)].into_iter().flatten().collect()
    }

    /// Returns a further sentence that names the services of the backend with the fewest free ports.
    fn describe_fullest_ports(&self) -> Option<String> {
        let desired = self.desired;
        let (backend, protocol) = self.port_usage.fullest()?;
        let pool = desired.registry.name(kind::POOL, desired.backends.get(&backend)?.pool.into())?;
        let services = self.config.snat_services().filter(|one| one.pool == pool && one.protocol == protocol);
        let names: Vec<&str> = services.map(|service| service.name.as_str()).collect();
        (!names.is_empty()).then(|| format!(". Service {} uses the most ports", names.join(" or ")))
    }
}

/// Returns a problem while the UDP ports of this node's first source address of a family are in quarantine. Only the
/// first address matters, because the others fall back to it.
fn quarantine_problem(config: &Config, status: &LocalStatus, now: Time) -> Option<ClusterProblem> {
    let until_s = [false, true].map(|v6| status.udp_quarantine_until_s[address_index(0, v6)].load());
    let remaining = Time::from_secs(until_s[0].max(until_s[1])) - now;
    if remaining.is_zero() || !config.snat_services().any(|service| service.protocol == Protocol::Udp) {
        return None;
    }
    let cause = format!(
        "it gives no source ports to new UDP flows for another {} s, because backends may still reply to earlier flows: \
         it has restarted too often, cannot write to its disk, or has another member's address. \
         Only its peers can serve them",
        remaining.as_millis().div_ceil(1000)
    );
    Some(ClusterProblem::on_node(ProblemKind::SnatExhausted, &config.node.name, cause, "redirector get nodes"))
}

fn flow_entry_advice() -> Advice {
    let fix = "raise `flows4` or `flows6` in [map_sizes], or `flow_inserts_per_second` if that is set";
    Advice { text: format!("it cannot track them: {fix}"), command: "redirector get stats" }
}

/// Explains a lack of ports. The counter does not say of which protocol, so the advice follows the services.
fn port_advice(config: &Config, synced_at: u64, now: Time) -> Advice {
    if synced_at == 0 {
        let text = format!(
            "after its start it has only {BOOT_PORTS} ports for each backend and source address, until all members \
             have sent it their flows: bring the missing member back, or remove it"
        );
        return Advice { text, command: "redirector get nodes" };
    }

    let udp_services = || config.snat_services().filter(|service| service.protocol == Protocol::Udp);
    let timeouts = &config.flow_timeouts;
    let boot_time_left = match synced_at {
        LocalStatus::SYNCED_LONG_AGO => Duration::ZERO,
        _ => Time::from_nanos(synced_at) + timeouts.udp_stream.max(timeouts.udp) - now,
    };
    let text = if udp_services().next().is_some() && !boot_time_left.is_zero() {
        format!(
            "after its start it has only {BOOT_PORTS} UDP ports for each backend and source address: it gets all \
             {MAIN_PORTS} in {} s",
            boot_time_left.as_millis().div_ceil(1000)
        )
    } else if udp_services().any(|service| !service.one_reply) {
        let udp_s = timeouts.udp.as_secs().max(1);
        format!(
            "a source address has only {MAIN_PORTS} ports for each backend, which with the `udp` timeout of {udp_s} s \
             is about {} new UDP flows a second: set `one_reply` if each request gets one reply, shorten that \
             timeout, or add addresses to `source`, or backends",
            round_down(u64::from(MAIN_PORTS) / udp_s)
        )
    } else {
        format!("a source address has only {MAIN_PORTS} ports for each backend: add addresses to `source`, or backends")
    };
    Advice { text, command: "redirector get backends -o wide" }
}

/// Rounds down to two significant digits.
fn round_down(number: u64) -> u64 {
    let unit = 10u64.pow(number.checked_ilog10().unwrap_or(0).saturating_sub(1));
    number / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(protocol: &str, timeouts: &str) -> Config {
        let text = format!(
            "node = {{ name = 'n1' }}
             interface = [{{ name = 'eth0' }}]
             flow_timeouts = {{ {timeouts} }}
             member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = '192.0.2.101' }}]
             vip = [{{ address = '192.0.2.10' }}]
             service = [{{ name = 'one', vip = '192.0.2.10', protocol = '{protocol}', ports = 1812, pool = 'one' }}]
             pool = [{{ name = 'one', mode = 'snat' }}]"
        );
        redirector_config::parse("test", &text).unwrap()
    }

    #[test]
    fn recent_rejections_say_what_to_add() {
        let mut rejections: Rejections = Rejections::default();
        for (seconds, total, rejected) in [(100, 7, 0), (102, 10, 3), (104, 12, 5), (160, 12, 5), (164, 12, 0)] {
            rejections.update(total, Time::from_secs(seconds));
            let problem = rejections.problem("n1", flow_entry_advice);
            assert_eq!(problem.is_some(), rejected > 0, "at {seconds} s");
            if let Some(ClusterProblem { cause, .. }) = problem {
                assert!(cause.contains(&format!(" {rejected} new")) && cause.contains("raise `flows4`"), "{cause}");
            }
        }
    }

    #[test]
    fn quarantine_is_a_problem_while_it_lasts_and_only_for_udp() {
        let status = LocalStatus::default();
        status.udp_quarantine_until_s[address_index(0, false)].store(180);
        let cause = |protocol, seconds| {
            quarantine_problem(&site(protocol, ""), &status, Time::from_secs(seconds)).map(|problem| problem.cause)
        };
        assert!(cause("udp", 100).unwrap().contains("for another 80 s"));
        assert_eq!([cause("udp", 180), cause("tcp", 100)], [None, None]);
    }

    #[test]
    fn advice_on_ports_follows_the_range_in_use_and_the_timeouts() {
        let at = |seconds| Time::from_secs(seconds).as_nanos();
        let long_ago = LocalStatus::SYNCED_LONG_AGO;
        for (protocol, timeouts, synced_at, words) in [
            ("tcp", "", 0, "only 4096 ports for each backend and source address, until all members"),
            ("udp", "", 0, "bring the missing member back"),
            ("tcp", "", at(90), "only 47104 ports for each backend: add addresses"),
            ("udp", "", at(90), "only 4096 UDP ports for each backend and source address: it gets all 47104 in 170 s"),
            ("udp", "udp_stream = '60s'", at(90), "in 50 s"),
            ("udp", "udp_stream = '60s'", at(40), "30 s is about 1500 new UDP flows a second: set `one_reply`"),
            ("udp", "udp = '2s'", long_ago, "timeout of 2 s is about 23000 new"),
            ("udp", "udp = '2m'", long_ago, "timeout of 120 s is about 390 new"),
        ] {
            let advice = port_advice(&site(protocol, timeouts), synced_at, Time::from_secs(100));
            assert!(advice.text.contains(words), "{}", advice.text);
        }
    }
}
