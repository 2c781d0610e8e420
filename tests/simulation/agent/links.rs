//! Runs the product's link meter, as the agent's link watch does.

use std::net::{IpAddr, Ipv4Addr};

use redirector_node::eligibility::meter::{INTERVAL, LinkMeter, LinkReading, Role, Target};
use redirector_node::eligibility::{check_interval, targets};
use redirector_types::time::Time;

use super::Agent;
use super::checks::Responders;

/// The default router of all nodes.
pub(crate) const ROUTER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 254));

/// The pings of a node.
#[derive(Default)]
pub(super) struct SimulatedLinks {
    meter: LinkMeter,
    /// The replies that the next round reads, with the numbers of their pings.
    replies: Vec<(IpAddr, u64)>,
    due: Time,
    /// What the meter said after the last round.
    reading: LinkReading,
    /// Whether the node wants to announce routes to its VIPs.
    pub(super) should_serve: bool,
}

impl SimulatedLinks {
    fn run(&mut self, responders: &mut impl Responders, now: Time) {
        if now < self.due {
            return;
        }
        self.due = self.due.max(now - INTERVAL / 2) + INTERVAL;
        for (from, number) in self.replies.drain(..) {
            self.meter.handle_reply(from, number, now);
        }
        self.meter.run_round(now, |target, number| {
            self.replies.extend(responders.ping(target.address).then_some((target.address, number)));
            true
        });
        self.reading = self.meter.reading(now);
    }
}

impl Agent {
    /// Sends the pings, L4 checks and probes that are due.
    pub(crate) fn run_checks(&mut self, responders: &mut impl Responders, now: Time) {
        self.links.run(responders, now);
        self.checks.run(responders, || self.links.meter.suspects_loss(now), now);
    }

    /// Returns whether the node has withdrawn its routes because of its link.
    pub(crate) fn has_withdrawn_for_its_link(&self) -> bool {
        self.node.record().verdict.is_link_fault() && !self.links.should_serve
    }

    pub(super) fn choose_ping_targets(&mut self) {
        let router = Target { interface: "eth0".to_owned(), address: ROUTER, role: Role::Router };
        let mut targets = targets::choose(self.config.node.id, &self.desired, &[], &[router]);
        // A single node serves whatever its links do.
        targets.retain(|_| !self.desired.peers.is_empty());
        self.links.meter.set_targets(targets);
    }

    pub(super) fn link_reading(&self) -> LinkReading {
        let reach = self.links.reading.reach.lowered(&self.node.backends().checks, self.lacks_carrier);
        LinkReading { reach, check_interval: check_interval(&self.config), ..self.links.reading }
    }
}
