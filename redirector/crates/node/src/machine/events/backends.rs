//! Emits the events about backends and services, by comparing their state with the last published summary.
//!
//! A node that is removed, or reaches neither peers nor backends, reports that, and no failed backends.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_config::Config;
use redirector_ebpf::tables::names::kind;
use redirector_policy::backend::BackendId;
use redirector_policy::backend::record::BackendPhase;
use redirector_policy::backend::summary::{BackendSummary, Trouble};
use redirector_policy::event::{Detection, Event};
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;

use crate::eligibility::Reach;
use crate::{Context, MapTypes, Node};

/// How long the checks of healthy backends may still fail after this node's link is back.
const CHECK_RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Peers and backends that stop responding within this time are taken to have the same cause.
const SAME_FAULT_TIME: Duration = Duration::from_secs(1);

impl Node {
    pub(super) fn emit_backend_events(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let version = self.reconciler.running_version();
        if std::mem::replace(&mut self.published.version, version) != version {
            self.published.version_since = now;
        }

        let summary = self.backends.policy.summary().clone();
        let is_cut_off = self.update_cut_off(context, now);
        // A node that is cut off would blame healthy backends. Those that still fail afterwards get their events then.
        if !is_cut_off && let Some(decided) = self.new_verdicts(context, &summary, now) {
            let before = std::mem::replace(&mut self.published.backends, decided.clone());
            self.emit_backend_changes(context, &before, &decided, now);
        }
        self.emit_passive_ejections(context.desired, &summary);
        if !Arc::ptr_eq(&self.published.services, &summary) {
            let before = std::mem::replace(&mut self.published.services, summary.clone());
            summary.switches_since(&before).into_iter().for_each(|event| self.emit(event));
            self.emit_services_back(context.desired, &before, &summary);
            let services = self.new_down_services(context, &before, &summary, now);
            if !services.is_empty() {
                self.emit(Event::ServicesDown { services, is_local: is_cut_off });
            }
        }
    }

    /// Returns the summary for events about backends, if it has changed. If the last node reaches no backend, its
    /// suspects count as down here: it ejects none, so otherwise no hook would run.
    fn new_verdicts(
        &mut self,
        context: &Context<'_, impl MapTypes>,
        summary: &Arc<BackendSummary>,
        now: Time,
    ) -> Option<Arc<BackendSummary>> {
        let is_alone = self.backends.checks.is_isolated && self.controller.are_all_peers_overdue(context.liveness, now);
        let published = &mut self.published;
        if Arc::ptr_eq(&published.backends_source, summary) && (published.has_own_verdicts || !is_alone) {
            return None;
        }
        published.backends_source = summary.clone();
        // The first host that responds must not make the others count as up.
        let has_suspects = summary.backends.values().any(|trouble| *trouble == Trouble::Suspect);
        published.has_own_verdicts = is_alone || (published.has_own_verdicts && has_suspects);

        let mut decided = summary.clone();
        if published.has_own_verdicts {
            let troubles = Arc::make_mut(&mut decided).backends.values_mut();
            for trouble in troubles.filter(|trouble| **trouble == Trouble::Suspect) {
                *trouble = Trouble::DownWithPool;
            }
        }
        Some(decided)
    }

    /// Returns whether this node's link, or its removal, explains the checks that fail.
    fn update_cut_off(&mut self, context: &Context<'_, impl MapTypes>, now: Time) -> bool {
        let checks = &self.backends.checks;
        let hears_no_peer = self.controller.are_all_peers_overdue(context.liveness, now);
        // The checks of an unplugged node time out one after the other.
        let may_be_disconnected = hears_no_peer && checks.has_unconfirmed_timeout;
        let was_disconnected = now < self.published.disconnected_until;
        let is_unplugged = || hears_no_peer && (was_disconnected || !self.is_last_node(context, now));
        if checks.is_isolated && (checks.has_link_fault || is_unplugged()) {
            if !was_disconnected {
                self.emit(Event::Disconnected);
            }
            self.published.disconnected_until = now + CHECK_RECOVERY_TIME;
        } else if self.backends.policy.summary().backends.is_empty() {
            self.published.disconnected_until = Time::ZERO;
        }
        may_be_disconnected || now < self.published.disconnected_until || self.record().is_removed
    }

