//! Drains this node while its application is unhealthy. Requests to the agent are repeated until they succeed, and
//! never block.
//!
//! Several supervisors and the operator can drain the same node. It must drain as long as one supervisor wants it, and
//! a supervisor ends only a drain that it started itself. So each one first checks whether the node drains already, and
//! repeats its request if someone else has ended the drain. A marker file remembers the drain, so that the next
//! supervisor can end it after a restart.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use anyhow::Result;
use redirector_base::clock::TimeExt as _;
use redirector_config::NodeConfig;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::task::JoinHandle;

use crate::api::{self, Client, ClientError, DrainOptions};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two attempts to drain or undrain. While the node must drain, the drain is also checked this often.
const STEP_INTERVAL: Duration = Duration::from_secs(2);

/// What a successful step has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The node was in the wanted state already.
    Unchanged,
    Drained,
    Undrained,
}

/// Starts and ends a drain of this node, and leaves the drains of others alone. Its calls block.
#[derive(Clone)]
pub(crate) struct DrainClient {
    node: NodeId,
    api: Client,
    /// Whether this client, or an earlier one with its marker, may have started the drain.
    may_be_ours: bool,
    /// A file that persists `may_be_ours` across restarts.
    marker: PathBuf,
    /// Whether the last write of the marker failed. Only the first failure is logged.
    has_marker_failed: bool,
}

impl DrainClient {
    /// `marker` names a file in the node's data directory.
    pub(crate) fn new(node: &NodeConfig, marker: &str) -> Self {
        let marker = node.data_dir.join(marker);
        let api = Client::new(api::path(node)).within(REQUEST_TIMEOUT);
        Self { node: node.id, api, may_be_ours: marker.exists(), marker, has_marker_failed: false }
    }

    /// Drains the node, unless it drains already. Fails for the last node that serves.
    pub(crate) fn start(&mut self) -> Result<Outcome> {
        if self.api.drain_state(self.node)?.drains {
            // An earlier write of the marker may have failed.
            if self.may_be_ours {
                self.set_marker();
            }
            return Ok(Outcome::Unchanged);
        }

        // Set the marker before the request: if no response arrives, the drain may have started.
        self.set_marker();
        // If the application fails on all nodes, the supervisors must not drain the whole cluster.
        let result = self.api.drain(self.node, DrainOptions { unless_last: true });
        // Only a definite rejection clears the marker. After any other error, the drain may have started, and no
        // supervisor would end it.
        if matches!(&result, Err(ClientError::Rejected(problem)) if !problem.is_unsure()) {
            self.clear_marker();
        }
        Ok(result.map(|_| Outcome::Drained)?)
    }

    /// Ends the drain if [`Self::start`] has begun it, in this process or an earlier one.
    pub(crate) fn end(&mut self) -> Result<Outcome> {
        if !self.may_be_ours {
            return Ok(Outcome::Unchanged);
        }
        // This fails until the agent knows its cluster. Its result does not matter: an earlier drain request may still
        // take effect.
        self.api.drain_state(self.node)?;
        self.api.undrain(self.node)?;
        self.clear_marker();
        Ok(Outcome::Undrained)
    }

    fn set_marker(&mut self) {
        self.may_be_ours = true;
        let written = if self.marker.exists() { Ok(()) } else { fs::write(&self.marker, "") };
        let had_failed = std::mem::replace(&mut self.has_marker_failed, written.is_err());
        if let (Err(error), false) = (written, had_failed) {
            let file = self.marker.display();
            tracing::error!(%error, "cannot create {file}: after a restart, only `redirector undrain` ends this drain");
        }
    }

    fn clear_marker(&mut self) {
        self.may_be_ours = false;
        if let Err(error) = fs::remove_file(&self.marker)
            && error.kind() != io::ErrorKind::NotFound
        {
            let file = self.marker.display();
            tracing::error!(%error, "cannot remove {file}: remove it by hand, or a restart may end another drain");
        }
    }
}

