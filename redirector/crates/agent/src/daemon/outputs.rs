//! Executes the outputs of the [`Node`](redirector_node::Node), a state machine without I/O, and feeds results back.

use std::collections::BTreeMap;

use anyhow::Result;
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_dataplane::maps::held_vips;
use redirector_dataplane::maps::peers::LivenessMaps;
use redirector_dataplane::maps::{Maps, ReasonCounts, install};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::names::kind;
use redirector_health::host::interfaces;
use redirector_health::rates;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_node::flow_sync::FlowSync;
use redirector_node::{CommittedState, Context, DueMeasurements, Input, MapTypes, Measurement, Output};
use redirector_policy::event::Event;
use redirector_policy::state::ClusterState;
use redirector_types::node::{self, NodeId};
use redirector_types::time::Time;

use super::Agent;
use crate::member::Cluster;
use crate::member::raft_client::{ConsensusClient, LogLoss};
use crate::reconcile::installer::DataPlane;
use crate::vip;

struct KernelMaps;

impl MapTypes for KernelMaps {
    type Cluster = Maps;
    type Liveness = LivenessMaps;
}

impl Agent {
    /// Carries out the node's outputs until it has none left.
    pub(super) async fn execute_outputs(&mut self) {
        while let Some(output) = self.poll_output() {
            if let Some(result) = self.execute(output).await {
                self.cluster.handle(result);
            }
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        let is_busy = self.is_busy();
        let Cluster { node, liveness, messaging, consensus, .. } = &mut self.cluster;
        let mut context = Context::<KernelMaps> {
            config: &self.config.running,
            running: self.config.running_version(),
            desired: &mut self.data_plane.desired,
            tables: &mut self.data_plane.maps,
            liveness: &liveness.maps,
            paths: &mut liveness.paths.states,
            flow_sync: messaging.as_mut().map(|messaging| messaging as &mut dyn FlowSync),
            raft: consensus.as_ref().map(ConsensusClient::view),
            is_busy,
        };
        node.poll_output(&mut context, Time::now())
    }

    /// Carries out an output, and returns its result if it has one. Outputs for a part that does not run are dropped.
    async fn execute(&mut self, output: Output) -> Option<Input> {
        let consensus = self.cluster.consensus.as_ref();
        match output {
            Output::ReadState => return self.read_state().map(Input::State),
            Output::ApplyMembers(state) => return self.apply_members(&state),
            Output::Install(state) => return Some(Input::Installed(self.install_committed(&state).await)),
            Output::RestoreRemovedBackends(state) => return self.restore_removed_backends(&state).await,
            Output::ConfigureChecks => return Some(Input::ChecksConfigured(self.configure_checks())),
            Output::UpdateInterfaces => return self.update_interfaces().await,
            Output::Measure(due) => return Some(Input::Measured(Box::new(self.measure(due)))),
            Output::SendPings(pings) => {
                return Some(Input::PingsSent(self.host.link_watch.send(pings, &self.data_plane.desired)));
            }
            Output::Report(report) => return (!consensus?.handle().report(*report)).then_some(Input::ReportFailed),
            Output::CollectGarbage(scan) => {
                return self.data_plane.collect_garbage(&scan).then_some(Input::TablesChanged);
            }

            Output::ShedLevel(level) => self.host.load_shedder.write(&self.data_plane.maps, level),
            Output::LossyLink(is_lossy) => self.cluster.liveness.paths.set_lossy_link(is_lossy),
            Output::Revert(revert) => {
                let before = self.proposer().revert_unconfirmed(revert)?;
                if let Err(error) = self.begin_local_revert(before).await {
                    tracing::error!("cannot revert on this node: {}", with_causes(&error));
                }
            }
            Output::WriteOverlay(before) => self.data_plane.write_overlay(before.as_deref()),
            Output::StateApplied(problem) => {
                consensus?.publish_progress(self.cluster.node.reconciler(), problem);
                self.proposer().propose_lost_version();
            }
            Output::ReadNextHops => self.data_plane.read_next_hops().await,
            Output::ConfigurePlanner => self.proposer().update_consensus(),
            Output::ConfigureAddresses => self.configure_vips().await,
            Output::PublishStates => self.publish_states().await,
            Output::Unserved(addresses) => self.vips.as_mut()?.set_unserved(addresses).await,
            Output::View(view) => self.update_vip_view(*view).await,
            Output::FlowReport(report) => {
                self.cluster.messaging.as_ref()?.send_flow_report(&self.config.running, &report)
            }
            Output::AgentActivity(activity) => consensus?.handle().set_agent_activity(activity),
            Output::Resign => consensus?.resign(),
            Output::Refetch(from) => consensus?.handle().refetch(from),
            Output::Event(event) => self.publish(event),
            Output::Timer(timer) => self.run_periodic_tasks(timer).await,
        }
        None
    }

    fn read_state(&mut self) -> Option<CommittedState> {
        if let Some(consensus) = &self.cluster.consensus
            && let Some(loss) = consensus.log_loss(self.cluster.node.reconciler())
        {
            self.cluster.handle(Input::LogLost);
            if loss == LogLoss::RunningVersion {
                self.config.propose_again();
            }
        }
        let Some(state) = self.cluster.state() else {
            self.publish_node_names(self.config.running.names());
            self.form_cluster_of_one();
            return None;
        };

        let saved = &self.config.saved;
        // While the log is replayed, an old state must not replace newer DNS answers or managed objects.
        let is_current = saved.has_committed(state.config.version) && state.managed.revision >= saved.managed.revision;
        Some(CommittedState {
            lacks_running_version: self.config.is_lost(&state.config.content.text),
            has_new_additions: is_current && (saved.resolved != state.resolved || saved.managed != state.managed),
            state,
        })
    }

    fn apply_members(&mut self, state: &ClusterState) -> Option<Input> {
        self.publish_node_names(state.all_names());
        self.cluster.connect_members(&self.config.running);
        if state.heartbeat_keys == self.config.saved.heartbeat_keys {
            return None;
        }
        self.config.saved.heartbeat_keys = state.heartbeat_keys;
        if self.config.saved.is_committed {
            self.save();
        }
        Some(Input::TablesChanged)
    }

    async fn restore_removed_backends(&mut self, state: &ClusterState) -> Option<Input> {
        let running = self.config.with_resolved();
        let complete =
            self.cluster.node.reconciler().with_removed_backends(state, &running, &self.data_plane.desired)?;
        // Add the removed backends, then remove them again, as the peers did. The maps keep them for their open flows.
        for config in [complete, running.into_owned()] {
            if let Err(error) = self.install_variant(&config, state).await {
                tracing::error!("cannot serve the flows of removed backends: {}", with_causes(&error));
            }
        }
        Some(Input::TablesChanged)
    }

    fn configure_checks(&mut self) -> Result<()> {
        self.cluster.configure(&self.config, &self.data_plane.desired)?;
        self.unchecked_since = None;
        Ok(())
    }

    async fn update_interfaces(&mut self) -> Option<Input> {
        match self.install_for_changed_interfaces().await {
            Ok(has_changed) => has_changed.then_some(Input::TablesChanged),
            Err(error) => {
                tracing::error!("cannot use the changed interfaces of this host, will retry: {}", with_causes(&error));
                None
            }
        }
    }

    fn measure(&mut self, due: DueMeasurements) -> Measurement {
        let Self { config, data_plane, host, cluster, .. } = self;
        rates::sample(&mut host.rates, &data_plane.maps, cluster.node.shedder().load().percent());
        let of_host = host
            .measure(due, &config.running, data_plane, cluster.messaging.as_ref(), || cluster.preferred_link_replies());
        Measurement {
            result_changes: self.cluster.liveness.paths.result_changes(),
            served_packets: if self.cluster.node.record().is_isolated { self.served_packets() } else { 0 },
            is_attracting_clients: self.cluster.node.record().is_leaving().then(|| self.may_attract_clients()),
            turn: self.upgrade.report(),
            ..of_host
        }
    }

    /// Returns the total of the packets that XDP has sent to backends; 0 if the map cannot be read.
    fn served_packets(&self) -> u64 {
        ReasonCounts::read(&self.data_plane.maps).sum([Reason::Served, Reason::Delivered])
    }

    /// Returns whether this node may have a route to a VIP, or may hold one. It may if the maps cannot be read.
    fn may_attract_clients(&self) -> bool {
        self.vips.as_ref().is_none_or(vip::Vips::announces)
            || !held_vips::held(&self.data_plane.maps).is_ok_and(|held| held.is_empty())
    }

    async fn configure_vips(&mut self) {
        self.set_links(interfaces::read(&self.config.running).await);
        let links = self.host.links.as_ref();
        let desired = &self.data_plane.desired;
        self.host.link_watch.configure(&mut self.cluster.node, &self.config.running, desired, links).await;
        if let Some(vips) = &mut self.vips {
            let committed = self.cluster.followed().map(|state| &**state);
            vips.configure(&self.config.running, committed, links).await;
            if let Some(links) = links {
                vips.announce_on_changed_interfaces(&desired.host_interfaces, links);
            }
        }
    }

    fn publish(&mut self, mut event: Event) {
        // The cause may be a setting of this host, which the node does not know.
        if let Event::LinkFaulty { cause } = &mut event {
            *cause = self.facts().link_problem(&self.link_facts()).map(|problem| problem.cause);
        }
        self.history.publish(event);
    }

    async fn publish_states(&mut self) {
        self.cluster.publish_unreachable_agents();
        self.log_events();
        if let Some(vips) = &mut self.vips {
            let down_services = &self.cluster.node.backends().policy.summary().down_services;
            vips.update_withdrawn_routes(&self.config.running, down_services, &self.event_log).await;
        }
    }

    async fn update_vip_view(&mut self, view: ClusterLiveness) {
        if let Some(vips) = &mut self.vips {
            self.cluster.notify_vip_thread(vips.handle(), self.config.running.node.id, &view);
            vips.view(view).await;
        }
    }

    /// Lets log lines and commands use these names of nodes.
    fn publish_node_names(&mut self, mut names: BTreeMap<NodeId, String>) {
        let own = &self.config.running.node;
        names.entry(own.id).or_insert_with(|| own.name.clone());
        let DataPlane { maps, desired, .. } = &mut self.data_plane;
        add_former_names(&mut names, &desired.registry.of(kind::NODE));
        if let Err(error) = install::node_names(maps, &mut desired.registry, &names) {
            tracing::error!("cannot write the names of nodes: {}", with_causes(&error));
        }
        node::set_names(&names);
    }
}

/// Keeps the name of a removed node, until another node gets its id or its name. Old events refer to that node, and its
/// agent may still try to connect.
fn add_former_names(names: &mut BTreeMap<NodeId, String>, former: &[(u32, &str)]) {
    for &(id, name) in former {
        if let Ok(id) = u8::try_from(id)
            && names.values().all(|current| current != name)
        {
            names.entry(NodeId(id)).or_insert_with(|| name.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_keeps_its_name_until_its_id_or_name_is_reused() {
        let mut names = BTreeMap::from([(NodeId(1), "north".to_owned()), (NodeId(2), "south".to_owned())]);
        add_former_names(&mut names, &[(1, "north"), (2, "east"), (3, "west"), (4, "south")]);
        assert_eq!(names.into_values().collect::<Vec<_>>(), ["north", "south", "west"]);
    }
}