    /// Returns whether this node's link has worked since it lost its peers, and has no fault of its own now.
    fn is_last_node(&self, context: &Context<'_, impl MapTypes>, now: Time) -> bool {
        let peers = self.controller.links().iter();
        let heard_at = peers.map(|&(node, interface)| context.liveness.link_rx(node, interface).at.load()).max();
        let alone_since = Time::from_nanos(heard_at.unwrap_or(0)) + self.controller.timeout() + SAME_FAULT_TIME;
        let mut failed = self.backends.checks.failed.keys().filter_map(|id| context.desired.backends.get(&id.0));
        !matches!(self.links.reading().reach, Reach::NoCarrier | Reach::NoHost | Reach::Nothing)
            && failed.any(|backend| context.paths.alive_at(&backend.paths, None, now) > alone_since)
    }

    fn emit_backend_changes(
        &mut self,
        context: &Context<'_, impl MapTypes>,
        before: &BackendSummary,
        summary: &BackendSummary,
        now: Time,
    ) {
        let mut backends = keys_not_in(&summary.backends, &before.backends);
        backends.retain(|backend| !self.may_stop(context, backend, now));
        let last_seen = backends.iter().filter_map(|backend| self.backend_last_seen(context, backend, now)).min();
        if let Some(last_seen) = last_seen {
            let services = services_of_backends(context.config, &backends);
            let fault = Detection { last_seen_ms: last_seen.as_millis(), detected_at_ms: now.as_millis(), services };
            self.emit(Event::BackendsSuspected { backends, fault });
        }
        let events = summary.decisions_since(
            before,
            |backend| configured_backend(context.desired, backend).is_some(),
            |backend| self.why_out(context, backend).unwrap_or_else(|| "it fails the checks of other nodes".to_owned()),
        );
        for event in events {
            match &event {
                Event::BackendEjected { backend, .. } if self.may_stop(context, backend, now) => {}
                _ => self.emit(event),
            }
        }
        let recovered = keys_not_in(&before.backends, &summary.backends);
        if !recovered.is_empty() {
            self.emit(Event::BackendsRecovered(recovered));
        }
    }

    /// Returns whether a backend such as `web/b1` may stop without an incident: it is drained, or its node drains.
    fn may_stop(&self, context: &Context<'_, impl MapTypes>, name: &str, now: Time) -> bool {
        let drain = configured_backend(context.desired, name).and_then(|id| self.backends.drains.status(id, now));
        drain.is_some_and(|drain| drain.phase() != BackendPhase::Draining) || is_on_draining_node(context, name)
    }

    /// Returns this node's verdict on a backend such as `web/b1`, and the check that has failed. `None` if none has.
    fn why_out(&self, context: &Context<'_, impl MapTypes>, name: &str) -> Option<String> {
        let id = configured_backend(context.desired, name)?;
        let verdict = self.backends.checks.failed.get(&id)?;
        let check = context.paths.first_fault(&context.desired.backends[&id.0].paths)?;
        Some(format!("it is {verdict}, since {check}"))
    }

    fn emit_passive_ejections(&mut self, desired: &DesiredTables, summary: &BackendSummary) {
        let checks = &self.backends.checks;
        let reported = checks.ejected.keys().chain(checks.ejected_by_peers.keys()).copied();
        let ejected: BTreeSet<BackendId> = reported.filter(|id| desired.overlay.closed.contains_key(id)).collect();
        let before = std::mem::replace(&mut self.published.ejected, ejected.clone());
        for id in ejected.symmetric_difference(&before) {
            let Some(backend) = desired.catalog.backends.get(id).map(|spec| spec.name.to_string()) else { continue };
            // A backend that another check has taken out has its own events.
            if summary.backends.contains_key(&backend) || summary.is_standby(&backend) {
                continue;
            }
            if ejected.contains(id) {
                self.emit(Event::BackendEjected { backend, reason: "its passive check fails".to_owned() });
            } else {
                self.emit(Event::BackendUp { backend, is_standby: false });
            }
        }
    }

