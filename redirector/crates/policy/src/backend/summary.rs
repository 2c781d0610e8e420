//! The backends, pools and services that are in an abnormal state, by name. Views, hooks and the outage log all use it.
//!
//! A service is *up* while the pool that serves it has a backend that gets new flows and passes the checks for this
//! service. That pool may be the backup. A backend that only this node does not reach still counts, since packets are
//! passed on. Backends that only panic mode uses do not count.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::ServiceId;
use super::decision::Decision;
use super::findings::Findings;
use super::input::PolicyInput;
use super::overlay::Overlay;
use super::record::{BackendPhase, BackendRecord, PoolMode, Rotation};
use crate::event::Event;

/// The result of one decision, without the healthy objects. Backends have names such as `web/b1`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendSummary {
    /// The configured backends that fail, or have not recovered yet.
    pub backends: BTreeMap<String, Trouble>,
    /// The backends of pools with `one_active`.
    roles: BTreeMap<String, Rotation>,
    /// The backends that work, but have another role than their pool needs.
    standbys: BTreeSet<String>,
    /// The pools in panic mode, with their healthy share in per cent.
    panics: BTreeMap<String, u8>,
    /// The services whose backup pools serve.
    on_backup: BTreeSet<String>,
    /// The services that are not up.
    pub down_services: BTreeSet<String>,
}

/// How the cluster treats a failed backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// This node does not reach it, and the cluster has not decided.
    Suspect,
    /// It is down like most of its pool, so it stays in the Maglev table.
    DownWithPool,
    /// It is down, and was taken out.
    Out,
}

impl BackendSummary {
    pub(super) fn new(input: &PolicyInput<'_>, decision: &Decision, findings: &Findings, overlay: &Overlay) -> Self {
        let catalog = input.catalog;
        let mut summary = Self::default();
        for (id, record) in &decision.records {
            if record.has_other_role() {
                summary.standbys.insert(catalog.backends[id].name.to_string());
            } else if let Some(trouble) = Trouble::of(record) {
                summary.backends.insert(catalog.backends[id].name.to_string(), trouble);
            }
            if matches!(record.rotation, Rotation::Active | Rotation::Fenced | Rotation::Paused) {
                summary.roles.insert(catalog.backends[id].name.to_string(), record.rotation);
            }
        }
        for (id, mode) in &decision.pool_modes {
            if let PoolMode::Panic { healthy_percent } = *mode {
                summary.panics.insert(catalog.pools[id].name.clone(), healthy_percent);
            }
        }
        for (&id, service) in &catalog.services {
            if overlay.on_backup.contains(&id) {
                summary.on_backup.insert(service.name.clone());
            }
            if !is_up(id, input, decision, findings, overlay) {
                summary.down_services.insert(service.name.clone());
            }
        }
        summary
    }

    /// Returns whether a backend is down for the whole cluster.
    pub fn is_down(&self, backend: &str) -> bool {
        self.backends.get(backend).is_some_and(|trouble| *trouble != Trouble::Suspect)
    }

    /// Returns whether a backend is a standby that responds, whether its server is a replica or a primary.
    pub fn is_standby(&self, backend: &str) -> bool {
        self.standbys.contains(backend)
    }

    /// Returns the events for the changes since an earlier summary. `is_configured` distinguishes a backend that has
    /// recovered from one that was removed.
    pub fn decisions_since(
        &self,
        before: &Self,
        is_configured: impl Fn(&str) -> bool,
        why_out: impl Fn(&str) -> String,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for (pool, &healthy_percent) in self.panics.iter().filter(|(pool, _)| !before.panics.contains_key(*pool)) {
            events.push(Event::PanicStarted { pool: pool.clone(), healthy_percent });
        }
        for pool in before.panics.keys().filter(|pool| !self.panics.contains_key(*pool)) {
            events.push(Event::PanicEnded { pool: pool.clone() });
        }

        for (backend, trouble) in &self.backends {
            if self.is_down(backend) && !before.is_down(backend) {
                events.push(Event::BackendDown(backend.clone()));
            }
            if *trouble == Trouble::Out && before.backends.get(backend) != Some(trouble) {
                events.push(Event::BackendEjected { backend: backend.clone(), reason: why_out(backend) });
            }
        }
        for backend in before.backends.keys() {
            if before.is_down(backend) && !self.is_down(backend) && is_configured(backend) {
                events.push(Event::BackendUp { backend: backend.clone(), is_standby: self.is_standby(backend) });
            }
        }
        if self.on_backup != before.on_backup {
            let services: Vec<String> = self.on_backup.iter().cloned().collect();
            events.push(if services.is_empty() { Event::BackupEnded } else { Event::OnBackup { services } });
        }
        events
    }

    /// Returns the changes of active backends since an earlier summary.
    pub fn switches_since(&self, before: &Self) -> Vec<Event> {
        let mut stopped = Vec::new();
        let mut started = Vec::new();
        for (backend, role) in &self.roles {
            let was_active = before.roles.get(backend) == Some(&Rotation::Active);
            match role {
                Rotation::Active if !was_active => started.push(Event::BackendActivated(backend.clone())),
                Rotation::Fenced if was_active => stopped.push(Event::BackendFenced(backend.clone())),
                Rotation::Paused if was_active => stopped.push(Event::BackendPaused(backend.clone())),
                _ => {}
            }
        }
        [stopped, started].concat()
    }
}

impl Trouble {
    fn of(record: &BackendRecord) -> Option<Self> {
        match record.phase() {
            BackendPhase::Removed => None,
            BackendPhase::Suspect => Some(Self::Suspect),
            _ if record.is_out_for_fault() => Some(Self::Out),
            _ => record.failure.map(|_| Self::DownWithPool),
        }
    }
}

fn is_up(
    service: ServiceId,
    input: &PolicyInput<'_>,
    decision: &Decision,
    findings: &Findings,
    overlay: &Overlay,
) -> bool {
    let own = input.catalog.services[&service].pool;
    let backup = input.catalog.pools[&own].backup.filter(|_| overlay.on_backup.contains(&service));
    input.catalog.backends_of(backup.unwrap_or(own)).any(|(id, _)| {
        let record = &decision.records[&id];
        // The cluster takes no backend out in these cases, so this node's own checks must count.
        let has_failed_alone =
            (input.committed.is_none() || findings.has_unverifiable_outage) && record.failure.is_some();
        record.is_serving() && !has_failed_alone && !findings.is_closed(id, service)
    })
}
