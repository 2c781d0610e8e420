//! Detects frames that a driver drops because XDP has redirected them on a CPU without a queue. No counter of the driver
//! shows them, but XDP counts on each CPU what it sends.
//!
//! `auto` avoids such a setup. So this finds it only if native XDP is required, or the queues were removed later.

use std::time::Duration;

use redirector_base::bpf::link::Mode;
use redirector_base::clock::TimeExt as _;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::drivers::{Hardware, Hazard};
use redirector_ebpf::reason::Reason;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use super::own_drops::{Drops, LASTING_TIME};

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(2);

/// The reasons of the packets that may leave by another NIC.
const SENT_ON: [Reason; 4] = [Reason::Served, Reason::NatReply, Reason::Forwarded, Reason::ForwardedFinal];

#[derive(Debug, Default)]
pub(super) struct RedirectWatch {
    /// Another thread asks the drivers, which may block.
    reading: JoinSet<Hardware>,
    started_at: Time,
    /// The hazard of the NIC with the fewest queues.
    hazard: Option<Hazard>,
    /// The packets that were sent on the CPUs for which it has none.
    at_risk: Drops,
}

impl RedirectWatch {
    /// Starts a sample if one is due, or completes it.
    pub(super) fn update(&mut self, desired: &DesiredTables, maps: &Maps, mode: Mode) {
        if let Some(Ok(mut hardware)) = self.reading.try_join_next() {
            hardware.has_redirects |= desired.local_clients.is_some();
            self.observe(&hardware, &sent_by_cpu(maps), Time::now());
        }
        if mode == Mode::Native && self.reading.is_empty() && self.started_at.elapsed() >= INTERVAL {
            let nics = desired.host_interfaces.iter().filter(|(_, link)| link.vlan.is_none());
            let nics: Vec<(String, u32)> = nics.map(|(name, link)| (name.clone(), link.mtu)).collect();
            self.reading.spawn_blocking(move || Hardware::read(nics.iter().map(|(name, mtu)| (name.as_str(), *mtu))));
            self.started_at = Time::now();
        }
    }

    fn observe(&mut self, hardware: &Hardware, sent_by_cpu: &[u64], now: Time) {
        let hazard = hardware.hazards().filter(|hazard| queues(hazard).is_some()).min_by_key(queues);
        if hazard != self.hazard {
            self.at_risk = Drops::default();
            self.hazard = hazard;
        }
        if let Some(queues) = self.hazard.as_ref().and_then(queues) {
            self.at_risk.update(sent_by_cpu.iter().skip(queues).sum(), now);
        }
    }

    /// Returns the problem of the node with this name.
    pub(super) fn problem(&self, node: &str) -> Option<ClusterProblem> {
        let hazard = self.hazard.as_ref().filter(|_| self.at_risk.have_lasted(LASTING_TIME))?;
        let cause = format!("{hazard}. These CPUs have just sent {} packets", self.at_risk.recent);
        Some(ClusterProblem::on_node(ProblemKind::DriverDrops, node, cause, &hazard.fix()))
    }
}

fn queues(hazard: &Hazard) -> Option<usize> {
    match hazard {
        Hazard::MissingQueues { queues, .. } => Some(*queues as usize),
        Hazard::HiddenFrames { .. } => None,
    }
}

fn sent_by_cpu(maps: &Maps) -> Vec<u64> {
    maps.counters.cpus().map(|cpu| SENT_ON.iter().map(|reason| cpu.reasons[*reason as usize].load()).sum()).collect()
}

#[cfg(test)]
mod tests {
    use redirector_dataplane::program::drivers::Nic;

    use super::*;

    #[test]
    fn traffic_on_a_cpu_without_a_queue_is_a_problem() {
        for (driver, has_redirects, cpu, is_problem) in
            [("i40e", true, 2, true), ("i40e", true, 1, false), ("i40e", false, 2, false), ("ice", true, 2, false)]
        {
            let nic =
                |queues| Nic { name: "eth0".into(), driver: Some(driver.into()), mtu: 1500, queues: Some(queues) };
            let mut hardware = Hardware { nics: vec![nic(3), nic(2)], has_redirects, cpus: 4, has_large_pages: false };
            let mut watch = RedirectWatch::default();
            let mut sent = [7; 4];
            for second in [0, 2, 4, 6] {
                assert_eq!(watch.problem("n1"), None, "too early");
                sent[cpu] += 1;
                watch.observe(&hardware, &sent, Time::from_secs(second));
            }
            assert_eq!(watch.problem("n1").is_some(), is_problem, "{hardware:?}, CPU {cpu}");

            hardware.nics = vec![nic(4)];
            watch.observe(&hardware, &sent, Time::from_secs(8));
            assert_eq!(watch.problem("n1"), None, "the queues were added");
        }
    }
}
