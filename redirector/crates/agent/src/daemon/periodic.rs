//! The agent's own periodic tasks. They run on the node's timers.

use redirector_base::clock::TimeExt as _;
use redirector_base::systemd;
use redirector_dataplane::network::next_hops;
use redirector_node::{Input, Timer};
use redirector_policy::event::Event;
use redirector_types::time::Time;

use super::{Agent, respond};
use crate::change::Proposer;
use crate::dns::DnsUpdate;
use crate::member::RESPONDING;
use crate::reconcile::installer::DataPlane;
use crate::upgrade::{Ending, NodeReadiness};

impl Agent {
    pub(super) async fn run_periodic_tasks(&mut self, timer: Timer) {
        match timer {
            Timer::Tick => {
                self.drills.update(&self.cluster, &self.event_log);
                self.update_membership();
                self.update_last_resorts();
                if self.cluster.node.backends().drains.awaits_first_counts(Time::now()) {
                    self.poll_flow_scan();
                }
                self.host_repair.run(&mut self.data_plane, self.vips.as_mut()).await;
            }
            Timer::Check => self.run_checks().await,
            Timer::Repair => self.run_repairs(),
            Timer::Verify => self.next_hop_verifier.verify(&self.cluster.node, &self.data_plane.desired).await,
            Timer::Refresh => self.data_plane.refresh_next_hops().await,
        }
    }

    /// Keeps the backends on a node reachable while it joins or leaves.
    fn update_membership(&mut self) {
        let own = self.cluster.followed().and_then(|state| state.members.get(&self.config.running.node.id));
        // Wait for the drain: until then, this node gets packets of other hosts' flows, which its kernel would reset.
        let has_left = self.cluster.node.record().is_removed && own.is_none_or(|own| own.drained);
        if self.data_plane.note_membership(self.cluster.node.controller().peers_in(&RESPONDING), has_left) {
            self.cluster.handle(Input::InterfacesChanged);
        }
    }

    async fn run_checks(&mut self) {
        systemd::watchdog();
        self.host.breakers.check_timeouts();
        // During a change, the maps may have a newer configuration than the state that they are compared with.
        let is_settled = !self.is_busy();
        if is_settled {
            self.propose_as_leader().await;
            if self.data_plane.check_routes(&self.event_log).await {
                self.cluster.handle(Input::InterfacesChanged);
            }
        }

        self.check_host().await;
        self.update_upgrade();
        self.cluster.check_refusal();
        self.cluster.update_peer_versions(&self.config.running, &self.event_log);
        if let Some(vips) = &mut self.vips {
            vips.set_reported_macs(self.cluster.reported_macs());
        }
        self.log_events();
        self.cluster.log_counters(&mut self.counters);
        self.data_plane.log_counters(&mut self.counters);
        if self.history.awaits_redundancy(&self.cluster.node) && self.is_redundant() {
            self.history.publish(Event::Redundant);
        }
        self.history.save_if_due(&self.cluster.node);
        self.history.update_incident_log(&self.config.running, &self.cluster);

        if is_settled {
            self.check_restart();
        }
    }

    /// Samples this host's links, counters and flows, and repairs its filter and its programs.
    async fn check_host(&mut self) {
        let known_hosts = self.cluster.known_hosts();
        if self.host.link_watch.poll_host(&self.config.running, &self.data_plane.desired, &known_hosts).await {
            self.cluster.handle(Input::AddressesStale);
        }
        next_hops::check_permanent_peers(&mut self.data_plane.maps, &self.data_plane.desired);
        self.data_plane.resets.update(&self.cluster.node.backends().checks);
        let DataPlane { desired, maps, .. } = &self.data_plane;
        self.host_watch.update(&self.config.running, desired, maps, self.data_plane.mode()).await;
        self.port_usage.update(&self.config.running, desired, &self.flow_scans.last);
        self.data_plane.check_host_filter().await;
        self.poll_flow_scan();
        if let Some(frames) = self.host.frames() {
            self.data_plane.check_programs(&frames, &self.event_log).await;
        }
    }

    fn poll_flow_scan(&mut self) {
        if let Some(scan) = self.flow_scans.poll(&self.config.running, &self.data_plane, &self.cluster) {
            self.cluster.handle(Input::FlowsScanned(Box::new(scan)));
        }
    }

    /// Proposes to abort failed canaries, and new backends from DNS.
    async fn propose_as_leader(&mut self) {
        let Self { config, cluster, data_plane, dns, last_abort, event_log, .. } = self;
        Proposer { config, cluster, data_plane }.check_canaries(last_abort, event_log).await;
        DnsUpdate { dns, config, data_plane }.run(cluster.consensus.as_ref()).await;
    }

    fn is_redundant(&self) -> bool {
        self.consensus_status(&self.config_response()).is_some_and(|status| status.redundant)
    }

    fn update_last_resorts(&mut self) {
        if let Some(vips) = &mut self.vips
            && vips.update_last_resorts(self.config.running.node.id, self.cluster.transport())
        {
            self.cluster.handle(Input::AddressesStale);
        }
    }

    /// Takes this node's next step of a rolling upgrade.
    fn update_upgrade(&mut self) {
        let state = self.cluster.state().unwrap_or_default();
        if !self.upgrade.is_due(&state) {
            return;
        }
        let readiness = NodeReadiness {
            facts: self.facts(),
            report: self.member_report(),
            cluster: &self.cluster,
            data_plane: &self.data_plane,
            floating: self.floating_status(),
            is_redundant: self.is_redundant(),
            is_attached: self.host.is_attached,
        };
        let condition = readiness.condition(&state);
        let packet_test = readiness.packet_test(&state);
        self.upgrade.update(&state, condition, packet_test);
    }

    /// Schedules a restart of the agent if an upgrade or a first peer needs one. XDP keeps forwarding.
    fn check_restart(&mut self) {
        if let Some(guard) = self.upgrade.restart() {
            self.ending = Some(guard);
        } else if self.cluster.lacks_messaging(&self.config.running) {
            // A node that has served alone gets its transport only at a start.
            self.ending = Some(Ending::restart());
        }
    }

    fn run_repairs(&mut self) {
        // Consensus and flow sync get their transport only at the start.
        if self.cluster.has_port_become_free() {
            self.ending.get_or_insert_with(Ending::restart);
        }
        if self.is_unsaved {
            self.save();
        }
        if Time::now() >= self.status_cache_due {
            self.status_cache_due = respond::refresh_cache(self);
        }
    }
}
