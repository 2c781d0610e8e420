//! Audits this node's tables: compares them with the committed state, and their digests with the peers'. Repairs
//! differences and writes them to the event log.

use std::collections::BTreeMap;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::event_log::{EventLog, Kind};
use redirector_dataplane::maps::Maps;
use redirector_node::ownership::audit::{Audit, Finding, TableDigests};
use redirector_node::ownership::reconciler::Reconciler;
use redirector_policy::raft_status::Role;
use redirector_policy::state::LogIndex;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use crate::member::heartbeats::Liveness;
use crate::member::raft_client::ConsensusClient;

/// Without a new committed state, every fourth audit reads the maps.
const MAP_AUDIT_EVERY: u32 = 4;

/// Runs the audits of this node.
#[derive(Default)]
pub(super) struct AuditLoop {
    audit: Audit,
    /// Number of audits so far.
    count: u32,
    /// Log index of the committed state at the last audit that read the maps.
    index: LogIndex,
}

impl AuditLoop {
    /// Forgets what it knows about the maps, since they were rewritten.
    pub(crate) fn forget(&mut self) {
        self.audit.forget();
    }

    /// Checks the maps, and compares digests with the peers.
    pub(crate) fn run(
        &mut self,
        consensus: &ConsensusClient,
        liveness: &Liveness,
        desired: &mut DesiredTables,
        maps: &mut Maps,
        event_log: &EventLog,
    ) {
        // The maps then have old slots, and perhaps new pools. A repair would undo the pools' migrations.
        if consensus.reconciler.awaited().is_some() {
            return;
        }
        let index = consensus.reconciler.followed().map_or(LogIndex::NONE, |state| state.index);
        self.count = self.count.wrapping_add(1);
        if index != self.index || self.count.is_multiple_of(MAP_AUDIT_EVERY) {
            self.index = index;
            self.audit_maps(&consensus.reconciler, liveness, desired, maps, event_log);
        }
        self.compare_digests(consensus, liveness, NodeId(desired.node.id), event_log);
    }

    fn audit_maps(
        &mut self,
        reconciler: &Reconciler,
        liveness: &Liveness,
        desired: &mut DesiredTables,
        maps: &mut Maps,
        event_log: &EventLog,
    ) {
        let local_status = liveness.maps.local_status();
        let mut result = match self.audit.check(reconciler, desired, maps) {
            Ok(result) => result,
            Err(error) => return tracing::error!("cannot read the tables: {}", with_causes(&error)),
        };
        if !result.wrong.is_empty() {
            for what in &result.wrong {
                tracing::error!(what, "tables differ from the committed state, rewriting them");
                event_log.note(Kind::Mismatch, None, format!("the maps are wrong: {what}"));
            }
            // Heartbeats report the actual tables, so that peers see the difference too.
            local_status.slots.store(result.slots);
            local_status.pools.store(result.pools);
            let repaired = self.audit.repair(reconciler, desired, maps);
            let checked = repaired.and_then(|()| self.audit.check(reconciler, desired, maps));
            result = match checked {
                Ok(result) => result,
                Err(error) => return tracing::error!("cannot repair the tables: {}", with_causes(&error)),
            };
            if result.wrong.is_empty() {
                event_log.note(Kind::Repair, None, "the maps were rewritten from the committed state")
            } else {
                event_log.note(Kind::Mismatch, None, "the maps still differ from the committed state, will retry")
            }
        }
        local_status.slots.store(result.slots);
        local_status.pools.store(result.pools);
    }

    fn compare_digests(&mut self, consensus: &ConsensusClient, liveness: &Liveness, me: NodeId, event_log: &EventLog) {
        let maps = &liveness.maps;
        let status = consensus.overview().status;
        let local_status = maps.local_status();
        let own = TableDigests {
            applied: LogIndex(local_status.applied.load()),
            slots: local_status.slots.load(),
            pools: local_status.pools.load(),
        };
        let mut peers = BTreeMap::new();
        let mut latest: BTreeMap<NodeId, u64> = BTreeMap::new();
        for &(node, interface) in liveness.controller.links() {
            let heard = maps.link_rx(node, interface);
            let at = heard.at.load();
            if liveness.is_heartbeat_fresh(at) && latest.get(&node).is_none_or(|known| *known < at) {
                latest.insert(node, at);
                peers.insert(node, TableDigests::of(heard));
            }
        }
        for finding in self.audit.compare(own, status.leader, me, &peers, Time::now()) {
            match finding {
                Finding::Agrees { node } => {
                    event_log.note(Kind::Repair, Some(node), "its tables have the same digests as this node's again");
                }
                Finding::Differs { node, applied, is_mine } => {
                    let what = format!("its tables differ from this node's at log index {applied}");
                    tracing::error!(node = name(node), %applied, is_mine, "table digests differ from a peer's");
                    event_log.note(Kind::Mismatch, Some(node), what);
                    if is_mine && status.role == Role::Leader {
                        event_log.note(
                            Kind::Repair,
                            None,
                            "this node's tables differ from the majority's: giving up leadership",
                        );
                        consensus.resign();
                    } else if let (true, Some(leader)) = (is_mine, status.leader) {
                        event_log.note(Kind::Repair, Some(leader), "fetching the committed state from it again");
                        consensus.refetch(leader);
                    }
                }
            }
        }
    }
}
