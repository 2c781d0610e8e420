//! Runs the [audit](crate::ownership::audit), which compares the maps with the committed state, and repairs them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use redirector_policy::event::Event;
use redirector_policy::state::LogIndex;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::Node;
use super::context::{Context, MapTypes, RaftView};
use super::output::Output;
use crate::ownership::audit::{Finding, TableDigests};

/// Without a new committed state, every fourth audit reads the maps.
const MAP_AUDIT_EVERY: u32 = 4;

/// Decides which audits read the maps.
#[derive(Default)]
pub(super) struct AuditSchedule {
    /// Number of audits so far.
    count: u32,
    /// Log index of the committed state at the last audit.
    index: LogIndex,
}

impl AuditSchedule {
    fn must_read_maps(&mut self, index: LogIndex) -> bool {
        self.count = self.count.wrapping_add(1);
        std::mem::replace(&mut self.index, index) != index || self.count.is_multiple_of(MAP_AUDIT_EVERY)
    }
}

impl Node {
    /// Compares the maps with the committed state, and their digests with those of the peers.
    pub(super) fn audit(&mut self, context: &mut Context<'_, impl MapTypes>, now: Time) {
        let Some(RaftView { leader, .. }) = context.raft else { return };
        // While a state is deferred, the maps have old slots and perhaps new pools. A repair would undo the pools'
        // migrations.
        if self.reconciler.awaited().is_some() {
            return;
        }
        let index = self.reconciler.followed().map_or(LogIndex::NONE, |state| state.index);
        if self.audit_schedule.must_read_maps(index)
            && let Err(error) = self.audit_maps(context)
        {
            tracing::error!("{error:#}");
        }
        self.compare_digests(context.liveness, leader, now);
    }

    fn audit_maps(&mut self, context: &mut Context<'_, impl MapTypes>) -> Result<()> {
        let wrong = self.diff_maps(context)?;
        if wrong.is_empty() {
            return Ok(());
        }
        for what in wrong {
            tracing::error!(what, "tables differ from the committed state, rewriting them");
            self.outputs.push_back(Output::Event(Event::MapsWrong { difference: what }));
        }

        self.audit.repair(&self.reconciler, context.desired, context.tables).context("cannot repair the tables")?;
        let outcome = if self.diff_maps(context)?.is_empty() { Event::MapsRewritten } else { Event::MapsStillWrong };
        self.outputs.push_back(Output::Event(outcome));
        Ok(())
    }

    /// Reads the maps, publishes their digests, and returns how they differ from the committed state.
    fn diff_maps(&mut self, context: &Context<'_, impl MapTypes>) -> Result<Vec<String>> {
        let result =
            self.audit.check(&self.reconciler, context.desired, &*context.tables).context("cannot read the tables")?;
        // Heartbeats report the actual tables, so that peers see a difference too.
        context.liveness.local_status().slots.store(result.slots);
        context.liveness.local_status().pools.store(result.pools);
        Ok(result.wrong)
    }

    fn compare_digests(&mut self, maps: &impl LivenessTables, leader: Option<NodeId>, now: Time) {
        let status = maps.local_status();
        let own = TableDigests {
            applied: LogIndex(status.applied.load()),
            slots: status.slots.load(),
            pools: status.pools.load(),
        };
        let mut heartbeats: Vec<_> = self.controller.live_links(maps, now).collect();
        // Ignore peers without an agent. A digest is updated one audit after its log index, so a stopped agent may have
        // left a stale one.
        heartbeats.retain(|(node, _)| self.controller.has_active_agent(*node));
        // Sort by arrival, so that each peer's newest heartbeat wins. The keys are cached, since XDP changes them
        // during the sort.
        heartbeats.sort_by_cached_key(|(_, rx)| rx.at.load());
        let peers: BTreeMap<_, _> = heartbeats.into_iter().map(|(node, rx)| (node, TableDigests::of(rx))).collect();

        for finding in self.audit.compare(own, leader, self.controller.me(), &peers, now) {
            match finding {
                Finding::Agrees { node } => self.outputs.push_back(Output::Event(Event::DigestsAgree(node))),
                Finding::Differs { node, applied, is_mine } => {
                    tracing::error!(node = name(node), %applied, is_mine, "table digests differ from a peer's");
                    self.outputs.push_back(Output::Event(Event::DigestsDiffer { node, index: applied }));
                    if is_mine && let Some(leader) = leader {
                        self.replace_own_state(leader);
                    }
                }
            }
        }
    }

    fn replace_own_state(&mut self, leader: NodeId) {
        if leader == self.controller.me() {
            self.outputs.extend([Output::Event(Event::LeaderDiverged), Output::Resign]);
        } else {
            self.outputs.extend([Output::Event(Event::Refetching(leader)), Output::Refetch(leader)]);
        }
    }
}
