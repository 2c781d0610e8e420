//! Decides when a new address may appear in the status of a Service. From then on, kube-proxy takes its packets on all
//! Nodes, and clients use it. So it is first committed as a VIP without services, until:
//!
//! - every node with slots has the VIP. A node without it passes the packets to its own kube-proxy. When its agent returns,
//!   it balances these connections in midstream, and other workers reset them;
//! - a node holds the VIP, which shows that no host has answered for the address.
//!
//! A *late node* gets traffic, but may not have applied the newest VIPs and services. A new port waits for late nodes
//! too, since they would drop their share of its connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::agent::{ClusterProblem, Committed};

/// Time in which the nodes plan a holder for a new VIP, and report a host that answers for it.
const DETECTION_TIME: Duration = Duration::from_millis(1500);

/// Longest wait for a late node. One without an agent loses its slots after 30 s, but one that cannot apply changes keeps
/// them.
const LATE_TIMEOUT: Duration = Duration::from_secs(45);

/// How long an address is avoided after a host has answered for it.
const OCCUPIED_LIFETIME: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct NewAddresses {
    trials: BTreeMap<IpAddr, Trial>,
    /// When a host last answered for each of these.
    occupied: BTreeMap<IpAddr, Instant>,
    /// Since when some node has been late.
    late_since: Option<Instant>,
    /// Whether that has lasted for [`LATE_TIMEOUT`].
    has_wait_expired: bool,
}

/// The test of one new address, from its commit until it is published.
#[derive(Default)]
struct Trial {
    /// Since when all nodes have had the VIP.
    installed_at: Option<Instant>,
    /// `None` until a status was evaluated.
    is_free: Option<bool>,
}

impl Trial {
    /// Returns whether the nodes have had enough time to report a conflict.
    fn is_due(&self, now: Instant) -> bool {
        self.installed_at.is_some_and(|at| now >= at + DETECTION_TIME)
    }
}

impl NewAddresses {
    pub(crate) fn is_confirmed(&self, address: IpAddr) -> bool {
        self.trials.get(&address).is_some_and(|trial| trial.is_free == Some(true))
    }

    pub(crate) fn occupied(&self) -> impl Iterator<Item = IpAddr> {
        self.occupied.keys().copied()
    }

    /// Returns whether new addresses and ports must wait for a late node.
    pub(crate) fn must_wait(&self, committed: &Committed) -> bool {
        !committed.late_nodes.is_empty() && !self.has_wait_expired
    }

    /// Starts a trial for each of the new addresses that is committed, and ends all other trials.
    pub(crate) fn track(&mut self, new: &BTreeSet<IpAddr>, committed: &Committed, now: Instant) {
        self.late_since = (!committed.late_nodes.is_empty()).then(|| self.late_since.unwrap_or(now));
        self.has_wait_expired = self.late_since.is_some_and(|since| now - since >= LATE_TIMEOUT);
        let must_wait = self.must_wait(committed);

        let vips: BTreeSet<IpAddr> = committed.addresses().filter(|vip| new.contains(vip)).collect();
        self.trials.retain(|address, _| vips.contains(address));
        for vip in vips {
            let trial = self.trials.entry(vip).or_default();
            if must_wait {
                *trial = Trial::default();
            } else {
                trial.installed_at.get_or_insert(now);
            }
        }
    }

    /// Returns whether a trial waits only for its first status.
    pub(super) fn needs_status(&self, now: Instant) -> bool {
        self.trials.values().any(|trial| trial.is_free.is_none() && trial.is_due(now))
    }

    /// Evaluates the problems of a status that was requested at this time.
    pub(super) fn evaluate(&mut self, problems: &[ClusterProblem], asked_at: Instant) {
        self.occupied.retain(|_, at| asked_at - *at < OCCUPIED_LIFETIME);
        for (address, trial) in self.trials.iter_mut().filter(|(_, trial)| trial.is_due(asked_at)) {
            let own: Vec<_> = problems.iter().filter(|problem| problem.address() == Some(*address)).collect();
            trial.is_free = Some(own.is_empty());
            if own.iter().any(|problem| problem.kind == "vip-conflict") {
                self.occupied.insert(*address, asked_at);
            }
        }
    }
}
