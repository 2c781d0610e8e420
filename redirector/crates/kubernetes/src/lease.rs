//! Elects the pod that runs the controller, by a Lease.
//!
//! Only a pod whose agent has a quorum leads. So a Lease without a leader also shows that no quorum reaches the API
//! server. Two leaders for a moment are harmless, since each change names the revision that it is based on.
//!
//! A leader that cannot work releases the Lease, so that its successor need not wait for the expiry.
//!
//! All times are measured by the observer, so the clocks of the hosts may differ.

use std::cell::Cell;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::{sleep, timeout};

use crate::agent::Agent;
use crate::api::{self, FailureLog};
use crate::installation::{INCOMPLETE, Pod};

/// Time between two requests of a pod.
pub(crate) const POLL: Duration = Duration::from_secs(1);

/// The same for a pod without an agent, while another pod leads. A large cluster has many of these.
const IDLE_POLL: Duration = Duration::from_secs(4);

/// Time without a renewal after which another pod takes the Lease.
const DURATION: Duration = Duration::from_secs(5);

/// Time without a renewal after which a leader releases the Lease. It keeps it during a brief election of the agents.
const RELEASE_DELAY: Duration = Duration::from_millis(1500);

/// An agent that takes longer to respond counts as frozen.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a leader that has resigned leaves the Lease to the other pods.
const RESIGNATION_TIME: Duration = Duration::from_secs(5);

/// A pod does not resign again until its fault has been absent for this long. All Nodes may have the same one.
const FAULT_LIFETIME: Duration = Duration::from_secs(120);

/// Time without a leader after which the cluster counts as having none. An election of the agents takes less.
const VACANCY_TIMEOUT: Duration = Duration::from_secs(15);

