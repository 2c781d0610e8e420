//! The drain of backends: they keep their flows, and get no new ones. This is one change of the configuration, which
//! later files keep.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use redirector_config::{EditAction, ObjectEdit, ObjectKind};
use redirector_policy::backend::record::BackendPhase;
use redirector_status::backend_state;

use super::Deadline;
use super::targets::{NamedBy, is_named};
use crate::api::Client;
use crate::api::view::{Backend, Drain, PoolFilter};
use crate::cli::agent::NodeAgent;
use crate::cli::outcome::Outcome;
use crate::cli::wait::poll_agent;

pub(super) fn drain(
    agent: &NodeAgent,
    backends: &BTreeMap<String, NamedBy>,
    force: bool,
    outcome: &mut Outcome,
) -> Result<()> {
    if backends.is_empty() {
        return Ok(());
    }
    outcome.set("backends", Vec::from_iter(backends.keys().cloned()));
    let drains: Vec<Drain> = agent.client().get("/v1/drains")?;
    let is_out = |name: &str| drains.iter().any(|it| it.status.is_out && is_named(name, &it.pool, &it.name));
    let names = backends.iter().filter(|(name, named_by)| **named_by == NamedBy::Itself || !is_out(name));
    let names: Vec<&String> = names.map(|(name, _)| name).collect();

    set(agent, &names, "state=draining", force, outcome)?;
    names.iter().for_each(|name| println!("{name} is draining, and gets no new flows"));
    Ok(())
}

/// Returns the backends that are active afterwards.
pub(super) fn undrain<'a>(
    agent: &NodeAgent,
    backends: &'a BTreeMap<String, NamedBy>,
    outcome: &mut Outcome,
) -> Result<Vec<&'a String>> {
    if backends.is_empty() {
        return Ok(Vec::new());
    }
    outcome.set("backends", Vec::from_iter(backends.keys().cloned()));
    let drains: Vec<Drain> = agent.client().get("/v1/drains")?;
    let (_, text) = agent.configuration()?;
    let by_command: BTreeSet<String> = redirector_config::Drain::listed_in(&text).map(|drain| drain.name()).collect();
    let (kept, names): (Vec<&String>, Vec<&String>) = backends.keys().partition(|name| {
        let is_inactive = drains.iter().any(|drain| is_named(name, &drain.pool, &drain.name));
        backends[*name] == NamedBy::Server && is_inactive && !by_command.contains(*name)
    });

    outcome.warn(kept.iter().map(|name| {
        format!("{name} keeps the `state` that its file sets: `redirector undrain {name}` overrides that")
    }));
    set(agent, &names, "state=", false, outcome)?;
    names.iter().for_each(|name| println!("{name} gets new flows again while it passes its checks"));
    Ok(names)
}

fn set(agent: &NodeAgent, names: &[&String], field: &str, force: bool, outcome: &mut Outcome) -> Result<()> {
    let edit = |name: &&String| ObjectEdit {
        kind: ObjectKind::Backend,
        name: (*name).clone(),
        action: EditAction::Set(vec![field.to_owned()]),
    };
    agent.edit(names.iter().map(edit).collect(), force, outcome)
}

/// Waits until a backend passes its checks, so that a deployment does not go on after it has broken a server.
pub(super) fn wait_until_it_serves(agent: &NodeAgent, name: &str, deadline: Deadline) -> Result<()> {
    let mut why = "it has no address".to_owned();
    let read = |client: &Client| Ok(client.get::<Vec<Backend>>(&PoolFilter::around([name]).route("/v1/backends"))?);
    let check = |backends: Vec<Backend>| {
        let mut named = backends.into_iter().filter(|it| it.address.is_some() && is_named(name, &it.pool, &it.name));
        let Some(Backend { state, health, .. }) = named.next() else { return Ok(None) };
        why = health.and_then(|health| health.reason).unwrap_or_else(|| format!("it is {state}"));
        let has_role = matches!(state, BackendPhase::Active | BackendPhase::Standby);
        Ok((backend_state::is_healthy(state) || has_role).then_some(()))
    };
    let serves = poll_agent(agent.client(), deadline.time_left(), read, check)?.is_some();
    ensure!(serves, "{name} does not serve after {}: {why}", deadline.limit_text());
    println!("{name} passes its checks");
    Ok(())
}
