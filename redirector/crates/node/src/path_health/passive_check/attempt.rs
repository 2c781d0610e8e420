//! Classifies a flow that XDP has sampled for the passive check: has its client got a handshake, and a response?
//!
//! | a flow fails if | typical cause | modes |
//! |---|---|---|
//! | its client retransmits the SYN | no route to the clients, a firewall | all |
//! | its client sends a request, and closes without a byte in response | a frozen server | all |
//! | the server closes without a response | a proxy before a dead application | all; a RST only with `nat`, `snat` |
//! | its client sends no data for 2 s, but its other flows get responses | a firewall, a missing greeting | all |
//! | a request gets no response for 10 s, or a datagram none for 2 s | a frozen server | `nat`, `snat` |

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_ebpf::tables::passive_check::{FlowSample, state};
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::replies::Replies;

/// A client that closes sooner has not waited for a response. It may only have closed its own direction.
const PATIENCE_MIN: Duration = Duration::from_millis(200);

/// A flow has failed if nothing follows its SYN or its datagram for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The same for a request over TCP, if its response would pass the nodes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a client waits for. The two are evaluated apart, since a frozen server still accepts connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Milestone {
    /// The response to its SYN.
    Handshake,
    /// The first response of the application.
    Response,
}

impl Milestone {
    /// Describes the clients that do not reach it.
    pub fn missed(self) -> &'static str {
        match self {
            Self::Handshake => "clients retransmit their SYNs",
            Self::Response => "clients get no response",
        }
    }
}

/// How far a TCP flow has come. A client that waits or idles has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlowOutcome {
    /// It has its handshake, and no response has shown yet.
    Connected,
    Answered,
    Failed(Milestone),
}

/// A sampled TCP flow, as a node reports it for `status`. It has ages, since the nodes' clocks differ.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RecentFlow {
    pub began_ms_ago: u64,
    /// When its client last acted.
    pub changed_ms_ago: u64,
    pub outcome: FlowOutcome,
}

/// Whether a flow has reached a milestone.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) began_at: Time,
    /// When its client last acted. It may wait for half a minute before it gives up.
    pub(super) changed_at: Time,
    /// Hash of the client's address.
    pub(super) client: u32,
    pub(super) has_failed: bool,
}

/// A copy of a [`FlowSample`].
#[derive(Clone, Copy, Debug)]
pub(super) struct SampledFlow {
    pub(super) began_at: Time,
    client: u32,
    state: u8,
    delay: Duration,
    /// See [`Replies::watched_for`].
    watched_for: Duration,
}

impl SampledFlow {
    pub(super) fn read(sample: &FlowSample) -> Self {
        let progress = sample.progress();
        Self {
            began_at: Time::from_millis(sample.began_at_ms()),
            client: sample.key().client(),
            state: progress.state(),
            delay: Duration::from_millis(progress.delay_ms()),
            watched_for: Duration::ZERO,
        }
    }

    /// Returns when its client last acted.
    pub(super) fn changed_at(&self) -> Time {
        self.began_at + self.delay
    }

    /// Applies the path's reply counts. An unanswered datagram consumes one of the `answers`, and counts as answered.
    pub(super) fn match_replies(&mut self, replies: &Replies, answers: &mut usize, now: Time) {
        self.watched_for = replies.watched_for(self.changed_at(), now);
        if self.state == state::DATAGRAM && *answers > 0 {
            self.state = state::ANSWERED;
            *answers -= 1;
        }
    }

    /// Returns its client, if that has got a response.
    pub(super) fn served_client(&self) -> Option<u32> {
        (self.state == state::ANSWERED).then_some(self.client)
    }

    /// Returns `None` while the result is unknown. `served` are the clients that any backend of its service has answered.
    pub(super) fn attempt(&self, milestone: Milestone, served: &BTreeSet<u32>, now: Time) -> Option<Attempt> {
        let has_failed = match (milestone, self.state) {
            (Milestone::Handshake, state::OPENED | state::DATAGRAM) => return None,
            (Milestone::Handshake, state) => state == state::SYN_REPEATED,
            (Milestone::Response, state::ANSWERED) => false,
            (Milestone::Response, _) if self.is_unanswered(served, now) => true,
            (Milestone::Response, _) => return None,
        };
        Some(Attempt { began_at: self.began_at, changed_at: self.changed_at(), client: self.client, has_failed })
    }

    /// Returns `None` before the handshake's result is known. `expects_response` is false for a one-way protocol.
    pub(super) fn report(&self, expects_response: bool, now: Time) -> Option<RecentFlow> {
        let outcome = match self.state {
            state::OPENED | state::DATAGRAM => return None,
            state::SYN_REPEATED => FlowOutcome::Failed(Milestone::Handshake),
            state::ANSWERED => FlowOutcome::Answered,
            _ if expects_response && self.has_ended_unanswered() => FlowOutcome::Failed(Milestone::Response),
            _ => FlowOutcome::Connected,
        };
        let ms_ago = |time: Time| (now - time).as_millis() as u64;
        Some(RecentFlow { began_ms_ago: ms_ago(self.began_at), changed_ms_ago: ms_ago(self.changed_at()), outcome })
    }

    fn has_ended_unanswered(&self) -> bool {
        self.state == state::DISMISSED || (self.state == state::ABANDONED && self.delay >= PATIENCE_MIN)
    }

    fn is_unanswered(&self, served: &BTreeSet<u32>, now: Time) -> bool {
        let silence = now - self.changed_at();
        match self.state {
            state::REQUESTED => self.watched_for >= RESPONSE_TIMEOUT,
            state::DATAGRAM => self.watched_for >= SILENCE_MAX,
            // A client without a request may have been rejected, or wait for a greeting. But it may also be idle or
            // forged, so it counts only if its other flows get responses.
            state::OPENED => silence >= SILENCE_MAX && served.contains(&self.client),
            state::UNUSED => self.delay >= PATIENCE_MIN && served.contains(&self.client),
            _ => self.has_ended_unanswered(),
        }
    }
}
