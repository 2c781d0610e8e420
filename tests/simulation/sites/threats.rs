//! Shows that `redundant` needs its [`Threat`]s. In each case, node 1 would say `redundant` without one kind of threat,
//! and the death of one node then fails clients. So a case fails if its threat is removed, or is no longer needed.
//!
//! Three threats have no case. Only the real transport causes `RefusedBy`. The simulation reaches `Rival` and
//! `SinglePointOfFailure` only beside other threats, as in `redundancy.rs`.

use std::time::Duration;

use promises::EventKind;
use redirector_config::Protocol;
use redirector_status::redundancy::Threat;
use redirector_types::node::NodeId;

use super::{Fault, Flow, Health, Kind, Layout, Outcome, STEP, Segment, Site};
use crate::{Failure, SECOND};

const CLIENTS: usize = 30;

/// Each failover in these cases takes less time.
const FAILOVER_TIME: u64 = 7 * SECOND;

/// A site with one weakness.
pub struct Case {
    /// The name of the threat that it needs.
    pub threat: &'static str,
    site: fn() -> Result<Site, Failure>,
    /// The node whose death the site does not survive.
    victim: u8,
}

/// One case for each of the other threats.
pub const CASES: &[Case] = &[
    Case { threat: "SlotsLackOwners", site: || start(Kind::Tier, 1), victim: 1 },
    Case { threat: "NoQuorum", site: drained_voters_are_dead, victim: 2 },
    Case { threat: "Unreachable", site: node_is_dead, victim: 2 },
    Case { threat: "ConfigNotApplied", site: full_disk_misses_a_service, victim: 1 },
    Case { threat: "FlowsNotInSync", site: firewall_separates_two_agents, victim: 2 },
    Case { threat: "BrokenPair", site: two_nodes_lose_each_other, victim: 1 },
    Case { threat: "PartialFailure", site: standby_fails_its_check, victim: 1 },
];

impl Case {
    /// Runs the case, and returns the harm that the threat has warned of.
    pub fn run(&self) -> Result<String, Failure> {
        let mut site = (self.site)()?;
        site.advance_cluster(3 * SECOND)?;
        let clients = site.connect_unchecked();
        site.advance_cluster(2 * STEP)?;

        let threats = site.threats(1);
        site.kill_node(self.victim);
        let harm = site.harm_to(&clients);
        match harm {
            Some(harm) if !threats.is_empty() && threats.iter().all(|threat| self.is_about(threat)) => Ok(harm),
            _ => Err(site.world.failure(format!("the threats are {threats:?}, and the harm is {harm:?}"))),
        }
    }

    fn is_about(&self, threat: &Threat) -> bool {
        format!("{threat:?}").starts_with(self.threat)
    }
}

impl Site {
    /// Opens connections to the newest service. The site does not know them, so no exemption can hide their end.
    fn connect_unchecked(&mut self) -> Vec<Flow> {
        let Some(service) = self.layout.services.len().checked_sub(1) else { return Vec::new() };
        let flows: Vec<Flow> = (0..CLIENTS).map(|_| self.new_flow(service)).collect();
        for &flow in &flows {
            for segment in [Segment::Syn, Segment::Ack, Segment::Ack] {
                self.exchange(flow, segment);
            }
        }
        flows
    }

    /// Lets the failover pass, and returns what is still wrong then.
    fn harm_to(&mut self, clients: &[Flow]) -> Option<String> {
        // A VIP that only moves late is no lasting harm.
        self.world.record_move(EventKind::Change, Duration::from_nanos(FAILOVER_TIME));
        self.advance_cluster(FAILOVER_TIME - STEP).ok()?;
        if !self.world.are_vips_served() {
            return Some("a VIP is not served".to_owned());
        }
        let outcomes = clients.iter().map(|flow| self.exchange(*flow, Segment::Ack));
        let failed = outcomes.filter(|outcome| !matches!(outcome, Outcome::Reached(_))).count();
        (failed > 0).then(|| format!("{failed} of {CLIENTS} connections fail"))
    }
}

fn start(kind: Kind, nodes: u8) -> Result<Site, Failure> {
    Site::start(Layout::new(kind, nodes, 2), 1)
}

fn drained_voters_are_dead() -> Result<Site, Failure> {
    let mut site = start(Kind::Database, 4)?;
    site.drain_node(3)?;
    site.drain_node(4)?;
    site.kill_node(3);
    site.kill_node(4);
    Ok(site)
}

fn node_is_dead() -> Result<Site, Failure> {
    let mut site = start(Kind::Database, 3)?;
    site.kill_node(3);
    Ok(site)
}

fn full_disk_misses_a_service() -> Result<Site, Failure> {
    let mut site = start(Kind::Tier, 3)?;
    site.inject(Fault::FillDisk, 3);
    site.begin_change(|layout| _ = layout.add_service(0, Protocol::Tcp))?;
    Ok(site)
}

fn firewall_separates_two_agents() -> Result<Site, Failure> {
    let mut site = Site::start(Layout { has_witness: true, ..Layout::new(Kind::Snat, 2, 2) }, 1)?;
    site.network().blocked_agents = Some((NodeId(1), NodeId(2)));
    Ok(site)
}

fn two_nodes_lose_each_other() -> Result<Site, Failure> {
    let mut site = start(Kind::Database, 3)?;
    site.world.cut(|from, to| from.0 != 1 && to.0 != 1);
    Ok(site)
}

fn standby_fails_its_check() -> Result<Site, Failure> {
    let mut site = start(Kind::Floating, 2)?;
    site.set_health(2, Health::Refusing);
    Ok(site)
}
