//! `canary`: tries another pool with some new flows of a service. Each step is a change of the configuration.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ArgGroup;
use redirector_config::{CanaryShare, EditAction, ObjectEdit, ObjectKind, Prefix};
use redirector_status::backend_state;

use super::agent::NodeAgent;
use super::outcome::{Outcome, WithOutput};
use super::target::NodeArgs;
use super::wait::poll;
use crate::api::view::{self, Service};
use crate::api::{Edits, Version};

/// How long `promote` waits for the first check of a canary that has just started.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Canary {
    /// Send some new flows of a service to another pool. Run it again to change the share or the clients.
    Start(WithOutput<Start>),
    /// Make the canary's pool the service's pool. Open connections stay where they are.
    Promote(WithOutput<ServiceArgs>),
    /// Send all new flows to the service's own pool again. Open connections stay where they are.
    Abort(WithOutput<ServiceArgs>),
}

#[derive(Debug, clap::Args)]
pub(super) struct ServiceArgs {
    /// Name of the service.
    service: String,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("flows").required(true).multiple(true))]
pub(super) struct Start {
    /// The pool to try.
    #[arg(long)]
    pool: String,
    /// Share of the new flows that the pool gets, such as 5%.
    #[arg(long, group = "flows")]
    share: Option<CanaryShare>,
    /// Send all new flows of these clients to the pool.
    #[arg(long, group = "flows", value_name = "PREFIX", value_delimiter = ',')]
    clients: Vec<Prefix>,
    #[command(flatten)]
    target: ServiceArgs,
}

impl Canary {
    pub(super) fn run(self) -> Result<()> {
        match self {
            Self::Start(command) => command.run(Start::run),
            Self::Promote(command) => command.run(ServiceArgs::promote),
            Self::Abort(command) => command.run(ServiceArgs::abort),
        }
    }
}

impl Start {
    fn run(self, outcome: &mut Outcome) -> Result<()> {
        self.target.node.agent()?.edit(self.target.edits(vec![self.field()]), false, outcome)
    }

    /// Returns the canary as a `canary={ … }` assignment for its service, with the value in TOML.
    fn field(&self) -> String {
        let mut fields = vec![format!("pool = {:?}", self.pool)];
        fields.extend(self.share.map(|share| format!("share = \"{share}\"")));
        let clients: Vec<String> = self.clients.iter().map(Prefix::to_string).collect();
        fields.extend((!clients.is_empty()).then(|| format!("clients = {clients:?}")));
        format!("canary={{ {} }}", fields.join(", "))
    }
}

impl ServiceArgs {
    fn promote(self, outcome: &mut Outcome) -> Result<()> {
        self.end(outcome, |agent, pool| {
            wait_for_healthy_backend(agent, &self.service, pool)?;
            Ok(vec![format!("pool={pool:?}")])
        })
    }

    fn abort(self, outcome: &mut Outcome) -> Result<()> {
        self.end(outcome, |_, _| Ok(Vec::new()))
    }

    fn edits(&self, fields: Vec<String>) -> Vec<ObjectEdit> {
        vec![ObjectEdit { kind: ObjectKind::Service, name: self.service.clone(), action: EditAction::Set(fields) }]
    }

    /// Removes the canary, and sets the fields that `fields_for` returns for its pool.
    fn end(
        &self,
        outcome: &mut Outcome,
        fields_for: impl FnOnce(&NodeAgent, &str) -> Result<Vec<String>>,
    ) -> Result<()> {
        let agent = self.node.agent()?;
        // The edit expects this version, so that it cannot promote a canary that the leader has aborted since.
        let Version { version, .. } = agent.client().get("/v1/version")?;
        let mut fields = fields_for(&agent, &self.canary_pool(&agent)?)?;
        // An empty value removes the field.
        fields.push("canary=".to_owned());
        outcome.commit(agent.client().edit(&Edits {
            edits: self.edits(fields),
            expect: Some(version),
            force: false,
        })?)
    }

    fn canary_pool(&self, agent: &NodeAgent) -> Result<String> {
        let services: Vec<Service> = agent.client().get("/v1/services")?;
        let name = &self.service;
        let service = services.into_iter().find(|service| service.name == *name);
        let service = service.with_context(|| format!("there is no service {name}: see `redirector get services`"))?;
        let canary = service.canary.map(|canary| canary.pool);
        canary.with_context(|| format!("{name} has no canary: `redirector get history` shows whether one was aborted"))
    }
}

/// Waits until a backend of the canary's pool has passed a check and gets new flows. Until the promotion, the service's
/// own pool serves in place of a failed canary, so the operator may not have noticed the failure.
fn wait_for_healthy_backend(agent: &NodeAgent, service: &str, pool: &str) -> Result<()> {
    let healthy = poll(FIRST_CHECK_TIMEOUT, || {
        let backends: Vec<view::Backend> =
            agent.client().get(&view::PoolFilter::around([pool]).route("/v1/backends"))?;
        Ok(backends.into_iter().find(|backend| backend.pool == pool && backend_state::passes_checks(backend.state)))
    })?;
    ensure!(
        healthy.is_some(),
        "nothing was changed: no backend of {pool} passes its checks, so {service} would be down: see `redirector get \
         backends`. For a pool without checks, run `redirector set service {service} pool={pool} canary=`"
    );
    Ok(())
}
