//! Feeds the rules for backends from checks, heartbeats and peers, and writes their decisions to the maps.

use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_config::Config;
use redirector_node::heartbeats::detector::{Peer, PeerState};
use redirector_node::path_health::backends::cluster_view;
use redirector_policy::backend::catalog::BackendName;
use redirector_policy::backend::drain::DrainInput;
use redirector_tables::committed;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::drain_counts::DrainFlowCounts;
use crate::Agent;
use crate::member::raft_client::ConsensusClient;

/// How long a peer counts as just back. One that stays behind for longer must not hold up new UDP flows for good.
const JUST_BACK: Duration = Duration::from_secs(2);

impl Agent {
    /// Reads the results of the checks, and applies the states of the backends.
    pub(crate) fn update_backends(&mut self) {
        let Self { config, cluster, backends, data_plane, .. } = self;
        let liveness = &cluster.liveness;
        let state = cluster.state();
        if let Some(state) = &state {
            let has_quorum = cluster.consensus.as_ref().is_some_and(ConsensusClient::has_quorum);
            backends.cluster =
                cluster_view(config.running.node.id, state, has_quorum, &liveness.controller, &liveness.maps);
        }
        backends.checks = liveness.paths.results(&data_plane.desired, backends.policy.awaited());
        backends.checks.has_link_fault = liveness.controller.record().verdict.is_link_fault();
        for &peer in liveness.controller.faulty_peers().keys() {
            backends.checks.behind_faulty_links.extend(data_plane.desired.backends_on(peer));
        }

        let before = backends.step(&mut data_plane.desired, state.as_deref(), Time::now());
        data_plane.write_overlay(before.as_ref());
    }

    /// Prepares for a peer whose agent is back after it has missed changes of pools. That peer has served stateless flows by
    /// its old tables, so no owner knows them. They would move if they counted as new when it begins to forward them.
    pub(crate) fn expect_flows_of_late_peers(&mut self) {
        let now = Time::now();
        let controller = &self.cluster.liveness.controller;
        let is_back = |peer: &Peer| peer.state == PeerState::Alive && now - peer.since < JUST_BACK;
        let mut late = controller.outdated_peers(now);
        if late.any(|id| controller.detector().peers().get(&id).is_some_and(is_back))
            && let Err(error) = committed::expect_old_flows(&mut self.data_plane.maps, &self.data_plane.desired)
        {
            tracing::error!(
                "cannot pin the UDP flows of a peer with outdated tables, they may change backends: {}",
                with_causes(&error)
            );
        }
    }

    /// Updates the progress of draining backends, and sends the flows that are left on this node to its peers.
    pub(crate) fn update_drains(&mut self) {
        let Some(state) = self.cluster.state() else { return };
        let now = Time::now();
        let config = &self.config.running;
        let alive = self.cluster.liveness.maps.alive();
        let members = config.members.iter().map(|member| member.id);
        let peers: Vec<NodeId> = members.filter(|id| *id != config.node.id && alive.is_alive(id.0)).collect();
        let messaging = self.cluster.messaging.as_ref();
        let input = DrainInput {
            catalog: &self.data_plane.desired.catalog,
            overlay: &self.data_plane.desired.overlay,
            state: &state,
            me: config.node.id,
            peers: &peers,
            peer_flows: &|peer, name: &BackendName| messaging?.drain_counts().of(peer, &name.pool, &name.backend, now),
        };
        for event in self.backends.drains.step(&input, now) {
            self.events.publish(event);
        }

        let mut counts = DrainFlowCounts::default();
        for (name, flows) in self.backends.drains.own_counts() {
            counts.0.entry(name.pool.clone()).or_default().insert(name.backend.clone(), flows);
        }
        if let Some(messaging) = messaging.filter(|_| !counts.0.is_empty()) {
            messaging.send_drain_counts(config, &counts);
        }
    }

    /// Returns the names of the backends that this node does not reach, although the cluster uses them.
    pub(crate) fn unreached_backends(&self) -> Vec<String> {
        let mut names: Vec<String> = self.backends.policy.suspects().map(|(one, _)| one.name.to_string()).collect();
        names.sort_unstable();
        names
    }

    /// Returns a warning for each pool that a new configuration would bring into panic mode.
    pub(crate) fn panic_warnings(&self, next: &Config) -> impl Iterator<Item = String> {
        next.pools.iter().filter_map(|pool| {
            let share = self.backends.policy.panic_after(pool)?;
            let name = &pool.name;
            Some(format!(
                "{share} % of pool {name} would be healthy, since backends are down: panic mode would use those too"
            ))
        })
    }
}
