//! `drain`, `undrain`: take servers, backends or nodes out of service without breaking connections, and back in.

mod backend;
mod node;
mod progress;
mod targets;

use std::time::Duration;

use anyhow::{Result, bail};
pub(super) use node::wait_until_drained;
use redirector_base::clock::TimeExt as _;
use redirector_config::parse_duration;
use redirector_types::time::Time;

use self::targets::Targets;
use super::outcome::Outcome;
use super::output::duration;
use super::target::NodeArgs;

#[derive(Debug, clap::Args)]
struct Names {
    /// A server by its name or address, which means its backends in all pools; one backend, such as web/b1; or a node.
    #[arg(value_name = "SERVER|POOL/NAME|NODE", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    #[command(flatten)]
    which: Names,
    /// Fail if it is not drained after this time. 0s: do not wait. The drain goes on without this command.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    wait: Duration,
    /// Succeed after this time, even if connections are left. They stay open until you stop the server.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "wait")]
    timeout: Option<Duration>,
    /// Do not wait for idle connections that no node tracks. Also allow it to drain the last backend of a service.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Undrain {
    #[command(flatten)]
    which: Names,
    /// Wait until it serves again, and fail if it does not after this time.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
}

/// The end of a wait, for all that one command drains.
#[derive(Clone, Copy)]
struct Deadline {
    at: Time,
    /// The time that the user has given.
    limit: Duration,
    /// Whether the command fails there.
    is_fatal: bool,
}

impl Drain {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let agent = self.which.node.agent()?;
        let Targets { nodes, backends } = Targets::find(&agent, &self.which)?;
        backend::drain(&agent, &backends, self.force, outcome)?;
        nodes.iter().try_for_each(|member| node::drain(&agent, member, outcome))?;

        let deadline = match self.timeout {
            Some(timeout) => Deadline { is_fatal: false, ..Deadline::after(timeout) },
            None if self.wait.is_zero() => return Ok(()),
            None => Deadline::after(self.wait),
        };
        progress::wait_until_drained(&agent, backends.into_keys().collect(), deadline, self.force, outcome)?;
        nodes.iter().try_for_each(|member| node::wait(&agent, member.node, &member.name, deadline, outcome))
    }
}

impl Undrain {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let agent = self.which.node.agent()?;
        let Targets { nodes, backends } = Targets::find(&agent, &self.which)?;
        let active = backend::undrain(&agent, &backends, outcome)?;
        nodes.iter().try_for_each(|member| node::undrain(&agent, member, outcome))?;

        let Some(deadline) = self.wait.filter(|wait| !wait.is_zero()).map(Deadline::after) else { return Ok(()) };
        active.iter().try_for_each(|name| backend::wait_until_it_serves(&agent, name, deadline))?;
        nodes.iter().try_for_each(|member| node::wait_until_it_serves(&agent, member, deadline))
    }
}

impl Deadline {
    fn after(limit: Duration) -> Self {
        // A longer wait would overflow the clock.
        const LIMIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

        Self { at: Time::now() + limit.min(LIMIT_MAX), limit, is_fatal: true }
    }

    fn time_left(self) -> Duration {
        self.at - Time::now()
    }

    fn limit_text(self) -> String {
        duration(self.limit.as_millis() as u64)
    }

    /// Fails or warns, since a drain has not ended in time.
    fn expire(self, name: &str, why: &str, outcome: &mut Outcome) -> Result<()> {
        let text = format!("{name} is not drained after {}, and continues: {why}", self.limit_text());
        if self.is_fatal {
            bail!(text);
        }
        outcome.warn([text]);
        Ok(())
    }
}