/// Drains one node for one supervisor.
pub(crate) struct NodeDrain {
    /// Why the node must drain; `None` if it must serve.
    drain_reason: Option<String>,
    client: DrainClient,
    pending: Option<PendingStep>,
    next_step_at: Time,
    /// Whether the last request failed. Only the first failure of a series is logged.
    is_failing: bool,
    /// The last success since the goal changed. Each is logged once.
    last_outcome: Option<Outcome>,
}

/// A step that runs on a blocking thread.
struct PendingStep {
    /// Whether the node had to drain when the step began.
    must_drain: bool,
    /// Returns its copy of the client too, which even a failed step may have changed.
    task: JoinHandle<(Result<Outcome>, DrainClient)>,
}

impl NodeDrain {
    /// `name` is the supervisor's name.
    pub(crate) fn new(name: &str, node: &NodeConfig) -> Self {
        let client = DrainClient::new(node, &format!("supervisor-{name}.drains"));
        Self {
            drain_reason: client.may_be_ours.then(|| "the previous supervisor started the drain".to_owned()),
            last_outcome: client.may_be_ours.then_some(Outcome::Drained),
            client,
            pending: None,
            next_step_at: Time::now(),
            is_failing: false,
        }
    }

    /// Whether the node must drain.
    pub(crate) fn must_drain(&self) -> bool {
        self.drain_reason.is_some()
    }

    /// Sets why the node must drain; `None` means that it must serve.
    pub(crate) fn set_reason(&mut self, reason: Option<String>) {
        self.drain_reason = reason;
        self.last_outcome = None;
        self.next_step_at = Time::now();
    }

    /// Processes the agent's last response, and sends the next request if one is due.
    pub(crate) async fn poll(&mut self, name: &str) {
        if let Some(finished) = self.pending.take_if(|pending| pending.task.is_finished()) {
            self.finish_step(name, finished).await;
        }

        let must_drain = self.must_drain();
        let has_work = must_drain || self.client.may_be_ours;
        if self.pending.is_some() || !has_work || Time::now() < self.next_step_at {
            return;
        }
        let mut client = self.client.clone();
        let task =
            tokio::task::spawn_blocking(move || (if must_drain { client.start() } else { client.end() }, client));
        self.pending = Some(PendingStep { must_drain, task });
    }

    async fn finish_step(&mut self, name: &str, step: PendingStep) {
        // If the goal has changed since, the next request goes out at once.
        if step.must_drain == self.must_drain() {
            self.next_step_at = Time::now() + STEP_INTERVAL;
        }
        let outcome = match step.task.await {
            Ok((outcome, client)) => {
                self.client = client;
                outcome
            }
            Err(error) => Err(error.into()),
        };

        let was_failing = std::mem::replace(&mut self.is_failing, outcome.is_err());
        match outcome {
            Ok(outcome) => self.log_outcome(name, outcome),
            Err(_) if was_failing => {}
            Err(error) => {
                let request = if step.must_drain { "drain" } else { "undrain" };
                tracing::error!(name, "{request} request failed, will retry: {error:#}");
            }
        }
    }

