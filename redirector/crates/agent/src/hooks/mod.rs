//! Hooks: programs and URLs that are notified of changes. They run on a thread of their own, and the agent never waits
//! for it.
//!
//! ```text
//! event ─► outbox of each hook ─► task ─► circuit breaker ─► program, or POST
//! ```
//!
//! A notice is a *change* or a *repeat*. A repeat carries the present state of an object. A hook gets repeats when the
//! agent starts, after a failed delivery, and after its outbox has overflowed.

mod deliver;
mod vip_roles;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::breaker::{Breaker, Breakers, Policy};
use redirector_base::wall_clock::wall_clock_ms;
use redirector_base::worker;
use redirector_config::{Config, HookConfig, HookEvent};
use redirector_policy::event::Event;
use redirector_policy::hook_outbox::{Notice, Outbox};
use redirector_types::node::name;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub(crate) use self::vip_roles::Eligibilities;
use self::vip_roles::VipRoles;
use crate::event_log::EventLog;
use crate::vip::{HolderChange, Vips};

/// Pause before the first retry. It doubles with each further one, up to 16 s.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Pause before a state is delivered again after all retries have failed. Changes do not wait for it.
const REPEAT_PAUSE: Duration = Duration::from_secs(10);

/// All hooks of this node.
pub(super) struct Hooks {
    node: String,
    hooks: Vec<Arc<Hook>>,
    /// Whether [`Self::set_present`] was called. Earlier changes are dropped, since the first state includes them.
    has_state: bool,
    /// `None` until the VIPs have started.
    vip_roles: Option<VipRoles>,
}

/// One hook. The agent fills its outbox, and its task empties it.
struct Hook {
    config: HookConfig,
    outbox: Mutex<Outbox>,
    has_news: Notify,
    breaker: Arc<Breaker>,
    event_log: EventLog,
}

impl Hooks {
    /// Starts the thread, if there are hooks.
    pub(super) fn start(config: &Config, breakers: &Breakers, event_log: &EventLog) -> io::Result<Self> {
        let hooks = config.hooks.iter().map(|config| Hook {
            config: config.clone(),
            outbox: Mutex::default(),
            has_news: Notify::new(),
            breaker: breakers.breaker(format!("hook {}", config.name), policy(config.timeout)),
            event_log: event_log.clone(),
        });
        let hooks: Vec<Arc<Hook>> = hooks.map(Arc::new).collect();
        if !hooks.is_empty() {
            let hooks = hooks.clone();
            worker::spawn_async("hooks", async move || {
                hooks.into_iter().map(Hook::run).collect::<JoinSet<()>>().join_all().await;
            })?;
        }
        Ok(Self { node: config.node.name.clone(), hooks, has_state: false, vip_roles: None })
    }

    /// Passes on an event, if hooks can subscribe to it.
    pub(super) fn handle(&self, event: &Event) {
        match event {
            Event::VersionInstalled(version) => self.notify(HookEvent::VersionInstalled, [version.to_string()]),
            Event::QuorumLost => self.notify(HookEvent::QuorumLost, [String::new()]),
            Event::QuorumRestored => self.notify(HookEvent::QuorumRestored, [String::new()]),
            Event::NodeDown(node) => self.notify(HookEvent::NodeDown, [name(*node)]),
            Event::NodeUp(node) => self.notify(HookEvent::NodeUp, [name(*node)]),
            Event::VipAcquired(vip) => self.notify(HookEvent::VipAcquired, [vip.to_string()]),
            Event::VipReleased(vip) => self.notify(HookEvent::VipReleased, [vip.to_string()]),
            Event::BackendDown(backend) => self.notify(HookEvent::BackendDown, [backend.clone()]),
            Event::BackendUp { backend, .. } => self.notify(HookEvent::BackendUp, [backend.clone()]),
            Event::ServicesDown { services, .. } => self.notify(HookEvent::ServiceDown, services.keys().cloned()),
            Event::ServicesBack { up, .. } => self.notify(HookEvent::ServiceUp, up.iter().cloned()),
            _ => {}
        }
    }