    fn emit_services_back(&mut self, desired: &DesiredTables, before: &BackendSummary, summary: &BackendSummary) {
        if !before.down_services.is_subset(&summary.down_services) {
            let back = before.down_services.difference(&summary.down_services).cloned();
            let (up, removed) = back.partition(|name| desired.registry.id(kind::SERVICE, name).is_some());
            self.emit(Event::ServicesBack { up, removed });
        }
    }

    /// Returns the services that have gone down, each with the time in ms at which it last worked.
    fn new_down_services(
        &self,
        context: &Context<'_, impl MapTypes>,
        before: &BackendSummary,
        summary: &BackendSummary,
        now: Time,
    ) -> BTreeMap<String, u64> {
        let mut services = BTreeMap::new();
        for service in summary.down_services.difference(&before.down_services) {
            // The running version may have taken the last working backend away, long after the others had failed.
            let last_seen =
                service_last_seen(context, service, now).unwrap_or_default().max(self.published.version_since);
            services.insert(service.clone(), last_seen.as_millis());
        }
        services
    }

    /// Returns when a backend such as `web/b1` last passed its checks. `None` if this node reaches it.
    fn backend_last_seen(&self, context: &Context<'_, impl MapTypes>, name: &str, now: Time) -> Option<Time> {
        let id = configured_backend(context.desired, name)?;
        let failed_at = self.backends.policy.records().get(&id)?.failure?.since;
        Some(context.paths.alive_at(&context.desired.backends[&id.0].paths, None, now).min(failed_at))
    }
}

fn is_on_draining_node(context: &Context<'_, impl MapTypes>, name: &str) -> bool {
    let Some((pool, backend)) = name.split_once('/') else { return false };
    let Some(state) = context.committed() else { return false };
    state.pools.get(pool).is_some_and(|pool| pool.last_resort.contains(backend))
}

/// Returns when a backend of a service's pool or of its backup last passed the checks for the service.
fn service_last_seen(context: &Context<'_, impl MapTypes>, name: &str, now: Time) -> Option<Time> {
    let desired = &*context.desired;
    let service = desired.registry.id(kind::SERVICE, name)? as u16;
    let own = desired.service_pools.get(&service)?;
    let pools = [own].into_iter().chain(desired.backups.get(own)).filter_map(|pool| desired.pools.get(pool));
    let backends = pools.flat_map(|pool| &pool.members).filter_map(|member| desired.backends.get(&member.id));
    backends.map(|backend| context.paths.alive_at(&backend.paths, Some(service), now)).max()
}

fn configured_backend(desired: &DesiredTables, name: &str) -> Option<BackendId> {
    let id = desired.registry.id(kind::BACKEND, name)? as u16;
    desired.backends.contains_key(&id).then_some(BackendId(id))
}

fn keys_not_in<V>(one: &BTreeMap<String, V>, other: &BTreeMap<String, V>) -> Vec<String> {
    one.keys().filter(|key| !other.contains_key(*key)).cloned().collect()
}

/// Returns the services whose pools have one of these backends.
fn services_of_backends(config: &Config, backends: &[String]) -> Vec<String> {
    let pools: HashSet<&str> = backends.iter().filter_map(|backend| Some(backend.split_once('/')?.0)).collect();
    let touched = config.services.iter().filter(|service| {
        pools.contains(service.pool.as_str()) || service.canary.as_ref().is_some_and(|it| pools.contains(&*it.pool))
    });
    touched.map(|service| service.name.clone()).collect()
}
