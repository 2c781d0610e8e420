//! Turns Services of type `LoadBalancer` into bundles of the agents. It runs in the pod that holds the Lease.
//!
//! ```text
//!      workers, `redirector status` ─► survey ─┐
//!                                              ▼
//! Services, EndpointSlices, Nodes ─► watch ─► plan ─► commit ─► agent: Raft, maps
//!               ▲                              ▲        │
//!               └──── status, Events ◄─ report ┴─ committed bundles
//! ```
//!
//! A *bundle* is the TOML with the VIPs, services and pool of one Service. A *worker* is a Node that serves as a
//! backend. The controller stores nothing: the committed bundle of a Service is the allocation of its addresses.
//!
//! After another controller has written, it lists all resources again. So an old cache cannot delete a new Service.

mod commit;
mod plan;
mod report;
mod service;
mod survey;
mod watch;

use std::convert::Infallible;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use kube::Client;
use tokio::time::sleep;

use self::commit::Committer;
use self::plan::Plan;
use self::report::Reporter;
pub(crate) use self::report::release_addresses;
use self::survey::{Edits, Survey};
pub(crate) use self::watch::Watch;
use self::watch::Watches;
use crate::agent::{Agent, Change, Committed, Decision};
use crate::api::FailureLog;
use crate::lease::{Election, Role};
use crate::settings::SettingsWatch;

/// Time between two looks at the agent and at the watches.
const POLL: Duration = Duration::from_millis(200);

/// Pause after a commit or a failure. Each commit makes all nodes write to their disks, and compute their tables.
const PAUSE: Duration = Duration::from_millis(800);

/// Longest time between two rounds. A problem may begin or end without any change in Kubernetes.
const RESYNC: Duration = Duration::from_secs(3);

/// Time for which rounds may fail before each Service gets an Event.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Does the work of this pod's role. `sockets` is the directory of the agent's socket.
pub(crate) async fn run(client: &Client, sockets: &Path, settings: &SettingsWatch, election: &Election) -> Infallible {
    let mut reporter = Reporter::new(client);
    let mut failures = FailureLog::default();
    let edits = Rc::new(Edits::default());
    let mut edit_tracking = pin!(edits.run(client, sockets));
    loop {
        let role = election.state().role;
        let work = async {
            match role {
                Role::Standby => std::future::pending().await,
                Role::Leader => lead(client, sockets, settings, election, &edits, &mut reporter).await,
                Role::Reporter => report_missing_quorum(client, settings, &mut reporter).await,
            }
        };
        tokio::select! {
            result = work => {
                failures.record(&result);
                sleep(PAUSE).await;
            }
            () = wait_until(|| election.state().role != role) => {
                tracing::info!(role = ?election.state().role, "the controller has a new role");
            }
            never = &mut edit_tracking => match never {},
        }
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL).await;
    }
}

/// Works until another controller has written.
///
/// The watches begin after the revision was read. So this controller's copy of Kubernetes is at least as new as that of
/// its predecessor, and it cannot delete the bundle of a Service that it has not seen yet.
async fn lead(
    client: &Client,
    sockets: &Path,
    settings: &SettingsWatch,
    election: &Election,
    edits: &Rc<Edits>,
    reporter: &mut Reporter,
) -> Result<()> {
    let (agent, status) = Agent::find(sockets).await?;
    let committer = Committer::new(&agent, status.revision);
    let watches = Watches::start(client).await;
    wait_until(|| settings.is_complete()).await;

    let survey = Survey::new(&watches, Rc::clone(edits)).await;
    let mut leader = Leader {
        agent: &agent,
        settings,
        election,
        watches: &watches,
        survey: &survey,
        committer,
        reporter,
        in_sync_at: Instant::now(),
    };
    tokio::select! {
        result = leader.run() => result,
        never = survey.run(&agent, &watches) => match never {},
    }
}

/// When the next round is due.
enum Pace {
    /// At the next change.
    Settled,
    /// After a [`PAUSE`], which also gives kube-proxy the time to see a new address.
    Waiting,
}

struct Leader<'a> {
    agent: &'a Agent,
    settings: &'a SettingsWatch,
    election: &'a Election,
    watches: &'a Watches,
    survey: &'a Survey,
    committer: Committer<'a>,
    reporter: &'a mut Reporter,
    /// When the agent last had all changes that it accepts.
    in_sync_at: Instant,
}

