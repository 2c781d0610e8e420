//! `upgrade`: starts and follows a rolling upgrade. The cluster does the work, so this command may end at any time.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_agent::upgrade::check_own_binary;
use redirector_base::clock::TimeExt as _;
use redirector_policy::version::ProtocolVersion;
use redirector_status::upgrade::{MemberStep, UpgradeState, UpgradeStatus};
use redirector_types::time::Time;

use super::agent::NodeAgent;
use super::outcome::{Outcome, WithOutput};
use super::output::{self, Output, wrap};
use super::target::NodeArgs;
use crate::api::{Changed, Client, ClientError, UpgradeOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Shorter waits are not shown, since they are part of each member's normal upgrade.
const SHORT_WAIT: Duration = Duration::from_secs(3);

/// Time limit for one response. If an agent hangs, the next request reaches the one that replaces it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long this node's agent may be unreachable. It restarts twice during its own upgrade.
const AGENT_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Upgrade {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    options: UpgradeOptions,
    /// Check that the binary of this command can run this member, print its versions, and change nothing.
    #[arg(long, conflicts_with = "binary")]
    dry_run: bool,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the progress of the upgrade until it ends.
    Follow(WithOutput<NodeArgs>),
    /// Start a stopped or aborted upgrade again. Members that run the new binary are not restarted.
    Resume(WithOutput<NodeArgs>),
    /// End the upgrade. The member whose turn it is returns to its old binary, and the others stay as they are.
    Abort(WithOutput<NodeArgs>),
    /// Raise the cluster version. Afterwards, releases that do not support it cannot return.
    Finish(WithOutput<NodeArgs>),
}

impl Upgrade {
    pub(super) fn run(self) -> Result<()> {
        let Self { action, options, dry_run, node, output } = self;
        match action {
            None if dry_run => {
                let build = check_own_binary(node.path())?;
                check_protocol(&node.agent()?)?;
                output.print(&build)
            }
            None => Outcome::report(output, |outcome| {
                let agent = node.agent()?;
                // Without `--binary`, this command runs the new binary.
                if options.binary.is_none() {
                    check_protocol(&agent)?;
                }
                start(&agent, outcome, |client| client.post_json("/v1/upgrade/start", &options))
            }),
            Some(Action::Resume(command)) => {
                command.run(|node, outcome| start(&node.agent()?, outcome, |client| client.post("/v1/upgrade/resume")))
            }
            Some(Action::Follow(command)) => command.run(|node, _| {
                let agent = node.agent()?;
                let first = read(&agent)?;
                print_outcome(&follow(&agent, |status| status.since >= first.since)?)
            }),
            Some(Action::Abort(command)) => command.run(|node, outcome| abort(&node.agent()?, outcome)),
            Some(Action::Finish(command)) => command.run(|node, outcome| finish(&node.agent()?, outcome)),
        }
    }
}

/// Fails if the binary of this command cannot work together with the running agent. Each agent runs this check of the
/// new binary before it restarts, so it also stops an agent that knows no protocol but its own.
fn check_protocol(agent: &NodeAgent) -> Result<()> {
    match agent.client().get::<UpgradeStatus>("/v1/upgrade") {
        Err(ClientError::NoAgent(..)) => Ok(()),
        status => Ok(ProtocolVersion::OWN.check_upgrade_from(status?.protocol)?),
    }
}

fn read(agent: &NodeAgent) -> Result<UpgradeStatus> {
    Ok(agent.client().within(RESPONSE_TIMEOUT).get("/v1/upgrade")?)
}

fn start(
    agent: &NodeAgent,
    outcome: &mut Outcome,
    request: impl FnOnce(Client) -> Result<Changed, ClientError>,
) -> Result<()> {
    let before = read(agent)?;
    request(agent.client())?;
    outcome.changed = true;
    output::print("the upgrade has started, and goes on without this command\n")?;
    let last = follow(agent, |status| status.id > before.id)?;
    outcome.changed = last.members.iter().any(|member| member.step != MemberStep::Unchanged);
    print_outcome(&last)
}

fn finish(agent: &NodeAgent, outcome: &mut Outcome) -> Result<()> {
    let before = read(agent)?;
    let changed = agent.client().post("/v1/upgrade/finish")?;
    outcome.changed = before.next_cluster_version.is_some();
    output::print(format!("{}\n", changed.changes.join("\n")))
}

fn abort(agent: &NodeAgent, outcome: &mut Outcome) -> Result<()> {
    let before = read(agent)?;
    agent.client().post("/v1/upgrade/abort")?;
    outcome.changed = true;
    let last = follow(agent, |status| status.since > before.since)?;
    output::print(format!("the upgrade is aborted: {}\n", count(&last)))
}

/// Prints each change until the upgrade has ended. `is_current` rejects states from before the request.
fn follow(agent: &NodeAgent, is_current: impl Fn(&UpgradeStatus) -> bool) -> Result<UpgradeStatus> {
    let started = Time::now();
    let mut answered_at = Time::now();
    let mut last = UpgradeStatus::default();
    let mut changed_at = started;
    loop {
        match read(agent) {
            // A restarted agent reports older states until it has caught up with the log.
            Ok(mut status) if is_current(&status) && status.since >= last.since => {
                answered_at = Time::now();
                if status.since != last.since {
                    changed_at = answered_at;
                }
                status.waits_for.take_if(|_| answered_at - changed_at < SHORT_WAIT);
                for line in progress_lines(&last, &status) {
                    output::print(wrap(&format!("{:>5}s  ", started.elapsed().as_secs()), &" ".repeat(10), &line))?;
                }
                if !status.is_active {
                    return Ok(status);
                }
                last = status;
            }
            response if answered_at.elapsed() > AGENT_TIMEOUT => {
                response.context("lost this node's agent: run `redirector upgrade follow` on another node")?;
                bail!("this node does not get the cluster's state: run `redirector upgrade follow` on another node");
            }
            _ => {}
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns a line for each change. The member whose turn it is comes last.
fn progress_lines(before: &UpgradeStatus, now: &UpgradeStatus) -> Vec<String> {
    let last_in_turn = before.in_turn().map(|member| &member.name);
    let mut changed: Vec<_> = now.members.iter().filter(|member| !before.members.contains(member)).collect();
    changed.retain(|member| member.step != MemberStep::Pending || last_in_turn == Some(&member.name));
    changed.sort_by_key(|member| Some(*member) == now.in_turn());
    let mut lines: Vec<_> =
        changed.iter().map(|member| format!("{} {}", member.name, member.step.describe())).collect();
    if let (Some(member), Some(reason)) = (now.in_turn(), &now.waits_for)
        && now.waits_for != before.waits_for
    {
        lines.push(format!("{} waits: {reason}", member.name));
    }
    lines
}

fn count(status: &UpgradeStatus) -> String {
    format!("{} of {} members run the new binary", status.done(), status.members.len())
}

/// Prints how an upgrade has ended, and what comes next.
fn print_outcome(status: &UpgradeStatus) -> Result<()> {
    match status.state {
        UpgradeState::None => output::print("there was no upgrade\n"),
        UpgradeState::Stopped => bail!(
            "the upgrade has stopped at {}: {}\n{}. Correct the cause, and run `redirector upgrade resume`.\n\
             Or install the old binary on all hosts, and run `redirector upgrade`.",
            status.stopped_at.as_deref().unwrap_or_default(),
            status.failure.as_deref().unwrap_or_default(),
            count(status)
        ),
        UpgradeState::Aborted => bail!("the upgrade was aborted: {}", count(status)),
        UpgradeState::Running | UpgradeState::Complete => {
            let finish = status.next_cluster_version.map(|next| {
                format!(
                    "`redirector upgrade finish` raises the cluster version to {next}. Until then, you can go back.\n"
                )
            });
            output::print(format!(
                "all members run release {}\n{}",
                status.release.as_deref().unwrap_or_default(),
                finish.as_deref().unwrap_or_default()
            ))
        }
    }
}

/// Returns the line of `status`, if an upgrade needs attention.
pub(super) fn status_line(status: &UpgradeStatus) -> Option<String> {
    let progress = format!("{} of {} done", status.done(), status.members.len());
    match (status.in_turn(), status.state, status.next_cluster_version) {
        (Some(member), ..) => {
            let waits = status.waits_for.as_ref().map(|reason| format!(", and waits: {reason}")).unwrap_or_default();
            Some(format!("{progress}; {} {}{waits}", member.name, member.step.describe()))
        }
        (None, UpgradeState::Running, _) => Some(progress),
        (None, UpgradeState::Stopped, _) => Some(format!("{progress}; stopped")),
        (None, _, Some(next)) => Some(format!("`redirector upgrade finish` raises the cluster version to {next}")),
        (None, _, None) => None,
    }
}
