//! The supervisor's loop: it renews the lease, and makes application and replication follow it.
//!
//! The loop waits for no disk and no peer. If it stalls all the same, a kernel timer kills the supervisor before the lease
//! ends, and the application with it.

mod host;
mod role;
mod storage;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

pub use host::Settings;
use host::{HostResources, random};
use redirector_base::clock::TimeExt as _;
use redirector_base::kill_timer::KillTimer;
use redirector_base::real_time::{PriorityGuard, be_real_time};
use redirector_base::signals::ProcessSignals;
use redirector_policy::lease::{Activity, Duty, Instance, Local, Report, Request, Response};
use redirector_policy::lifecycle::Goal;
use redirector_transport::quic::SupervisorCredentials;
use redirector_types::node::{self, NodeId};
use redirector_types::time::Time;
use role::ReplicationRole;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::application::fence::Fence;
use crate::application::{Application, LivenessCheck};
use crate::error::Error;
use crate::network::Voters;

/// Time between two polls of the application while its role changes. It grows with the time that the change has taken,
/// since the loop runs at real-time priority.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// How long an ending supervisor tries to release the lease, after its application has stopped.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The voters have this long to respond after the start. After that, a missing quorum is reported as a problem.
const START_GRACE: Duration = Duration::from_secs(3);

const RESPONSES_MAX: usize = 256;

struct Supervisor {
    settings: Settings,
    instance: Instance,
    voters: Voters,
    application: Application,
    fence: Fence,
    role: ReplicationRole,
    kill_timer: KillTimer,
    /// The problem that was last logged.
    problem: Option<String>,
    /// Whether a voter has ever known this node's standby group.
    is_known: bool,
    started_at: Time,
    is_ending: bool,
    /// During shutdown: when the application was first seen stopped.
    off_since: Option<Time>,
    host: HostResources,
}

/// Runs an instance of a standby group until SIGTERM or SIGINT. Then an active one hands over.
///
/// The calling thread gets the priority of the heartbeats, so that a busy application does not end its own lease.
pub async fn run(
    settings: Settings,
    credentials: Arc<SupervisorCredentials>,
    liveness: Box<dyn LivenessCheck>,
) -> Result<(), Error> {
    let mut signals = ProcessSignals::listen().map_err(Error::system("listen for signals"))?;
    let (sender, mut responses) = mpsc::channel(RESPONSES_MAX);
    let mut supervisor = Supervisor::new(settings, credentials, liveness, sender)?;
    let replica = supervisor.host.replica.clone();
    let _priority = PriorityGuard;
    if let Err(error) = be_real_time() {
        tracing::warn!(%error, "lease thread has no real-time priority: a busy host may lose the lease");
    }
    loop {
        while let Ok((voter, response)) = responses.try_recv() {
            supervisor.handle_response(voter, response)?;
        }
        supervisor.step(Time::now())?;
        if supervisor.has_ended(Time::now()) {
            supervisor.host.settle_files().await;
            return Ok(());
        }
        tokio::select! {
            Some((voter, response)) = responses.recv() => supervisor.handle_response(voter, response)?,
            () = replica.wake_supervisor.notified() => {}
            () = sleep(supervisor.sleep_time(Time::now())) => {}
            () = signals.stop() => supervisor.is_ending = true,
        }
    }
}

impl Supervisor {
    fn new(
        settings: Settings,
        credentials: Arc<SupervisorCredentials>,
        liveness: Box<dyn LivenessCheck>,
        responses: mpsc::Sender<(NodeId, Response)>,
    ) -> Result<Self, Error> {
        let host = HostResources::set_up(&settings, credentials.clone())?;
        let mut voters = Voters::new(credentials, responses).map_err(Error::system("open a UDP socket"))?;
        voters.set(&settings.agents);
        let events = host.replica.checkpoints.clone();
        Ok(Self {
            instance: Instance::new(settings.node, random()?),
            voters,
            application: Application::in_group(settings.program.clone(), liveness, events, &settings.socket)?,
            fence: Fence::new(settings.fence.clone()),
            role: ReplicationRole::default(),
            kill_timer: KillTimer::new().map_err(Error::system("create a timer"))?,
            problem: None,
            is_known: false,
            started_at: Time::now(),
            is_ending: false,
            off_since: None,
            host,
            settings,
        })
    }