impl Leader<'_> {
    async fn run(&mut self) -> Result<()> {
        // Check the workers before the first commit, or it would restore broken workers that the last controller has
        // removed. The discarded plan gives the survey its checks.
        self.plan(&self.committer.committed().await?);
        self.survey.catch_up(self.agent, self.watches).await;

        let mut failures = FailureLog::default();
        while self.agent.status().await?.revision <= self.committer.revision() {
            let revision = self.committer.revision();
            let result = self.run_round().await;
            failures.record(&result);
            match result {
                Ok(Pace::Settled) if revision == self.committer.revision() => {
                    let due = Instant::now() + RESYNC;
                    sleep(POLL).await;
                    wait_until(|| self.watches.take_change() || due <= Instant::now()).await;
                }
                _ => sleep(PAUSE).await,
            }
        }
        Ok(())
    }

    async fn run_round(&mut self) -> Result<Pace> {
        match self.update_agent().await {
            Ok((plan, committed)) => {
                self.in_sync_at = Instant::now();
                self.reporter.report(&plan, &committed).await?;
                // A terminating pod waits for the first probe of its successor, and a new Service for its address.
                let is_waiting = committed.bundles.values().any(|bundle| !bundle.joining.is_empty())
                    || !plan.first_pods.is_empty()
                    || !plan.new_addresses.is_empty()
                    || plan.awaits_agent;
                Ok(if is_waiting { Pace::Waiting } else { Pace::Settled })
            }
            Err(error) if self.in_sync_at.elapsed() >= FAILURE_TIMEOUT => {
                let cause = format!("the controller fails: {error:#}");
                let plan = Plan::blocked(&self.settings.current(), &self.watches.resources(), &cause);
                self.reporter.report(&plan, &Committed::default()).await?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    async fn update_agent(&mut self) -> Result<(Plan, Committed)> {
        let committed = self.committer.committed().await?;
        self.resign_if_faulty(&committed).await;
        // Without a subnet, the plan would remove all workers as unreachable.
        ensure!(!committed.subnets.is_empty(), "the interfaces of this node are in no subnet");
        let mut plan = self.plan(&committed);
        self.committer.commit(std::mem::take(&mut plan.changes)).await?;

        let committed = self.committer.committed().await?;
        self.committer.add_refusals(&mut plan);
        Ok((plan, committed))
    }

    /// Does not return if this pod resigns: the change of its role cancels its work.
    async fn resign_if_faulty(&self, committed: &Committed) {
        let (settings, resources) = (self.settings.current(), self.watches.resources());
        let fault = plan::own_fault(self.election.node(), &settings, &resources, committed, &self.survey.findings());
        if let Some(cause) = fault
            && self.election.resign()
        {
            tracing::warn!(cause, "this Node may be faulty: handing the controller over to another one");
            std::future::pending().await
        }
    }

    /// Makes a plan, and gives the survey its next tasks.
    fn plan(&self, committed: &Committed) -> Plan {
        let plan = Plan::new(&self.settings.current(), &self.watches.resources(), committed, &self.survey.findings());
        self.survey.follow(&plan, committed);
        plan
    }
}

/// Tells each Service that no controller can serve it.
async fn report_missing_quorum(client: &Client, settings: &SettingsWatch, reporter: &mut Reporter) -> Result<()> {
    let watches = Watches::start(client).await;
    wait_until(|| settings.is_complete()).await;
    loop {
        let cause = "no agent of Redirector has a quorum: see the Events of Redirector's pods";
        let plan = Plan::blocked(&settings.current(), &watches.resources(), cause);
        reporter.report(&plan, &Committed::default()).await?;
        sleep(RESYNC).await;
    }
}

/// Deletes the bundles of all Services from the agent of this host, if it has one.
pub(crate) async fn delete_bundles(sockets: &Path) -> Result<()> {
    /// The pods of the other hosts make their changes at the same time.
    const ATTEMPTS: usize = 10;

    let Ok((agent, _)) = Agent::find(sockets).await else { return Ok(()) };
    let mut result = Ok(());
    for _ in 0..ATTEMPTS {
        let Committed { revision, bundles, .. } = agent.committed().await?;
        if bundles.is_empty() {
            return Ok(());
        }
        let deletions: Vec<Change> = bundles.into_keys().map(|bundle| Change { bundle, text: None }).collect();
        result = match agent.change(revision, &deletions).await {
            Ok(Decision::Accepted) => Ok(()),
            Ok(Decision::Refused(reason)) => Err(anyhow!("the agent refuses to delete the Services: {reason}")),
            Err(error) => Err(error),
        };
        sleep(PAUSE).await;
    }
    result
}
