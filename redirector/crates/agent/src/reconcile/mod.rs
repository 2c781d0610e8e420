//! Brings each part of a node to its wanted version. Events only mark parts as dirty; [`reconcile`] does the work.
//!
//! ```text
//! committed state ─► Configuration ─► Checks ─► Slots ─► Planner, Vips ─► Peers ─► VipView
//! netlink ─────────► Interfaces ──────► ┘       tick, alive bits ───────► ┘
//! ```
//!
//! This file has the order of the steps, and no I/O. The agent and the simulation both run it, each as a [`Node`].

mod audit;
pub(super) mod configuration;
mod host_filter;
pub(crate) mod host_repair;
pub(crate) mod installer;
mod local_clients;
pub(crate) mod next_hops;
mod parts;
mod path_mtus;
mod reattach;
pub(crate) mod routes;
mod saved_sources;
mod steps;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use anyhow::Result;
pub use parts::{Part, Parts};
use redirector_node::ownership::reconciler::Reconciler;
use redirector_policy::state::ClusterState;

/// How far a committed configuration has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Installed {
    /// Slow work has started. The node marks [`Part::Configuration`] when it ends.
    Later,
    /// The maps have the new configuration.
    Changed,
    /// The maps had its content already.
    Unchanged,
}

/// The steps of a node. None of them may wait for a disk or for the network.
pub trait Node {
    /// Returns which parts are dirty, and which have failed.
    fn parts(&mut self) -> &mut Parts;

    /// Returns the record of what is in the maps. `None` if consensus does not run.
    fn reconciler(&mut self) -> Option<&mut Reconciler>;

    /// Returns whether slow work runs in the background.
    fn is_waiting(&self) -> bool;

    /// Returns the committed state, if this node knows one that it can use.
    fn committed(&mut self) -> Option<Arc<ClusterState>>;

    /// Takes over the names and addresses of members, and the heartbeat keys. Returns whether the keys have changed.
    fn use_members(&mut self, state: &ClusterState) -> bool;

    /// Returns whether to keep the current slot table for now. See [`Reconciler::should_defer`].
    fn should_defer(&mut self, state: &Arc<ClusterState>) -> bool;

    /// Returns whether this node stays with its running version, which the Raft log has lost.
    fn has_lost_version(&mut self, state: &ClusterState) -> bool;

    /// Returns whether the state has the running version, and other backends from DNS or managed objects than this node.
    fn has_old_additions(&self, _state: &ClusterState) -> bool {
        false
    }

    /// Saves the committed configuration, and writes it to the maps.
    ///
    /// # Errors
    /// Fails if the configuration does not list this node, this host cannot run it, or it cannot be written to the disk
    /// or the maps.
    fn install(&mut self, state: &ClusterState) -> impl Future<Output = Result<Installed>>;

    /// Writes the removed backends that the maps lack, see [`Reconciler::with_removed_backends`]. Returns whether there
    /// were any.
    fn restore_removed_backends(&mut self, _state: &ClusterState) -> impl Future<Output = bool> {
        async { false }
    }

    /// Applies the running configuration and the current keys to heartbeats, checks of backends and flow sync.
    ///
    /// # Errors
    /// Fails if the heartbeat configuration cannot be written, or health checks cannot start.
    fn configure_checks(&mut self) -> Result<()>;

    /// Writes slots and Maglev entries. `is_complete` says whether all other parts have the state's version.
    ///
    /// # Errors
    /// Fails if the maps cannot be written.
    fn write_slots(&mut self, state: &Arc<ClusterState>, is_complete: bool) -> Result<()>;

    /// Computes the tables again if this host's interfaces or routes have changed. Returns whether it did.
    fn update_interfaces(&mut self) -> impl Future<Output = bool>;

    /// Copies the MAC addresses of next hops to the maps.
    fn read_next_hops(&mut self) -> impl Future<Output = ()>;

    /// Passes the running configuration to the planner.
    fn configure_planner(&mut self);

    /// Passes the running configuration and the planned holders to the VIP thread.
    fn configure_vips(&mut self) -> impl Future<Output = ()>;

    /// Runs one agent tick.
    fn update_peers(&mut self);

