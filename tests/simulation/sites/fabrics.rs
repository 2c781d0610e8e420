//! Sites with three paths to each backend. All paths of one rank cross the same *fabric*, which is a subnet of its own.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::{Flow, Habit, Health, Outcome, SETTLING_TIME, Segment, ServerId, Site};
use crate::{Failure, SECOND};

/// The subnets of the fabrics, best first.
pub(super) const FABRICS: [u8; 3] = [1, 2, 3];

/// Three heartbeats time out within this time. L4 checks alone would take longer.
const PATH_FAILURE: Duration = Duration::from_millis(400);

/// The passive check needs five clients on one path of one node. In the largest site, that takes this many seconds.
const RETRANSMISSIONS_MAX: usize = 13;

/// The longest hold-down of a path, and the first pause of the passive check, are shorter.
const RETURN_SECONDS_MAX: u64 = 40;

/// The faults of the fabrics, and their use.
#[derive(Default)]
pub(super) struct Fabrics {
    /// Those that pass no frame.
    dead: BTreeSet<u8>,
    /// One whose firewall passes checks and heartbeats, but no packets of clients.
    filtering: Option<u8>,
    /// Those that clients' packets have taken lately.
    used: BTreeSet<u8>,
}

/// Returns the address of a server in a fabric.
pub(super) fn address(fabric: u8, server: ServerId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, fabric, server)
}

impl Fabrics {
    pub(super) fn has_fault(&self) -> bool {
        !self.dead.is_empty() || self.filtering.is_some()
    }

    /// Returns whether checks and heartbeats reach this address of a server.
    pub(super) fn reach(&self, host: IpAddr) -> bool {
        !matches!(host, IpAddr::V4(host) if self.dead.contains(&host.octets()[2]))
    }

    /// Carries a client's frame to its server. Returns whether it arrives.
    pub(super) fn carry(&mut self, frame: &[u8]) -> bool {
        // The MAC address of a server ends with its IPv4 address.
        let fabric = frame[4];
        self.used.insert(fabric);
        !self.dead.contains(&fabric) && self.filtering != Some(fabric)
    }
}

impl Site {
    /// Lets all fabrics but the last fail in turn. Path heartbeats must find each, and connections must stay.
    pub fn fail_fabrics(&mut self) -> Result<(), Failure> {
        self.await_best_fabric()?;
        for &fabric in &FABRICS[..FABRICS.len() - 1] {
            self.note_node_trouble(format_args!("fabric {fabric} fails"));
            self.fabrics.dead.insert(fabric);
            self.world.record_fault(PATH_FAILURE, []);
            self.advance(SETTLING_TIME)?;
        }
        self.fail_probe_behind_dead_fabrics()?;
        self.note_node_trouble("all fabrics are repaired");
        self.fabrics.dead.clear();
        self.await_best_fabric()
    }

    /// Lets a server fail its probe, so that none of its paths is alive. Its connections must keep to the one that works.
    fn fail_probe_behind_dead_fabrics(&mut self) -> Result<(), Failure> {
        if !self.layout.has_probes {
            return Ok(());
        }
        self.set_health(self.layout.pools[0].servers[0], Health::FailsProbe);
        self.settle()?;
        self.recover_servers()
    }

    /// Lets the best fabric drop the packets of clients. The passive check must give their retransmissions another path.
    pub(super) fn filter_best_fabric(&mut self) -> Result<(), Failure> {
        self.await_best_fabric()?;
        self.note_node_trouble("the best fabric drops the packets of clients");
        self.fabrics.filtering = Some(FABRICS[0]);
        self.retransmit_until_one_arrives()?;
        self.note_node_trouble("the fabric is repaired");
        self.fabrics.filtering = None;
        self.await_best_fabric()
    }

    /// Adds clients each second, which all retransmit their SYNs.
    fn retransmit_until_one_arrives(&mut self) -> Result<(), Failure> {
        let mut waiting: Vec<Flow> = Vec::new();
        for _ in 0..RETRANSMISSIONS_MAX {
            waiting.extend((0..30).map(|_| self.new_flow(0)));
            if waiting.iter().any(|flow| matches!(self.send(*flow, Segment::Syn), Outcome::Reached(_))) {
                return Ok(());
            }
            self.advance_cluster(SECOND)?;
        }
        Err(self.world.failure("the passive check keeps the paths that drop all SYNs".to_owned()))
    }

    /// Waits until all packets take the best fabric.
    fn await_best_fabric(&mut self) -> Result<(), Failure> {
        for _ in 0..RETURN_SECONDS_MAX {
            self.fabrics.used.clear();
            self.connect(0, 10, Habit::Short);
            self.run_for(1)?;
            if self.fabrics.used.iter().eq(&FABRICS[..1]) {
                return Ok(());
            }
        }
        Err(self.world.failure(format!("packets still take the fabrics {:?}", self.fabrics.used)))
    }
}
