//! What a Raft node does in every [`Phase`]: opens its log, tracks other clusters, and reports disk failures.

use std::collections::BTreeSet;
use std::sync::Arc;

use redirector_policy::state::LogIndex;
use redirector_types::node::NodeId;

use super::repair::Repair;
use super::running::Running;
use super::{Action, Event, NodeCommon, Phase, RETRY_TICKS};
use crate::raft::log::disk::Disk;
use crate::raft::log::{Damage, Identity, Log, OpenError, OpenedLog};
use crate::raft::message::{Body, Envelope};

/// How long a node's announcement of its cluster counts: four times the interval of announcements.
const ANNOUNCEMENT_VALID_TICKS: u64 = 8 * RETRY_TICKS;

impl NodeCommon {
    /// Returns a node that recently said it is a member of a cluster.
    pub(super) fn bootstrapped_peer(&self) -> Option<NodeId> {
        self.recent_announcements().next().map(|(node, _)| node)
    }

    /// Returns the nodes that have recently announced a cluster, with their disk UUIDs.
    fn recent_announcements(&self) -> impl Iterator<Item = (NodeId, u128)> {
        let recent = self.bootstrapped.iter().filter(|(_, (at, _))| self.tick - at <= ANNOUNCEMENT_VALID_TICKS);
        recent.map(|(&node, &(_, disk))| (node, disk))
    }

    /// Returns whether a node is a voter or learner in this node's cluster. A member need not have joined Raft yet.
    pub(super) fn has_joined(&self, node: NodeId) -> bool {
        self.state.members.get(&node).is_some_and(|member| member.membership.is_some())
    }

    /// Returns whether a node has joined this node's cluster with this disk.
    pub(super) fn is_disk_of(&self, node: NodeId, disk: u128) -> bool {
        let membership = self.state.members.get(&node).and_then(|member| member.membership);
        membership.is_some_and(|membership| membership.disk == disk)
    }

    /// Returns the nodes that are in a cluster without this node. Their disks are not those that have joined here.
    pub(super) fn rivals(&self) -> BTreeSet<NodeId> {
        let foreign = self.recent_announcements().filter(|&(node, disk)| !self.is_disk_of(node, disk));
        foreign.map(|(node, _)| node).collect()
    }

    /// Handles a node's message that it is a member of a cluster. If this node is in a cluster without it, there are
    /// two clusters.
    pub(super) fn handle_cluster_announcement(&mut self, node: NodeId, disk: u128) {
        self.bootstrapped.insert(node, (self.tick, disk));
        if self.state.index > LogIndex::NONE && self.rivals().contains(&node) && self.reported_rivals.insert(node) {
            self.out.push(Action::Event(Event::OtherCluster(node)));
        }
    }

    pub(super) fn open<D: Disk>(&mut self, disk: D) -> Result<Phase<D>, OpenError> {
        let phase = match OpenedLog::of(disk, self.config.cluster, self.config.node)? {
            OpenedLog::Unreadable(disk, error) => {
                self.record_disk_failure(&error);
                return Ok(Phase::Unread(disk));
            }
            OpenedLog::Empty(disk) => Phase::Blank { disk, has_old_log: false },
            OpenedLog::Lost(disk, why) => self.rejoin(disk, why),
            OpenedLog::Loaded(log, damage) => self.begin(*log, damage),
        };
        self.record_disk_success();
        Ok(phase)
    }

    /// Sets the log aside after its vote or acknowledgements are lost. The node joins again.
    pub(super) fn rejoin<D: Disk>(&mut self, disk: D, why: String) -> Phase<D> {
        self.counters.rejoins += 1;
        self.out.push(Action::Event(Event::Rejoining { why }));
        self.state = Arc::default();
        Phase::Blank { disk, has_old_log: true }
    }

    /// Creates an empty log with a new disk UUID.
    pub(super) fn create_empty_log<D: Disk>(&mut self, mut disk: D, has_old_log: bool) -> Phase<D> {
        if has_old_log && let Err(error) = disk.set_aside() {
            self.record_disk_failure(&error);
            return Phase::Blank { disk, has_old_log };
        }
        let identity = Identity { cluster: self.config.cluster, node: self.config.node, disk: self.rng.uuid() };
        match Log::create(disk, identity) {
            Ok(log) => self.begin(log, Damage::default()),
            Err((disk, error)) => {
                self.record_disk_failure(&error);
                // An earlier attempt may have left a file that cannot be opened.
                Phase::Blank { disk, has_old_log: error.kind() == std::io::ErrorKind::InvalidData }
            }
        }
    }

    /// Starts Raft on a log, or the repair of its damaged records.
    pub(super) fn begin<D: Disk>(&mut self, log: Log<D>, damage: Damage) -> Phase<D> {
        if let Some(snapshot) = log.snapshot() {
            self.state = Arc::new(snapshot.state.clone());
        }
        if damage.is_empty() {
            return match Running::start(self, log) {
                Ok(running) => Phase::Running(Box::new(running)),
                Err(why) => self.stop(why),
            };
        }
        let entries = damage.entries.len();
        let snapshots = usize::from(damage.snapshot.is_some());
        self.counters.damaged += entries + snapshots;
        self.out.push(Action::Event(Event::Damaged { entries, snapshots }));
        if self.peers().is_empty() {
            return self.rejoin(log.disk, "records are damaged, and there is no peer to fetch them from".to_owned());
        }
        Phase::Repairing(Box::new(Repair::new(log, damage)))
    }

    /// Records why consensus stops on this node.
    pub(super) fn stop<D: Disk>(&mut self, why: String) -> Phase<D> {
        self.counters.stopped = Some(why.clone());
        self.out.push(Action::Event(Event::Stopped(why)));
        Phase::Stopped
    }

    /// Returns all other known nodes.
    pub(super) fn peers(&self) -> Vec<NodeId> {
        let known = self.config.peers.iter().chain(self.state.members.keys()).copied();
        let peers: BTreeSet<NodeId> = known.filter(|&id| id != self.config.node).collect();
        peers.into_iter().collect()
    }

    pub(super) fn send(&mut self, to: NodeId, disk: u128, body: Body) {
        let bytes = Envelope { disk, body }.seal(self.config.cluster);
        self.out.push(Action::Send { to, bytes });
    }

    pub(super) fn record_disk_failure(&mut self, error: &std::io::Error) {
        self.counters.disk_failures += 1;
        if !self.is_disk_failing {
            self.is_disk_failing = true;
            self.out.push(Action::Event(Event::DiskFails(error.to_string())));
        }
    }

    pub(super) fn record_disk_success(&mut self) {
        if self.is_disk_failing {
            self.is_disk_failing = false;
            self.out.push(Action::Event(Event::DiskWorks));
        }
    }
}
