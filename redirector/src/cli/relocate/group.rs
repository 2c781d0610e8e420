//! `move GROUP`: a switchover, which makes another instance of a standby group the active one.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;

use super::Move;
use crate::api::Switchover;
use crate::api::view::{GroupStatus, InstanceRole, InstanceStatus};
use crate::cli::agent::NodeAgent;
use crate::cli::members::find_member;
use crate::cli::outcome::Outcome;

/// How long to wait while no application stops or starts. A fence hook may take 60 s.
const TIMEOUT: Duration = Duration::from_secs(70);
/// Lease periods that are added to [`TIMEOUT`], since the successor may need several to acquire the lease.
const TIMEOUT_LEASES: u32 = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Move {
    pub(super) fn switch_over(self, outcome: &mut Outcome) -> Result<()> {
        let agent = self.node.agent()?;
        let name = &self.what;
        let members = agent.consensus()?.members;
        let before = look_up(&agent, name)?;
        let target = match &self.to {
            Some(node) => find_member(&members, node)?,
            None => find_member(&members, &best_standby(&before)?.node)?,
        };
        let node = &target.name;
        let instance = before.instances.iter().find(|instance| instance.node == *node);
        let instance = instance.with_context(|| format!("{name} has no instance on {node}"))?;
        if instance.role == InstanceRole::Active {
            println!("{name} is active on {node} already");
            return Ok(());
        }
        self.check_successor(&before, instance)?;

        let switchover = Switchover { group: name.clone(), force: self.force, accept_damage: self.accept_damage };
        agent.client().post_json(&format!("/v1/nodes/{}/groups", target.node), &switchover)?;
        outcome.changed = true;
        wait_until_active(&agent, &before, node)
    }

    /// Fails if an instance cannot take over, or would lose data without the operator's consent.
    fn check_successor(&self, before: &GroupStatus, instance: &InstanceStatus) -> Result<()> {
        let node = &instance.node;
        match instance {
            InstanceStatus { role: InstanceRole::Absent, .. } => {
                bail!("nothing was changed: no supervisor responds on {node}")
            }
            InstanceStatus { is_last_resort: true, .. } if before.active().is_some() => {
                bail!("nothing was changed: {node} drains or does not serve, so it would hand over again")
            }
            InstanceStatus { role: InstanceRole::Inconsistent | InstanceRole::Syncing, .. } if !self.accept_damage => {
                bail!(
                    "nothing was changed: {node} is inconsistent until its resync has ended, and its files may contain zeros. \
                 Wait for that, or bring back the host that was active. If that host is lost, use --force --accept-damage"
                )
            }
            InstanceStatus { role: InstanceRole::Damaged, .. } if !self.accept_damage => bail!(
                "nothing was changed: the files on {node} are damaged. Let another host repair them, or take them as \
                 they are with --force --accept-damage"
            ),
            InstanceStatus { problem: Some(problem), .. } if !self.force => {
                bail!("nothing was changed: on {node}, {problem}")
            }
            InstanceStatus { role: InstanceRole::Stale, .. } if !self.force => bail!(
                "nothing was changed: {node} may have missed changes. Wait until it is a standby, or accept their loss with --force"
            ),
            _ => Ok(()),
        }
    }
}

/// Waits until `node` is active with a newer fencing token than that of `before`.
fn wait_until_active(agent: &NodeAgent, before: &GroupStatus, node: &str) -> Result<()> {
    let name = &before.name;
    let timeout = TIMEOUT + Duration::from_millis(before.lease_ms) * TIMEOUT_LEASES;
    let mut until = Time::now() + timeout;
    let mut has_failed = false;
    loop {
        let group = look_up(agent, name)?;
        if let Some(active) = group.active().filter(|_| group.token > before.token) {
            ensure!(active.node == *node, "{node} has not taken over: {name} is active on {}", active.node);
            println!("{name} is active on {node}, with token {}", group.token);
            return Ok(());
        }
        // Only the supervisors know their --timeout-stop and --timeout-start. So the deadline moves while an
        // application stops or starts, until its supervisor reports a problem.
        let starting = group.instances.iter().find(|instance| instance.role == InstanceRole::Starting);
        let is_stopping = group.active().is_some() && group.successor.is_some();
        has_failed |= starting.is_some_and(|instance| instance.problem.is_some());
        if !has_failed && (is_stopping || starting.is_some()) {
            until = Time::now() + timeout;
        }
        ensure!(Time::now() < until, "{node} has not taken over: `redirector get groups` shows why");
        thread::sleep(POLL_INTERVAL);
    }
}

fn look_up(agent: &NodeAgent, name: &str) -> Result<GroupStatus> {
    let groups: Vec<GroupStatus> = agent.client().get("/v1/groups")?;
    let group = groups.into_iter().find(|group| group.name == name);
    group.with_context(|| {
        format!("there is no group {name:?}: `redirector get groups` lists them, and `redirector get vips` the VIPs")
    })
}

fn best_standby(group: &GroupStatus) -> Result<&InstanceStatus> {
    let standbys =
        group.instances.iter().filter(|instance| instance.role == InstanceRole::Standby && !instance.is_last_resort);
    let best = standbys.min_by_key(|instance| instance.problem.is_some());
    best.with_context(|| {
        format!("{} has no standby on a node that serves: `redirector get groups` shows why", group.name)
    })
}