    /// Passes on the changes of this node's roles for its VIPs. `changes` are those of `vips` since the last call.
    ///
    /// Roles are reliable from the start, and their order matters, so they do not wait for the first state.
    pub(super) fn update_vip_roles(&mut self, vips: &Vips, changes: &[HolderChange]) {
        if self.hooks.is_empty() {
            return;
        }
        let roles = self.vip_roles.get_or_insert_with(|| VipRoles::new(vips.held_at_start()));
        let eligibilities = vips.eligibilities();
        let mut events = Vec::new();
        for &HolderChange { vip, is_held, .. } in changes.iter().filter(|change| !change.is_source) {
            if is_held {
                events.extend(roles.acquire(vip).iter().map(|role| (*role, vip)));
            } else {
                events.extend(roles.release(vip, &eligibilities).map(|role| (role, vip)));
            }
        }
        events.extend(roles.update(&eligibilities));
        for (role, vip) in events {
            self.push(role, vip.to_string());
        }
    }

    /// Passes on changes of the same kind.
    fn notify(&self, event: HookEvent, subjects: impl IntoIterator<Item = String>) {
        for subject in subjects.into_iter().filter(|_| self.has_state) {
            self.push(event, subject);
        }
    }

    fn push(&self, event: HookEvent, subject: String) {
        let notice = self.notice(event, subject);
        for hook in &self.hooks {
            if hook.config.on.contains(&event) {
                hook.outbox.lock().push(notice.clone());
                hook.has_news.notify_one();
            } else {
                // A hook that subscribes only to "down" must not get it as a repeat after the object is up again.
                hook.outbox.lock().forget(&notice);
            }
        }
    }

    /// Sets the objects that exist, with their states. Hooks get the states that they have not had yet.
    pub(super) fn set_present(&mut self, state: Vec<(HookEvent, String)>) {
        self.has_state = true;
        let roles = self.vip_roles.iter().flat_map(VipRoles::present).map(|(role, vip)| (role, vip.to_string()));
        let notices: Vec<Notice> =
            state.into_iter().chain(roles).map(|(event, subject)| self.notice(event, subject)).collect();
        for hook in &self.hooks {
            let subscribed = notices.iter().filter(|notice| hook.config.on.contains(&notice.event)).cloned();
            hook.outbox.lock().set_present(subscribed);
            hook.has_news.notify_one();
        }
    }

    fn notice(&self, event: HookEvent, subject: String) -> Notice {
        Notice { event, subject, node: self.node.clone(), at_ms: wall_clock_ms(), is_repeat: false }
    }
}

/// Returns the policy of a hook's circuit breaker. Three calls that run into their time limit open it too.
fn policy(timeout: Duration) -> Policy {
    let window = Duration::from_secs(30) + 3 * timeout;
    Policy { failures: 3, window, timeout: Duration::from_secs(5), call_timeout: 2 * timeout }
}

impl Hook {
    /// Delivers one notice after the other.
    async fn run(self: Arc<Self>) {
        // Only the first of many failures is logged, so that a broken hook does not fill the event log.
        let mut is_failing = false;
        loop {
            let next = self.outbox.lock().pop();
            let Some(notice) = next else {
                tokio::select! {
                    () = self.has_news.notified() => {}
                    () = sleep(REPEAT_PAUSE), if is_failing => {
                        is_failing = self.outbox.lock().repeat_missed();
                    }
                }
                continue;
            };
            if let Err(why) = self.deliver(&notice).await {
                self.outbox.lock().note_missed(&notice);
                if !std::mem::replace(&mut is_failing, true) {
                    self.event_log.record(Event::HookFailed { hook: self.config.name.clone(), error: why });
                }
            }
        }
    }

