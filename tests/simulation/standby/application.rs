//! The model of an application and its hooks. The hook `promote` gives the host a resource, such as an address. Only the
//! hook `demote` or a power cut takes it away.

use std::time::Duration;

use fixtures::random::Random;
use redirector_policy::lease::Token;
use redirector_policy::lifecycle::{Lifecycle, Promotion, Runner, Timeouts};
use redirector_types::node::NodeId;

use super::World;
use super::faults::Repair;
use crate::SECOND;

/// They are longer than any pause of a supervisor.
const TIMEOUTS: Timeouts =
    Timeouts { start: Duration::from_secs(30), keepalive: Duration::from_secs(5), stop: Duration::from_secs(30) };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hooks {
    /// The application is started on the active host.
    None,
    WithFence,
    WithoutFence,
}

/// The hooks that fail at present.
#[derive(Default)]
pub(super) struct FailingHooks {
    pub(super) promote: bool,
    pub(super) demote: bool,
    pub(super) fence: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Process {
    Running,
    Stopping,
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Hook {
    Promoting,
    Demoting,
    Succeeded,
    Failed,
}

pub(super) struct Application {
    pub(super) hooks: Hooks,
    pub(super) failing: FailingHooks,
    process: Process,
    hook: Option<Hook>,
    has_resource: bool,
    /// The fence hook that runs: its token and its nodes. And the last token for which it has succeeded.
    fence: Option<(Token, Vec<NodeId>)>,
    fenced: Token,
}

impl Application {
    pub(super) fn new(hooks: Hooks) -> Self {
        let (failing, fenced) = Default::default();
        Self { hooks, failing, process: Process::Ended, hook: None, has_resource: false, fence: None, fenced }
    }

    /// Returns the state with which a supervisor starts. The processes of the last one have ended with it.
    pub(super) fn new_lifecycle(&mut self) -> Lifecycle {
        self.kill();
        let mut lifecycle =
            Lifecycle::new(if self.hooks == Hooks::None { Promotion::Start } else { Promotion::Hook }, TIMEOUTS);
        if self.has_resource {
            lifecycle.inherit_promotion();
        }
        lifecycle
    }

    pub(super) fn crash(&mut self) {
        self.process = Process::Ended;
    }

    pub(super) fn power_off(&mut self) {
        self.has_resource = false;
        self.fence = None;
    }

    /// Returns whether these nodes are fenced for a token. Starts the hook otherwise.
    pub(super) fn is_fenced(&mut self, token: Token, nodes: impl Iterator<Item = NodeId>) -> bool {
        let nodes: Vec<NodeId> = nodes.collect();
        let is_done = self.hooks != Hooks::WithFence || nodes.is_empty() || self.fenced == token;
        self.fence = (!is_done).then_some((token, nodes));
        is_done
    }

    /// Perhaps lets a hook end, or an application that was asked to stop.
    pub(super) fn progress(&mut self, may_stop: bool, random: &mut Random) {
        if !random.once_in(10) {
            return;
        }
        if self.process == Process::Stopping && may_stop {
            self.process = Process::Ended;
        }
        self.hook = match self.hook {
            Some(Hook::Promoting) if self.failing.promote => Some(Hook::Failed),
            Some(Hook::Demoting) if self.failing.demote => Some(Hook::Failed),
            Some(Hook::Promoting) => Some(Hook::Succeeded),
            Some(Hook::Demoting) => {
                self.has_resource = false;
                Some(Hook::Succeeded)
            }
            ended => ended,
        };
    }
}

impl Runner for Application {
    fn start(&mut self, _: Option<Token>) -> Result<(), String> {
        self.process = Process::Running;
        Ok(())
    }

    fn promote(&mut self, _: Token) -> Result<(), String> {
        // It may fail or be killed after this.
        self.hook = Some(Hook::Promoting);
        self.has_resource = true;
        Ok(())
    }

    fn demote(&mut self) -> Result<(), String> {
        self.hook = Some(Hook::Demoting);
        Ok(())
    }

    fn has_changed(&mut self) -> Result<bool, String> {
        match self.hook {
            Some(Hook::Failed) => Err("the hook has failed".to_owned()),
            hook => Ok(hook == Some(Hook::Succeeded)),
        }
    }

    fn is_seen(&mut self) -> bool {
        self.process != Process::Ended
    }

    fn exit(&mut self) -> Option<String> {
        (self.process == Process::Ended).then(|| "the application has ended".to_owned())
    }

    fn terminate(&mut self) {
        self.process = Process::Stopping;
    }

    fn kill(&mut self) {
        self.process = Process::Ended;
        self.hook = None;
    }

    fn have_ended(&mut self) -> bool {
        true
    }
}

impl World {
    /// Perhaps lets the fence hook of a host succeed. It powers off hosts, which boot again a second later.
    pub(super) fn fence_for(&mut self, index: usize) {
        let application = &mut self.hosts[index].application;
        let Some((token, nodes)) = application.fence.take() else { return };
        if application.failing.fence || !self.random.once_in(10) {
            return;
        }
        application.fenced = token;
        for node in nodes {
            self.note(format!("{node} is fenced for {token:?}"));
            let index = usize::from(node) - 1;
            let host = &mut self.hosts[index];
            host.agent = None;
            host.supervisor = None;
            host.application.power_off();
            self.repairs.push((self.now + SECOND, Repair::Host(index)));
        }
    }

    pub(super) fn check_resource(&self) -> Result<(), String> {
        let hosts: Vec<NodeId> = self.hosts.iter().filter(|it| it.application.has_resource).map(|it| it.id).collect();
        if hosts.len() > 1 { Err(format!("two hosts have the resource of the hook: {hosts:?}")) } else { Ok(()) }
    }
}
