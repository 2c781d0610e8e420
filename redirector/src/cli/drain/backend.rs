//! The drain of a backend: it keeps its flows, and gets no new ones. This is a change of the configuration, which
//! later files keep.

use std::time::Duration;

use anyhow::{Result, bail};
use redirector_agent::DrainStatus;
use redirector_base::clock::TimeExt as _;
use redirector_config::{EditAction, ObjectEdit, ObjectKind, configured_name};
use redirector_policy::backend::record::BackendPhase;
use redirector_types::time::Time;

use crate::api::Client;
use crate::api::view::{Backend, Drain};
use crate::cli::agent::NodeAgent;
use crate::cli::output::{duration, print_line};
use crate::cli::wait::poll_agent;

/// If some connections are untracked, all nodes must count no flow for this long. An active connection sends a packet
/// within this time, and is then tracked.
const QUIET: Duration = Duration::from_secs(10);

pub(super) fn drain(agent: &NodeAgent, name: &str, wait: Duration) -> Result<()> {
    set(agent, name, "state=draining")?;
    println!("{name} is draining, and gets no new flows");
    if wait.is_zero() {
        return Ok(());
    }
    wait_until_drained(agent, name, wait)
}

pub(super) fn undrain(agent: &NodeAgent, name: &str) -> Result<()> {
    set(agent, name, "state=")?;
    println!("{name} gets new flows again while it passes its checks");
    Ok(())
}

fn set(agent: &NodeAgent, name: &str, field: &str) -> Result<()> {
    let action = EditAction::Set(vec![field.to_owned()]);
    agent.edit(vec![ObjectEdit { kind: ObjectKind::Backend, name: name.to_owned(), action }], false)
}

fn wait_until_drained(agent: &NodeAgent, name: &str, timeout: Duration) -> Result<()> {
    let mut wait = Wait { until: Time::now() + timeout, quiet_since: None };
    let mut progress = None;
    let check = |status: Option<DrainStatus>| match status {
        Some(status) => {
            progress = Some(status.why());
            Ok(wait.result(&status, Time::now()))
        }
        None if progress.is_some() => bail!("{name} is no longer draining: it was undrained or removed"),
        // The agent lists a drain shortly after it has applied the change.
        None => Ok(None),
    };
    match poll_agent(agent.client(), timeout, |client| read(client, name), check)? {
        Some(Ok(progress)) => print_line(format!("{name} is drained: {progress}")),
        Some(Err(risk)) => bail!("{name} may not be safe to stop: {risk}"),
        None => bail!(
            "{name} is not drained after {}, and continues: {}. `redirector get backends {name}` shows the progress",
            duration(timeout.as_millis() as u64),
            progress.as_deref().unwrap_or("its flows are not counted yet")
        ),
    }
}

/// Returns the progress of a backend's drain. `None`: it does not drain.
fn read(client: &Client, name: &str) -> Result<Option<DrainStatus>> {
    let mut drains: Vec<Drain> = client.get("/v1/drains")?;
    drains.retain(|drain| is_named(name, &drain.pool, &drain.name));
    // A backend with a DNS name is drained when all its addresses are. The finished drain of a former address must not
    // count while that of the current one has not begun.
    let backends: Vec<Backend> = client.get("/v1/backends")?;
    let current =
        backends.iter().find(|backend| backend.address.is_some() && is_named(name, &backend.pool, &backend.name));
    if current.is_some_and(|current| drains.iter().all(|drain| drain.name != current.name)) {
        return Ok(None);
    }
    Ok(drains
        .into_iter()
        .map(|drain| drain.status)
        .max_by_key(|status| (status.phase() == BackendPhase::Draining, status.flows)))
}

/// Returns whether `name`, as `POOL/NAME`, means this backend.
fn is_named(name: &str, pool: &str, backend: &str) -> bool {
    name.split_once('/') == Some((pool, configured_name(backend)))
}

/// Decides when the wait for a drain is over.
struct Wait {
    until: Time,
    /// The time since which no node has counted a flow.
    quiet_since: Option<Time>,
}

impl Wait {
    /// Returns the final progress, or why stopping the backend may break connections. `None`: the wait goes on.
    fn result(&mut self, status: &DrainStatus, now: Time) -> Option<Result<String, String>> {
        if status.phase() != BackendPhase::Draining {
            return Some(Ok(status.why()));
        }
        let is_quiet = status.flows == 0 && status.unreported_nodes.is_empty();
        self.quiet_since = is_quiet.then(|| self.quiet_since.unwrap_or(now));
        let quiet_for = now - self.quiet_since?;

        // By default, untracked idle connections of a stateless service may resume for two hours. If the wait would
        // time out before that anyway, fail now.
        let untracked_ms = status.untracked_for_ms?;
        let outlasts_wait = now + Duration::from_millis(untracked_ms) > self.until;
        (outlasts_wait && quiet_for >= QUIET).then(|| {
            Err(format!(
                "it has had no active flow for {QUIET:?}, but may have idle connections that no node tracks. It keeps \
                 draining, and counts as drained in {}. To stop it sooner, check that `ss -t` there lists no client. \
                 Such connections come from a service with `stateful = false`, from a full flow table, or from \
                 nodes that failed before their flows had copies",
                duration(untracked_ms)
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use redirector_types::node::NodeId;

    use super::*;

    const TWO_HOURS_MS: u64 = 7_200_000;

    fn status(flows: u64, untracked_for_ms: Option<u64>) -> DrainStatus {
        DrainStatus {
            flows,
            flows_here: 0,
            unreported_nodes: Vec::new(),
            is_empty: false,
            untracked_for_ms,
            timeout_in_ms: None,
            action: None,
            is_over: false,
            is_out: false,
        }
    }

    /// Returns the result after the last of some states, which are [`QUIET`] apart. The earlier ones must have none.
    fn result_after(states: &[DrainStatus]) -> Option<Result<String, String>> {
        let mut now = Time::now();
        let mut wait = Wait { until: now + Duration::from_secs(300), quiet_since: None };
        let mut result = None;
        for status in states {
            assert_eq!(result, None);
            result = wait.result(status, now);
            now += QUIET;
        }
        result
    }

    #[test]
    fn tracked_flows_are_awaited_until_the_agent_finds_the_backend_empty() {
        let empty = DrainStatus { is_empty: true, ..status(0, None) };
        let result = result_after(&[status(2, None), status(0, None), status(0, None), empty]);
        assert!(result.unwrap().unwrap().starts_with("no active flow left"));
    }

    #[test]
    fn untracked_connections_fail_the_wait_after_a_quiet_time() {
        let untracked = |flows| status(flows, Some(TWO_HOURS_MS));
        let uncounted = DrainStatus { unreported_nodes: vec![NodeId(2)], ..untracked(0) };
        let states = [uncounted.clone(), uncounted, untracked(0), untracked(1), untracked(0), untracked(0)];
        let result = result_after(&states).unwrap().unwrap_err();
        assert!(result.contains("idle connections that no node tracks") && result.contains("in 2h"), "{result}");
    }

    #[test]
    fn untracked_connections_are_awaited_if_the_wait_is_long_enough() {
        assert_eq!(result_after(&[status(0, Some(60_000)), status(0, Some(50_000)), status(0, Some(40_000))]), None);
    }
}
