//! Asks all other agents for a part of their state, and answers their questions. Views of the whole cluster use it.
//!
//! ```text
//! view ─► Handle::ask_peers ─► QUIC ═══► the peer's loop ─► task ─► its Handle::status
//! ```

use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::now;
use redirector_base::node::{NodeId, name};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::request::{Answer, Handle, Status};
use crate::cluster::codec::{self, Kind};
use crate::cluster::transport::{Channel, Incoming, Transport};

/// How long a peer may take to answer. A busy agent sends its last known state after one second.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a peer may take to acknowledge the question. The connection to a dead agent stays open for some seconds.
const ACK_TIMEOUT: Duration = Duration::from_millis(500);

/// What another node or a witness has answered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerAnswer {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its answer, or why there is none. A witness rejects most questions.
    pub answer: Result<Answer, String>,
    /// This host's monotonic time halfway between question and answer, in ms. It relates the two clocks.
    pub midway_ms: u64,
}

/// The other members of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct StatusPeers {
    pub(crate) transport: Transport,
    pub(crate) cluster: u32,
}

impl StatusPeers {
    /// Asks all at the same time. Returns one entry for each, sorted by id.
    pub(super) async fn ask(&self, status: Status) -> Vec<PeerAnswer> {
        let mut asked = JoinSet::new();
        for node in self.transport.counters().peers.into_keys() {
            let peers = self.clone();
            asked.spawn(async move {
                let asked_at = now();
                let answer = peers.ask_one(node, status).await;
                PeerAnswer { node, name: name(node), answer, midway_ms: asked_at.midpoint(now()) / 1_000_000 }
            });
        }
        let mut answers = asked.join_all().await;
        answers.sort_by_key(|answer| answer.node);
        answers
    }

    async fn ask_one(&self, node: NodeId, status: Status) -> Result<Answer, String> {
        let question = codec::seal(Kind::StatusRequest, self.cluster.into(), &status);
        let received = self.transport.datagrams_from(node);
        let is_dead = async {
            sleep(ACK_TIMEOUT).await;
            self.transport.datagrams_from(node) == received
        };
        let bytes = tokio::select! {
            answer = self.transport.request(node, Channel::Control, question, ANSWER_TIMEOUT) => answer,
            true = is_dead => return Err("its agent does not run, or cannot be reached".to_owned()),
        };
        let bytes = bytes.map_err(|error| error.to_string())?;
        codec::open(Kind::StatusAnswer, self.cluster.into(), &bytes).map_err(|error| error.to_string())
    }
}

/// Starts a task that answers a peer's question for a status. Returns any other message.
pub(super) fn answer(agent: &Handle, cluster: u32, incoming: Incoming) -> Option<Incoming> {
    let Ok(status) = codec::open::<Status>(Kind::StatusRequest, cluster.into(), &incoming.payload) else {
        return Some(incoming);
    };
    let (agent, reply) = (agent.clone(), incoming.reply?);
    tokio::spawn(async move {
        let (answer, _) = agent.status(status).await;
        // The answer of a large site has megabytes, and the agent's loop runs on this thread.
        tokio::task::spawn_blocking(move || {
            // The peer may have given up.
            let _ = reply.send(codec::seal(Kind::StatusAnswer, cluster.into(), Arc::as_ref(&answer)));
        });
    });
    None
}