    fn handle_response(&mut self, voter: NodeId, response: Response) -> Result<(), Error> {
        let Settings { group, node: me, agents, .. } = &self.settings;
        let now = Time::now();
        self.instance.handle_response(voter, response, now);
        let Some(view) = self.instance.view().filter(|view| view.hosts.contains_key(me)) else {
            // Fail only after the grace period: the first voter that responds may not know a newly added group or host.
            return match self.instance.view() {
                _ if self.is_known || now - self.started_at < START_GRACE => Ok(()),
                Some(_) => Err(Error::NotInGroup(group.clone())),
                None => Err(Error::NoGroup(group.clone())),
            };
        };
        self.is_known = true;
        node::set_names(&view.hosts.iter().map(|(id, host)| (*id, host.name.clone())).collect());
        let mut voters = view.voters.clone();
        voters.extend(agents.get_key_value(me));
        self.voters.set(&voters);
        Ok(())
    }

    fn step(&mut self, now: Time) -> Result<(), Error> {
        self.host.check_mount()?;
        let local = self.local_state(now);
        self.instance.update(&local, now);
        let duty = self.instance.duty();
        let deadlines = self.instance.deadlines();
        let may_follow = self.host.disk.failure().is_none() && local.activity == Activity::Idle && !self.is_ending;
        self.role.update(&self.host, &self.instance, self.settings.node, may_follow);
        let goal = self.goal(duty, &local, now);
        // Arm the timer before the promotion. A stall between the two would leave the application active beyond its
        // lease: split brain.
        if matches!(goal, Goal::Active(_)) || self.application.state().may_act() {
            self.kill_timer.set(Some(deadlines.end)).map_err(Error::system("set a timer"))?;
        }
        // An orderly stop would wait for the dead disk until `--timeout-stop`.
        let cannot_stop = matches!(duty, Duty::Leave(_)) && self.host.disk.failure().is_some();
        self.application.step(goal, Some(if cannot_stop { now } else { deadlines.kill }), now);
        if !self.application.state().may_act() {
            self.kill_timer.set(None).map_err(Error::system("set a timer"))?;
        }
        // Starting a process takes time, and a renewal counts from now.
        let now = Time::now();
        let local = self.local_state(now);
        self.host.replica.is_eligible.store(local.is_eligible && local.is_consistent() && !self.is_ending, Relaxed);
        if let Some((renewal, change)) = self.instance.poll(&local, now) {
            let report = self.report(now);
            self.voters.send(&Request { group: self.settings.group.clone(), renewal, change, report });
        }
        Ok(())
    }

    fn goal(&mut self, duty: Duty, local: &Local, now: Time) -> Goal {
        self.fence.reap(now);
        let (Duty::Serve(token), Some(view)) = (duty, self.instance.view()) else {
            return if self.is_ending { Goal::Off } else { Goal::Standby };
        };
        let others = view.record.to_fence(self.settings.node);
        let names: Vec<&str> = others.filter_map(|node| Some(&*view.hosts.get(&node)?.name)).collect();
        if self.fence.is_done(token, &names, now) && local.has_begun(token) {
            Goal::Active(token)
        } else {
            Goal::Standby
        }
    }

    fn local_state(&mut self, now: Time) -> Local {
        let activity = self.application.state().activity();
        Local {
            copy: self.host.replica.copy,
            files: self.host.replica.file_state(),
            is_used: self.role.is_used,
            is_eligible: self.application.state().is_eligible(now) && self.host_failure().is_none(),
            is_ending: self.is_ending,
            activity,
            has_fence: self.fence.exists(),
            followers: self.role.source.as_ref().map(|source| source.followers()).unwrap_or_default(),
            is_flushed: self.role.is_flushed(&self.host, self.instance.duty(), activity),
        }
    }