    fn log_outcome(&mut self, name: &str, outcome: Outcome) {
        let previous = self.last_outcome.replace(outcome);
        match (outcome, &self.drain_reason) {
            (Outcome::Drained, Some(why)) if previous.is_some() => {
                tracing::warn!(name, "drain was ended by the operator or another supervisor, node drains again: {why}");
            }
            (Outcome::Drained, Some(why)) => tracing::warn!(name, "node drains: {why}"),
            (Outcome::Drained, None) => tracing::warn!(name, "node drains, but its application is healthy again"),
            (Outcome::Unchanged, Some(why)) if previous.is_none() => tracing::warn!(name, "node already drains: {why}"),
            (Outcome::Unchanged, _) => {}
            (Outcome::Undrained, _) => tracing::warn!(name, "application is healthy again: node no longer drains"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use parking_lot::Mutex;
    use redirector_agent::request::{Changed, Handle, Message, Operation, Rejection, StatusCache};
    use redirector_config::ConfigVersion;

    use super::*;

    /// What an agent knows of its node's drain.
    #[derive(Default)]
    struct Agent {
        drains: bool,
        is_last: bool,
        /// Whether it responds with "unsure", and leaves the drain to the test.
        is_slow: bool,
        requests: Vec<&'static str>,
    }

    impl Agent {
        fn execute(&mut self, operation: &Operation) -> Result<Changed, Rejection> {
            let is_drain = matches!(operation, Operation::Drain { unless_last: true, .. });
            self.requests.push(if is_drain { "drain" } else { "undrain" });
            if is_drain && (self.is_last || self.is_slow) {
                return Err(Rejection { is_unsure: self.is_slow, ..Rejection::permanent("no") });
            }
            self.drains = is_drain;
            Ok(Changed::nothing("n7".into(), ConfigVersion(1)))
        }
    }

    /// Such an agent at a real socket.
    struct Node {
        directory: tempfile::TempDir,
        settings: NodeConfig,
        agent: Arc<Mutex<Agent>>,
    }

    impl Node {
        fn start() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let mut config = redirector_config::parse("example", include_str!("../../example-small.toml")).unwrap();
            config.node.run_dir = directory.path().to_owned();
            config.node.data_dir = directory.path().to_owned();
            config.node.name = "n7".into();
            let (handle, mut messages) = Handle::new(StatusCache::default());
            let server = api::listen(Path::new("example"), &config, handle).unwrap();
            let node = Self { directory, settings: config.node, agent: Arc::default() };
            let agent = node.agent.clone();
            std::thread::spawn(move || {
                let _server = server;
                while let Some(message) = messages.blocking_recv() {
                    match message {
                        Message::IsDraining(_, reply) => reply.send(Ok(agent.lock().drains)).unwrap(),
                        Message::Execute { operation, reply, .. } => {
                            reply.send(agent.lock().execute(&operation)).unwrap()
                        }
                        other => panic!("{other:?}"),
                    }
                }
            });
            node
        }

        fn supervisor(&self, name: &str) -> NodeDrain {
            NodeDrain::new(name, &self.settings)
        }

        fn drains(&self) -> bool {
            self.agent.lock().drains
        }

        /// Returns the requests since the last call.
        fn requests(&self) -> Vec<&'static str> {
            std::mem::take(&mut self.agent.lock().requests)
        }
    }

    /// Sends one request and waits for its response.
    async fn run_one_step(drain: &mut NodeDrain) {
        drain.next_step_at = Time::now();
        drain.poll("test").await;
        if let Some(step) = drain.pending.take() {
            drain.finish_step("test", step).await;
        }
    }

    async fn fail(drain: &mut NodeDrain) {
        drain.set_reason(Some("application is unhealthy".to_owned()));
        run_one_step(drain).await;
    }

    async fn recover(drain: &mut NodeDrain) {
        drain.set_reason(None);
        run_one_step(drain).await;
    }

    #[tokio::test]
    async fn node_drains_while_any_of_two_supervisors_wants_it() {
        for first_failed in [0, 1] {
            for first_recovered in [0, 1] {
                let node = Node::start();
                let mut supervisors = [node.supervisor("a"), node.supervisor("b")];
                for at in [first_failed, 1 - first_failed] {
                    fail(&mut supervisors[at]).await;
                    assert!(node.drains());
                }
                assert_eq!(node.requests(), ["drain"], "the second finds it draining");
                recover(&mut supervisors[first_recovered]).await;
                run_one_step(&mut supervisors[1 - first_recovered]).await;
                assert!(node.drains(), "the other supervisor still needs the drain");
                let again: &[&str] = if first_recovered == first_failed { &["undrain", "drain"] } else { &[] };
                assert_eq!(node.requests(), again);
                supervisors[1 - first_recovered].set_reason(None);
                for supervisor in &mut supervisors {
                    run_one_step(supervisor).await;
                }
                assert!(!node.drains(), "both applications are healthy");
                assert_eq!(node.requests(), ["undrain"]);
                assert_eq!(fs::read_dir(&node.directory).unwrap().count(), 2, "only the sockets are left");
            }
        }
    }

    #[tokio::test]
    async fn drain_of_the_operator_is_kept_and_an_ended_drain_is_repeated() {
        let node = Node::start();
        node.agent.lock().drains = true;
        let mut supervisor = node.supervisor("a");
        fail(&mut supervisor).await;
        recover(&mut supervisor).await;
        assert!(node.drains() && node.requests().is_empty(), "the supervisor must not end the operator's drain");
        node.agent.lock().drains = false;
        fail(&mut supervisor).await;
        node.agent.lock().drains = false;
        run_one_step(&mut supervisor).await;
        assert!(node.drains(), "the drain is requested again after an operator has ended it");
        assert_eq!(node.requests(), ["drain", "drain"]);
        node.agent.lock().drains = false;
        recover(&mut supervisor).await;
        assert!(node.requests() == ["undrain"] && !supervisor.client.may_be_ours, "it serves already");
    }

    #[tokio::test]
    async fn drain_with_unknown_result_is_ended() {
        for is_done_before in [true, false] {
            let node = Node::start();
            node.agent.lock().is_slow = true;
            let mut supervisor = node.supervisor("a");
            fail(&mut supervisor).await;
            assert!(
                supervisor.client.may_be_ours && node.supervisor("a").must_drain(),
                "the next supervisor knows of it too"
            );
            node.agent.lock().drains = is_done_before;
            recover(&mut supervisor).await;
            assert_eq!((node.requests(), node.drains()), (vec!["drain", "undrain"], false));
            assert!(!supervisor.client.may_be_ours);
        }
    }

    #[tokio::test]
    async fn next_supervisor_ends_the_drain_of_the_previous_one() {
        let node = Node::start();
        let mut supervisor = node.supervisor("a");
        fail(&mut supervisor).await;
        drop(supervisor);
        assert!(!node.supervisor("b").must_drain(), "another application's supervisor");
        let mut supervisor = node.supervisor("a");
        assert!(supervisor.must_drain());
        run_one_step(&mut supervisor).await;
        recover(&mut supervisor).await;
        assert_eq!(node.requests(), ["drain", "undrain"]);
        assert!(!node.supervisor("a").must_drain());
    }

    #[tokio::test]
    async fn failing_disk_does_not_prevent_the_drain() {
        let mut node = Node::start();
        node.settings.data_dir.push("absent");
        let mut supervisor = node.supervisor("a");
        fail(&mut supervisor).await;
        assert!(node.drains() && supervisor.client.may_be_ours);
        fs::create_dir(&node.settings.data_dir).unwrap();
        run_one_step(&mut supervisor).await;
        assert!(node.supervisor("a").must_drain());
        assert_eq!(node.requests(), ["drain"]);
    }

    #[tokio::test]
    async fn last_serving_node_does_not_drain() {
        let node = Node::start();
        node.agent.lock().is_last = true;
        let mut supervisor = node.supervisor("a");
        fail(&mut supervisor).await;
        assert!(
            !node.drains() && !supervisor.client.may_be_ours && !node.supervisor("a").must_drain(),
            "the drain was rejected"
        );
        // Another supervisor drains the node. This one did not start that drain.
        node.agent.lock().drains = true;
        recover(&mut supervisor).await;
        assert_eq!(node.requests(), ["drain"]);
        node.agent.lock().drains = false;
        node.agent.lock().is_last = false;
        fail(&mut supervisor).await;
        assert!(node.drains() && supervisor.client.may_be_ours);
    }
}
