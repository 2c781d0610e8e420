//! The fence hook: before a promotion, it stops hosts that have lost the lease without releasing it.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use redirector_policy::lease::Token;
use redirector_types::time::Time;

use super::program::TOKEN_VARIABLE;

/// The environment variable that lists the nodes to fence.
const NODES_VARIABLE: &str = "REDIRECTOR_FENCE";

const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Fence {
    script: Option<String>,
    /// The running hook, its fencing token, and when it started.
    running: Option<(Child, Token, Time)>,
    /// The last fencing token for which the hook has succeeded.
    fenced_token: Token,
    /// Why the hook last failed, and when.
    failure: Option<(String, Time)>,
}

impl Fence {
    pub(crate) fn new(script: Option<String>) -> Self {
        Self { script, ..Self::default() }
    }

    pub(crate) fn exists(&self) -> bool {
        self.script.is_some()
    }

    /// Returns whether these nodes are fenced for a fencing token. Runs the hook repeatedly until they are.
    pub(crate) fn is_done(&mut self, token: Token, nodes: &[&str], now: Time) -> bool {
        self.reap(now);
        let Some(script) = &self.script else { return true };
        if nodes.is_empty() || self.fenced_token == token {
            return true;
        }
        if self.running.is_none() && self.failure.as_ref().is_none_or(|(_, at)| now - *at >= RETRY_INTERVAL) {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]).stdin(Stdio::null());
            match shell.env(NODES_VARIABLE, nodes.join(" ")).env(TOKEN_VARIABLE, token.0.to_string()).spawn() {
                Ok(child) => self.running = Some((child, token, now)),
                Err(error) => self.failure = Some((format!("cannot start the hook --fence: {error}"), now)),
            }
        }
        false
    }

    /// Returns the hook's last error, as long as the hook is being retried.
    pub(crate) fn failure(&self, now: Time) -> Option<&String> {
        let (why, failed_at) = self.failure.as_ref()?;
        let is_retrying = self.running.is_some() || now - *failed_at < 2 * RETRY_INTERVAL;
        is_retrying.then_some(why)
    }

    /// Collects the exit status of the hook, and kills a hook that has timed out.
    pub(crate) fn reap(&mut self, now: Time) {
        let Some((child, token, started_at)) = &mut self.running else { return };
        match child.try_wait() {
            Ok(Some(status)) if status.success() => (self.fenced_token, self.failure) = (*token, None),
            Ok(Some(status)) => self.failure = Some((format!("the hook --fence has failed ({status})"), now)),
            Ok(None) | Err(_) => {
                if now - *started_at >= TIMEOUT {
                    // Fails only if the hook has just exited.
                    let _ = child.kill();
                }
                return;
            }
        }
        self.running = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_promotion_fences_all_its_nodes_again() {
        let mut fence = Fence::new(Some(r#"test "$REDIRECTOR_TOKEN $REDIRECTOR_FENCE" = "7 n1 n2""#.to_owned()));
        for (token, succeeds) in [(Token(7), true), (Token(8), false)] {
            assert!(!fence.is_done(token, &["n1", "n2"], Time::ZERO));
            fence.running.as_mut().unwrap().0.wait().unwrap();
            assert_eq!(fence.is_done(token, &["n1", "n2"], Time::ZERO), succeeds);
        }
    }

    #[test]
    fn hook_that_hangs_is_killed_and_has_failed() {
        let mut fence = Fence::new(Some("exec sleep 60".to_owned()));
        let later = Time::ZERO + TIMEOUT;
        assert!(!fence.is_done(Token(1), &["n1"], Time::ZERO));
        fence.reap(later);
        fence.running.as_mut().unwrap().0.wait().unwrap();
        assert!(!fence.is_done(Token(1), &["n1"], later));
        assert!(fence.failure(later).is_some());
    }
}