    /// Delivers a notice, with retries. The time in which the circuit breaker is open uses none of them up.
    async fn deliver(&self, notice: &Notice) -> Result<(), String> {
        let mut retries = 0;
        loop {
            let permit = match self.breaker.acquire() {
                Ok(permit) => permit,
                Err(open) => {
                    sleep(open.again).await;
                    continue;
                }
            };
            let result = deliver::once(&self.config, notice).await.map_err(|error| format!("{error:#}"));
            permit.report_result(&result);
            // A failed repeat is queued again later. Retrying it here would delay changes.
            if result.is_ok() || notice.is_repeat || retries == self.config.retries {
                return result;
            }
            sleep(RETRY_PAUSE * (1 << retries.min(5))).await;
            retries += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use redirector_config::HookAction;
    use tempfile::NamedTempFile;

    use super::*;

    /// Returns a hook with one retry. Its script gets the file as `$0`.
    fn hook(script: &str, file: &NamedTempFile) -> Hook {
        let command = ["/bin/sh", "-c", script, file.path().to_str().unwrap()].map(str::to_owned).to_vec();
        let action = HookAction::Run { command };
        let timeout = Duration::from_secs(30);
        Hook {
            config: HookConfig { name: "a".to_owned(), on: vec![HookEvent::NodeDown], action, timeout, retries: 1 },
            outbox: Mutex::default(),
            has_news: Notify::new(),
            breaker: Breakers::default().breaker("a", policy(timeout)),
            event_log: EventLog::none(),
        }
    }

    fn node_down(is_repeat: bool) -> Notice {
        Notice { event: HookEvent::NodeDown, subject: "n2".to_owned(), node: "n1".to_owned(), at_ms: 1, is_repeat }
    }

    /// Delivers a notice to a script. Also returns what the script has written to its file.
    async fn deliver_to(script: &str, is_repeat: bool) -> (Result<(), String>, String) {
        let file = NamedTempFile::new().unwrap();
        let result = hook(script, &file).deliver(&node_down(is_repeat)).await;
        (result, fs::read_to_string(file.path()).unwrap())
    }

    #[tokio::test]
    async fn state_is_repeated_after_a_failed_delivery() {
        let file = NamedTempFile::new().unwrap();
        let hook = hook(r#"$REDIRECTOR_IS_REPEAT && echo $REDIRECTOR_EVENT >"$0""#, &file);
        hook.outbox.lock().push(node_down(false));
        tokio::spawn(Arc::new(hook).run());
        let repeat = async {
            while fs::read_to_string(file.path()).unwrap() != "node-down\n" {
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(REPEAT_PAUSE + Duration::from_secs(60), repeat).await.expect("no repeat has come");
    }

    #[tokio::test]
    async fn failed_command_is_retried_unless_it_got_a_repeat() {
        for (is_repeat, attempts) in [(false, 2), (true, 1)] {
            let (result, written) = deliver_to(r#"echo secret >>"$0"; exit 3"#, is_repeat).await;
            assert_eq!(result.unwrap_err(), "/bin/sh ended with exit status: 3");
            assert_eq!(written.lines().count(), attempts);
        }
    }

    #[tokio::test]
    async fn command_runs_once_with_the_notice_as_its_environment() {
        let script =
            r#"echo $REDIRECTOR_EVENT $REDIRECTOR_SUBJECT $REDIRECTOR_NODE $REDIRECTOR_IS_REPEAT $HOME >>"$0""#;
        for is_repeat in [false, true] {
            assert_eq!(deliver_to(script, is_repeat).await, (Ok(()), format!("node-down n2 n1 {is_repeat}\n")));
        }
    }

    #[tokio::test]
    async fn processes_that_a_command_leaves_behind_are_killed() {
        let (result, pid) = deliver_to(r#"sleep 60 & echo $! >"$0""#, false).await;
        result.unwrap();
        let path = format!("/proc/{}/stat", pid.trim());
        let ended = async {
            // A zombie has ended too.
            while fs::read_to_string(&path).is_ok_and(|stat| !stat.contains(") Z ")) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), ended).await.unwrap();
    }
}
