//! Waits until draining backends are safe to stop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use redirector_agent::DrainStatus;
use redirector_base::clock::TimeExt as _;
use redirector_policy::backend::record::BackendPhase;
use redirector_types::time::Time;

use super::Deadline;
use super::targets::is_named;
use crate::api::Client;
use crate::api::view::{Backend, Drain, PoolFilter};
use crate::cli::agent::NodeAgent;
use crate::cli::outcome::Outcome;
use crate::cli::output::{duration, print_line};
use crate::cli::wait::poll_agent;

/// If some connections are untracked, all nodes must count no flow for this long. An active connection sends a packet
/// within this time, and is then tracked.
const QUIET: Duration = Duration::from_secs(5);

/// With `force`, it does not wait for idle connections that no node tracks.
pub(super) fn wait_until_drained(
    agent: &NodeAgent,
    names: BTreeSet<String>,
    deadline: Deadline,
    force: bool,
    outcome: &mut Outcome,
) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let mut wait = Wait::new(&names);
    let mut has_warned = false;
    let check = |statuses| {
        let now = Time::now();
        wait.update(statuses, now)?;
        if wait.pending.is_empty() {
            return Ok(Some(()));
        }
        let Some(time) = wait.only_untracked_for(now) else { return Ok(None) };
        let doubt = format!(
            "cannot know for {} whether {} has idle connections that no node tracks",
            duration(time.as_millis() as u64),
            wait.names()
        );
        // By default, such connections may resume for two hours. If the wait would fail before that anyway, fail now.
        let would_fail = deadline.is_fatal && now + time > deadline.at;
        ensure!(force || !would_fail, "{doubt}: check `ss -t` there, and go on with --force or --timeout");
        if !std::mem::replace(&mut has_warned, true) {
            outcome.warn([doubt]);
        }
        Ok(force.then_some(()))
    };
    if poll_agent(agent.client(), deadline.time_left(), |client| read(client, &names), check)?.is_some() {
        return Ok(());
    }
    wait.pending.iter().try_for_each(|(name, status)| {
        let why = status.as_ref().map_or_else(|| "its flows are not counted yet".to_owned(), DrainStatus::why);
        deadline.expire(name, &format!("{why}. `redirector get backends {name}` shows the progress"), outcome)
    })
}

/// Returns the progress of those backends that drain.
fn read(client: &Client, names: &BTreeSet<String>) -> Result<BTreeMap<String, DrainStatus>> {
    let drains: Vec<Drain> = client.get("/v1/drains")?;
    let backends: Vec<Backend> =
        client.get(&PoolFilter::around(names.iter().map(String::as_str)).route("/v1/backends"))?;
    Ok(names.iter().filter_map(|name| Some((name.clone(), status_of(name, &drains, &backends)?))).collect())
}

/// Returns the progress of a backend. One with a DNS name is drained when all its addresses are.
fn status_of(name: &str, drains: &[Drain], backends: &[Backend]) -> Option<DrainStatus> {
    let drains: Vec<&Drain> = drains.iter().filter(|drain| is_named(name, &drain.pool, &drain.name)).collect();
    // The finished drain of a former address must not count while that of the current one has not begun.
    let current =
        backends.iter().find(|backend| backend.address.is_some() && is_named(name, &backend.pool, &backend.name));
    if current.is_some_and(|current| drains.iter().all(|drain| drain.name != current.name)) {
        return None;
    }
    let statuses = drains.into_iter().map(|drain| &drain.status);
    statuses.max_by_key(|status| (status.phase() == BackendPhase::Draining, status.flows)).cloned()
}

/// The backends that are not drained yet.
struct Wait {
    /// Their last progress. `None` until the agent lists the drain, shortly after it has applied the change.
    pending: BTreeMap<String, Option<DrainStatus>>,
    /// The time since which no node has counted a flow on them.
    quiet_since: Option<Time>,
}

impl Wait {
    fn new(names: &BTreeSet<String>) -> Self {
        Self { pending: names.iter().map(|name| (name.clone(), None)).collect(), quiet_since: None }
    }