    /// Returns why this host should not be active.
    fn host_failure(&self) -> Option<String> {
        let damage = self.host.damage.lock().clone();
        let damage = damage.map(|name| format!("section {name:?} is damaged in this host's memory"));
        let files = self.host.replica.files.as_ref().and_then(|files| files.failure());
        self.host.disk.failure().or(damage).or(files).or_else(|| self.role.failure.clone())
    }

    /// Returns why this host cannot replicate. A full disk may be the cause, so both are named.
    fn replication_problem(&self) -> Option<String> {
        let full_disk = self.host.disk.warning().filter(|_| self.host.replica.files.is_some());
        match (full_disk, self.host.replica.problem.lock().clone()) {
            (Some(full_disk), Some(problem)) => Some(format!("{full_disk}: {problem}")),
            (full_disk, problem) => full_disk.or(problem),
        }
    }

    fn report(&mut self, now: Time) -> Report {
        let lacks_quorum = now - self.started_at >= START_GRACE && !self.instance.has_quorum(now);
        let problems = [
            self.host_failure(),
            self.host.replica.file_problem(),
            self.application.state().failure(now).or(self.fence.failure(now)).cloned(),
            self.replication_problem(),
            lacks_quorum.then(|| "it has no quorum".to_owned()),
            self.host.hidden_files(),
        ];
        let mut problem = problems.into_iter().flatten().next();
        if problem != self.problem {
            match &problem {
                Some(problem) => tracing::error!("{problem}"),
                None => tracing::info!("instance is healthy again"),
            }
            self.problem.clone_from(&problem);
        }
        problem.iter_mut().for_each(|text| text.truncate(text.floor_char_boundary(Report::PROBLEM_BYTES_MAX)));
        let standbys = self.role.source.as_ref().map(|source| source.progress()).unwrap_or_default();
        let files = self.host.replica.files.as_ref();
        Report {
            copy: self.host.replica.copy,
            files: self.host.replica.file_state(),
            revision: self.instance.view().map_or(0, |view| view.record.revision),
            repairs: files.map_or(0, |files| files.status().repairs),
            has_set_aside: files.is_some_and(|files| files.has_set_aside()),
            problem,
            checkpoint_bytes: self.host.replica.checkpoints.bytes(),
            standbys,
        }
    }

    /// Returns how long the loop may sleep.
    fn sleep_time(&self, now: Time) -> Duration {
        let activity = self.application.state().activity();
        let duty = self.instance.duty();
        let mut pause = self.instance.next_request_at() - now;
        if duty != Duty::StandBy {
            pause = pause.min(self.instance.deadlines().stop - now);
        }
        if self.application.state().may_act() {
            pause = pause.min(self.instance.deadlines().kill - now);
        }
        let is_changing = !matches!(activity, Activity::Idle | Activity::Serving) || matches!(duty, Duty::Leave(_));
        if self.is_ending || is_changing {
            let elapsed = now - self.application.state().changed_at();
            pause = pause.min((elapsed / 50).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
        }
        pause
    }

    /// Returns whether a supervisor that must end has stopped its application and released the lease.
    fn has_ended(&mut self, now: Time) -> bool {
        if self.is_ending && self.application.state().activity() == Activity::Stuck {
            // The lease is never released now. Without a fence hook, only a running supervisor prevents split brain.
            let local = self.local_state(now);
            return self.instance.duty() == Duty::StandBy && !self.instance.blocks_promotions(&local);
        }
        if !self.is_ending || !self.application.state().is_off() {
            return false;
        }
        let has_timed_out = now - *self.off_since.get_or_insert(now) >= RELEASE_TIMEOUT;
        // Without a quorum, the release cannot be committed, so waiting for it would only delay the exit.
        has_timed_out || !self.instance.is_named() || !self.instance.has_quorum(now)
    }
}