/// End of the identity of a [`Role::Reporter`].
const REPORTER_SUFFIX: &str = " (no quorum)";

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Role {
    #[default]
    Standby,
    /// It holds the Lease, and its agent can commit changes.
    Leader,
    /// It holds the Lease while no pod can lead, and only writes Events.
    Reporter,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaseState {
    pub(crate) role: Role,
    /// Whether any pod leads, as far as this one knows.
    pub(crate) has_leader: bool,
    /// How long no leader has renewed the Lease, while this pod could read it.
    pub(crate) vacant_for: Duration,
}

pub(crate) struct Election {
    leases: Api<Lease>,
    name: String,
    node: String,
    is_eligible: Cell<bool>,
    is_deleted: Cell<bool>,
    resigned_at: Cell<Option<Instant>>,
    /// When this pod last wanted to resign.
    faulty_at: Cell<Option<Instant>>,
    state: Cell<LeaseState>,
}

/// What this pod has seen of the Lease.
struct History {
    last: Option<LeaseSpec>,
    changed_at: Instant,
    vacant_since: Instant,
    has_leader: bool,
}

impl Election {
    pub(crate) fn new(client: &Client, pod: &Pod) -> Self {
        Self {
            leases: Api::namespaced(client.clone(), &pod.namespace),
            name: pod.release.clone(),
            node: pod.node.clone(),
            is_eligible: Cell::new(false),
            is_deleted: Cell::new(false),
            resigned_at: Cell::default(),
            faulty_at: Cell::default(),
            state: Cell::default(),
        }
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    pub(crate) fn state(&self) -> LeaseState {
        self.state.get()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.get()
    }

    /// Sets whether the agent on this host belongs to the cluster. An agent of a former cluster may have a quorum too.
    pub(crate) fn set_eligible(&self, is_eligible: bool) {
        self.is_eligible.set(is_eligible);
    }

    /// Hands the Lease over because this Node may be faulty. Returns false if this pod has already resigned for that fault.
    pub(crate) fn resign(&self) -> bool {
        let now = Instant::now();
        let is_new_fault = self.faulty_at.replace(Some(now)).is_none_or(|at| now - at >= FAULT_LIFETIME);
        if is_new_fault {
            self.resigned_at.set(Some(now));
        }
        is_new_fault
    }

    /// Takes part in the election. `sockets` is the directory of the agent's socket.
    pub(crate) async fn run(&self, sockets: &Path) -> Infallible {
        let mut history = History::new(Instant::now());
        let mut failures = FailureLog::default();
        loop {
            let agent = timeout(AGENT_TIMEOUT, Agent::find(sockets)).await.ok().and_then(Result::ok);
            let has_quorum = agent.as_ref().is_some_and(|(_, status)| status.has_quorum);
            let result = self.campaign(self.wanted_role(has_quorum), &mut history).await;
            failures.record(&result);

            let role = match result {
                Ok(role) => role,
                Err(_) => {
                    // The leader cannot renew the Lease either while the API server is down.
                    history.vacant_since = Instant::now();
                    if history.changed_at.elapsed() < DURATION { self.state().role } else { Role::Standby }
                }
            };
            self.state.set(LeaseState {
                role,
                has_leader: history.has_leader,
                vacant_for: history.vacant_since.elapsed(),
            });

            if let (Some((agent, _)), Ok(_)) = (&agent, &result) {
                // The next round notices an agent that has stopped.
                let _ = agent.heartbeat().await;
            }
            sleep(if agent.is_none() && history.has_leader { IDLE_POLL } else { POLL }).await;
        }
    }

    fn wanted_role(&self, has_quorum: bool) -> Role {
        // A request to the API server may outlast the resignation, so the role must have changed too.
        let is_resigning = |at: Instant| at.elapsed() < RESIGNATION_TIME || self.state().role == Role::Leader;
        if self.resigned_at.get().is_some_and(is_resigning) {
            return Role::Standby;
        }
        self.resigned_at.set(None);
        if has_quorum && self.is_eligible.get() { Role::Leader } else { Role::Reporter }
    }

    /// Takes, renews or releases the Lease. Returns the role that this pod has then.
    async fn campaign(&self, wanted: Role, history: &mut History) -> Result<Role> {
        let lease = api::request(self.leases.get_opt(&self.name)).await;
        let lease = lease.context("cannot read the Lease")?;
        self.is_deleted.set(lease.is_none());
        let mut lease = lease.context(INCOMPLETE)?;
        history.observe(lease.spec.take().unwrap_or_default(), Instant::now());

        let identity = format!("{}{}", self.node, if wanted == Role::Reporter { REPORTER_SUFFIX } else { "" });
        let (holder_identity, role) = if history.is_available(&identity, wanted, Instant::now()) {
            (Some(identity), wanted)
        } else if history.is_abandoned_by(&self.node, Instant::now()) {
            (None, Role::Standby)
        } else {
            return Ok(Role::Standby);
        };

        lease.spec = Some(LeaseSpec {
            holder_identity,
            lease_duration_seconds: Some(DURATION.as_secs() as i32),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        let written = api::request(self.leases.replace(&self.name, &PostParams::default(), &lease)).await;
        history.observe(written.context("cannot write the Lease")?.spec.unwrap_or_default(), Instant::now());
        Ok(role)
    }
}

/// Follows the election, and takes no part in it.
pub(crate) struct Observer {
    leases: Api<Lease>,
    name: String,
    history: History,
}

impl Observer {
    pub(crate) fn new(client: &Client, pod: &Pod) -> Self {
        let leases = Api::namespaced(client.clone(), &pod.namespace);
        Self { leases, name: pod.release.clone(), history: History::new(Instant::now()) }
    }

    /// Reads the Lease, and returns whether it has had no leader for longer than an election takes.
    pub(crate) async fn is_vacant(&mut self) -> Result<bool> {
        let lease = api::request(self.leases.get(&self.name)).await.context("cannot read the Lease");
        // The leader cannot renew the Lease either while the API server is down.
        let lease = lease.inspect_err(|_| self.history.vacant_since = Instant::now())?;
        self.history.observe(lease.spec.unwrap_or_default(), Instant::now());
        Ok(self.history.vacant_since.elapsed() >= VACANCY_TIMEOUT)
    }
}

impl History {
    fn new(now: Instant) -> Self {
        Self { last: None, changed_at: now, vacant_since: now, has_leader: false }
    }

    fn observe(&mut self, spec: LeaseSpec, now: Instant) {
        let before = self.last.replace(spec);
        // The first value may be hours old.
        let is_renewed = before.is_some() && before != self.last;
        if before != self.last {
            self.changed_at = now;
        }
        if is_renewed && self.holder().is_some_and(|holder| !holder.ends_with(REPORTER_SUFFIX)) {
            self.vacant_since = now;
            self.has_leader = true;
        } else if now - self.vacant_since >= VACANCY_TIMEOUT {
            self.has_leader = false;
        }
    }

    fn holder(&self) -> Option<&str> {
        self.last.as_ref()?.holder_identity.as_deref()
    }

    fn is_abandoned_by(&self, node: &str, now: Instant) -> bool {
        self.holder() == Some(node) && now - self.changed_at >= RELEASE_DELAY
    }

    fn is_available(&self, identity: &str, wanted: Role, now: Instant) -> bool {
        let is_free = self.holder().is_none_or(|holder| holder == identity) || now - self.changed_at >= DURATION;
        match wanted {
            Role::Leader => is_free || self.holder().is_some_and(|holder| holder.ends_with(REPORTER_SUFFIX)),
            Role::Reporter => is_free && now - self.vacant_since >= VACANCY_TIMEOUT,
            Role::Standby => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_by(holder: &str) -> LeaseSpec {
        LeaseSpec { holder_identity: Some(holder.to_owned()), ..LeaseSpec::default() }
    }

    #[test]
    fn reporter_comes_last_and_does_not_end_a_vacancy() {
        let start = Instant::now();
        let mut history = History::new(start);
        history.observe(held_by("n1"), start);
        assert!(!history.has_leader && !history.is_available("n2", Role::Leader, start));
        assert!(history.is_available("n2", Role::Leader, start + DURATION));
        assert!(!history.is_available("n2", Role::Reporter, start + DURATION));

        let later = start + VACANCY_TIMEOUT;
        history.observe(held_by(&format!("n3{REPORTER_SUFFIX}")), later);
        assert_eq!(history.vacant_since, start);
        assert!(history.is_available("n2", Role::Leader, later) && !history.is_available("n2", Role::Reporter, later));

        history.observe(held_by("n2"), later);
        assert!(history.has_leader);
    }
}