    fn names(&self) -> String {
        Vec::from_iter(self.pending.keys().map(String::as_str)).join(" or ")
    }

    /// Records the progress, and prints the backends that are drained now.
    fn update(&mut self, mut statuses: BTreeMap<String, DrainStatus>, now: Time) -> Result<()> {
        for (name, before) in std::mem::take(&mut self.pending) {
            match statuses.remove(&name) {
                Some(status) if status.phase() != BackendPhase::Draining => {
                    print_line(format!("{name} is drained: {}", status.why()))?;
                }
                None if before.is_some() => bail!("{name} is no longer draining: it was undrained or removed"),
                status => drop(self.pending.insert(name, status)),
            }
        }
        let has_no_flow = |status: &DrainStatus| status.flows == 0 && status.unreported_nodes.is_empty();
        let is_quiet = self.pending.values().all(|status| status.as_ref().is_some_and(has_no_flow));
        self.quiet_since = is_quiet.then(|| self.quiet_since.unwrap_or(now));
        Ok(())
    }

    /// Returns how long the drains still last, if they wait for nothing but idle connections that no node tracks.
    fn only_untracked_for(&self, now: Time) -> Option<Duration> {
        if now - self.quiet_since? < QUIET {
            return None;
        }
        let mut longest_ms = 0;
        for status in self.pending.values().flatten() {
            // The pool's `drain_timeout` ends the drain too.
            longest_ms = longest_ms.max(status.untracked_for_ms?.min(status.timeout_in_ms.unwrap_or(u64::MAX)));
        }
        Some(Duration::from_millis(longest_ms))
    }
}

#[cfg(test)]
mod tests {
    use redirector_types::node::NodeId;

    use super::*;

    const TWO_HOURS: Duration = Duration::from_secs(7_200);

    fn tracked(flows: u64) -> DrainStatus {
        DrainStatus {
            flows,
            flows_here: 0,
            unreported_nodes: Vec::new(),
            is_empty: false,
            untracked_for_ms: None,
            timeout_in_ms: None,
            action: None,
            is_over: false,
            is_out: false,
        }
    }

    fn untracked(flows: u64) -> DrainStatus {
        DrainStatus { untracked_for_ms: Some(TWO_HOURS.as_millis() as u64), ..tracked(flows) }
    }

    /// Passes states of two backends, which are [`QUIET`] apart. Returns [`Wait::only_untracked_for`] after each.
    fn doubts(states: &[[DrainStatus; 2]]) -> Vec<Option<Duration>> {
        let names = ["api/b1", "web/b1"].map(str::to_owned);
        let mut wait = Wait::new(&names.clone().into());
        let mut now = Time::now();
        let mut doubts = Vec::new();
        for statuses in states {
            now += QUIET;
            wait.update(names.clone().into_iter().zip(statuses.clone()).collect(), now).unwrap();
            doubts.push(wait.only_untracked_for(now));
        }
        doubts
    }

    #[test]
    fn doubt_is_reported_only_when_no_flow_has_been_counted_for_a_while() {
        let uncounted = DrainStatus { unreported_nodes: vec![NodeId(2)], ..untracked(0) };
        let states = [uncounted.clone(), uncounted, untracked(0), untracked(1), untracked(0), untracked(0)];
        assert_eq!(
            doubts(&states.map(|status| [untracked(0), status])),
            [None, None, None, None, None, Some(TWO_HOURS)]
        );
    }

    #[test]
    fn doubt_about_one_backend_does_not_end_the_wait_for_another() {
        let empty = DrainStatus { is_empty: true, ..tracked(0) };
        let states = [tracked(2), tracked(0), tracked(0), empty].map(|status| [untracked(0), status]);
        assert_eq!(doubts(&states), [None, None, None, Some(TWO_HOURS)]);
    }

    #[test]
    fn drain_timeout_of_the_pool_ends_the_doubt() {
        let status = DrainStatus { timeout_in_ms: Some(60_000), ..untracked(0) };
        let both = [status.clone(), status];
        assert_eq!(doubts(&[both.clone(), both]), [None, Some(Duration::from_secs(60))]);
    }
}