    /// Tells the VIP thread which nodes are alive.
    fn update_vip_view(&mut self) -> impl Future<Output = ()>;
}

/// Updates dirty parts, the first one first, until none is left or the rest must wait for slow work.
pub async fn reconcile(node: &mut impl Node) {
    loop {
        let is_waiting = node.is_waiting();
        let Some(part) = node.parts().take_dirty(is_waiting) else { return };
        match part {
            Part::Configuration => update_configuration(node).await,
            Part::Checks => update_checks(node),
            Part::Slots => update_slots(node),
            Part::Interfaces => {
                if node.update_interfaces().await {
                    node.parts().mark(Part::Checks);
                }
            }
            Part::NextHops => node.read_next_hops().await,
            Part::Planner => node.configure_planner(),
            Part::Vips => {
                node.configure_vips().await;
                node.parts().mark(Part::Peers);
            }
            Part::Peers => update_peers(node),
            Part::VipView => node.update_vip_view().await,
        }
    }
}

/// Takes the newest committed state, and applies its configuration.
async fn update_configuration(node: &mut impl Node) {
    node.parts().next_slots = None;
    let Some(state) = node.committed() else { return };
    if !node.reconciler().is_some_and(|reconciler| reconciler.is_behind(&state)) {
        return;
    }
    if node.use_members(&state) {
        node.parts().mark(Part::Checks);
    }
    if node.is_waiting() {
        // The keys go to disk first. So no report tells the leader of keys that a restart would lose.
        return;
    }
    // An isolated node keeps its slots, but not its configuration: it may need new addresses to reach its peers.
    let keeps_slots = node.should_defer(&state);
    let keeps_version = node.has_lost_version(&state);
    if !keeps_version {
        install(node, &state).await;
        if !node.is_waiting() && node.restore_removed_backends(&state).await {
            node.parts().mark(Part::Checks);
        }
    }
    if !keeps_slots {
        node.parts().next_slots = Some((state, !keeps_version));
        node.parts().mark(Part::Slots);
    }
}

/// Installs the committed configuration if it is newer than the running one, or has other additions.
async fn install(node: &mut impl Node, state: &ClusterState) {
    if !node.reconciler().is_some_and(|reconciler| reconciler.is_newer(state)) && !node.has_old_additions(state) {
        return node.parts().record(Part::Configuration, Ok(()));
    }
    match node.install(state).await {
        Err(error) => return node.parts().record(Part::Configuration, Err(error)),
        Ok(Installed::Later) => return,
        Ok(Installed::Changed) => node.parts().mark(Part::Checks),
        Ok(Installed::Unchanged) => {}
    }
    if let Some(reconciler) = node.reconciler() {
        reconciler.set_active_version(state.config.version);
    }
    let parts = node.parts();
    parts.record(Part::Configuration, Ok(()));
    parts.mark(Part::Planner);
    parts.mark(Part::Vips);
}

fn update_checks(node: &mut impl Node) {
    let result = node.configure_checks();
    let parts = node.parts();
    if result.is_ok() && parts.has_failed(Part::Checks) {
        // The leader and clients still wait for the state that was incomplete.
        parts.mark(Part::Configuration);
    }
    parts.record(Part::Checks, result);
}

/// Writes slots and Maglev entries, also if an earlier part has failed: packets must follow the cluster's owners.
fn update_slots(node: &mut impl Node) {
    let parts = node.parts();
    let Some((state, uses_configuration)) = parts.next_slots.take() else { return };
    let has_failed = parts.has_failed(Part::Configuration) || parts.has_failed(Part::Checks);
    let followed = node.reconciler().and_then(|reconciler| reconciler.followed());
    if followed.is_none_or(|followed| followed.vips != state.vips || followed.vip_moves != state.vip_moves) {
        node.parts().mark(Part::Vips);
    }
    let result = node.write_slots(&state, uses_configuration && !has_failed);
    node.parts().record(Part::Slots, result);
}

fn update_peers(node: &mut impl Node) {
    node.update_peers();
    // The end of the wait depends on the alive bits and on the time, and no commit announces it.
    if node.reconciler().is_some_and(|reconciler| reconciler.awaited().is_some()) {
        node.parts().mark(Part::Configuration);
    }
    node.parts().mark(Part::VipView);
}
