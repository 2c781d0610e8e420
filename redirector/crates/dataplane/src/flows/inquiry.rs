//! Probes whether clients still have their TCP connections, by *tickles*: ACKs to which a live socket must respond.
//!
//! A node that sees only the client's packets cannot tell a closed connection from a half-closed one, and no node can
//! tell an idle client from a dead one. Where that [matters](Doubt), the node that counts the flow tickles the client:
//!
//! | the client's socket | its response | the flow |
//! |---|---|---|
//! | open or half-closed | ACK | stays, since XDP stamps its entry |
//! | closed | RST | ends |
//! | in TIME_WAIT | ACK | ends at the next tickle, since the backend resets that socket |
//! | vanished | none | [is unresponsive](Finding::Unresponsive) after some attempts |
//!
//! If both ends have closed at once, the backend is in TIME_WAIT too. It accepts the client's ACK and sends no reset, so
//! the connection would look half-closed for as long as tickles restart both timers. A drain therefore also
//! [ends the backend's TIME_WAIT](Inquiry::may_be_in_time_wait).
//!
//! Only unanswered tickles count against a client, never its idle time. So neither a restarted agent nor a stamp that lags
//! behind a replica's can end a connection.

use std::collections::HashMap;

use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::flow::{FlowState, Timestamp};
use redirector_tables::flows::Flow;
use redirector_tables::scan_result::ScanResult;

/// A scan selects at most this many connections, which take about a second to tickle.
const TICKLES_MAX: usize = 1 << 16;

/// A client is unresponsive after this many unanswered tickles.
const ATTEMPTS: u8 = 4;
/// Time between them if the result is urgent, in seconds. All together take about half a minute.
const RETRY_S: u64 = 7;
/// The same otherwise. All together outlast the 15 minutes for which a firewall may keep a half-closed connection.
const SLOW_RETRY_S: u64 = 240;
/// A flow that may be half-closed keeps its entry for this long without a response, since a firewall may drop tickles.
pub(super) const UNRESPONSIVE_CLOSE_S: u64 = ATTEMPTS as u64 * SLOW_RETRY_S;

/// Idle seconds before a tickle, by the number of responses since the client has last sent by itself.
const PAUSES_S: [u64; 6] = [2, 2, 4, 4, 8, 8];
/// The pause while a drain waits for a closed flow that is not confirmed. TIME_WAIT at both ends needs three tickles.
const DRAIN_PAUSE_S: u64 = 1;
/// The pause after [`PAUSES_S`]. It outlasts Linux's TIME_WAIT, which may ignore resets (RFC 1337) and restart at each tickle.
const LONG_PAUSE_S: u64 = 75;

/// A stateful firewall forgets a connection this many seconds after a reset, and then drops its tickles. Linux's is
/// `nf_conntrack_tcp_timeout_close`.
const FIREWALL_CLOSE_S: u64 = 10;

/// After this many responses, a socket is not in TIME_WAIT, even if one reset was lost or its backend was in TIME_WAIT too.
const CONFIRMING_RESPONSES: u8 = 3;

/// Why it matters whether a connection still exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// A drain waits for it.
    Draining,
    /// Its client has sent a FIN, and the entry stays only in case the connection is half-closed.
    Closing,
    /// It counts against its backend, which may have reset it. Its client is asked at this interval.
    Counted { interval_s: u64 },
    /// It has a source port, and its backend may have given up on the client.
    Unanswered,
}

/// What the tickles of a connection have shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// Nothing yet.
    Pending,
    /// The client has the connection.
    Open,
    /// The client has vanished, or a firewall drops its tickles.
    Unresponsive,
}

/// A connection in doubt.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) flow: &'a Flow,
    pub(super) doubt: Doubt,
    /// Whether a response would certainly change this node's entry.
    pub(super) shows_responses: bool,
}

/// The tickles of one connection. Times are monotonic seconds.
#[derive(Clone, Copy, Debug)]
struct Inquiry {
    /// The inquiry restarts if one of the first four fields changes.
    tag: u32,
    state: u8,
    doubt: Doubt,
    shows_responses: bool,
    /// Time of the client's last packet.
    heard_at_s: u64,
    asked_at_s: u64,
    scans_since_asked: u8,
    unanswered: u8,
    responses: u8,
    is_confirmed: bool,
    /// Whether the current scan has found the connection in doubt.
    is_current: bool,
}

impl Inquiry {
    fn new(candidate: Candidate<'_>, heard_at_s: u64) -> Self {
        Self {
            tag: candidate.flow.entry.tag(),
            state: candidate.flow.entry.state_bits(),
            doubt: candidate.doubt,
            shows_responses: candidate.shows_responses,
            heard_at_s,
            asked_at_s: 0,
            scans_since_asked: 0,
            unanswered: 0,
            responses: 0,
            is_confirmed: false,
            is_current: true,
        }
    }

    fn is_about(&self, candidate: Candidate<'_>) -> bool {
        self.tag == candidate.flow.entry.tag()
            && self.state == candidate.flow.entry.state_bits()
            && self.doubt == candidate.doubt
            && self.shows_responses == candidate.shows_responses
    }

    fn handle_scan(&mut self, heard_at_s: u64) {
        self.is_current = true;
        self.scans_since_asked = self.scans_since_asked.saturating_add(1);
        if heard_at_s > self.heard_at_s {
            // An unsolicited packet may be the connection's last one, so the backoff restarts.
            self.responses = if self.unanswered == 0 { 0 } else { self.responses.saturating_add(1) };
            self.is_confirmed |= self.responses >= CONFIRMING_RESPONSES;
            self.unanswered = 0;
            self.heard_at_s = heard_at_s;
        }
    }

    /// Returns whether the last tickle is this old. It is sent after its scan, so the next scan may miss the response.
    fn has_waited(&self, wait_s: u64, now_s: u64) -> bool {
        self.scans_since_asked >= 2 && now_s >= self.asked_at_s + wait_s
    }

    fn is_due(&self, now_s: u64) -> bool {
        match self.doubt {
            _ if self.unanswered == 0 && self.delays_drain() => now_s >= self.heard_at_s + DRAIN_PAUSE_S,
            _ if self.unanswered == 0 => {
                now_s >= self.heard_at_s + PAUSES_S.get(usize::from(self.responses)).unwrap_or(&LONG_PAUSE_S)
            }
            Doubt::Counted { interval_s } if self.unanswered < ATTEMPTS => self.has_waited(interval_s, now_s),
            // It may be a busy connection whose packets a replica serves.
            Doubt::Counted { interval_s } => self.has_waited(interval_s.max(LONG_PAUSE_S), now_s),
            Doubt::Draining | Doubt::Unanswered if self.unanswered < ATTEMPTS => self.has_waited(RETRY_S, now_s),
            _ => self.has_waited(SLOW_RETRY_S, now_s),
        }
    }

    /// Returns whether a drain waits for a closed flow whose connection is probably over.
    fn delays_drain(&self) -> bool {
        self.doubt == Doubt::Draining && self.state == FlowState::Closing as u8 && !self.is_confirmed
    }

    /// Returns whether such a flow may be in TIME_WAIT at both ends. Most clients respond to the first tickle with a reset,
    /// so their backends need no segment.
    fn may_be_in_time_wait(&self) -> bool {
        self.delays_drain() && self.responses > 0
    }

    fn finding(&self, now_s: u64) -> Finding {
        let has_timed_out =
            self.unanswered > ATTEMPTS || (self.unanswered == ATTEMPTS && self.has_waited(RETRY_S, now_s));
        if has_timed_out && self.shows_responses {
            Finding::Unresponsive
        } else if self.is_confirmed {
            Finding::Open
        } else {
            Finding::Pending
        }
    }
}

/// The connections whose clients this node asks. It is kept from one scan to the next.
#[derive(Debug, Default)]
pub struct Inquiries {
    /// By family and index of the flow's record.
    all: HashMap<(bool, u32), Inquiry>,
    /// The live nodes of the last scan.
    alive: NodeSet,
    /// See [`Self::is_urgent`]. In monotonic seconds.
    urgent_until_s: u64,
}

impl Inquiries {
    /// Forgets the connections that were not in doubt in the last scan.
    pub(super) fn begin_scan(&mut self, alive: NodeSet) {
        // Responses may have been lost with a node, or behind a partition.
        if std::mem::replace(&mut self.alive, alive) != alive {
            self.all.clear();
        }
        self.all.retain(|_, inquiry| std::mem::take(&mut inquiry.is_current));
        self.all.shrink_to(2 * self.all.len());
    }

    /// Returns whether scans must be fast, because a client that was just tickled may be in TIME_WAIT. Its backend then
    /// resets it, and its firewall passes the next tickle only for [`FIREWALL_CLOSE_S`]. Two slow scans take longer.
    pub(super) fn is_urgent(&self, now: Timestamp) -> bool {
        now.seconds < self.urgent_until_s
    }

    /// Returns whether a flow's client has been asked.
    pub(super) fn contains(&self, flow: &Flow) -> bool {
        self.all.get(&(flow.v6, flow.index())).is_some_and(|inquiry| inquiry.tag == flow.entry.tag())
    }

    /// Returns what is known about a connection, and adds it to the tickles of `result` if one is due.
    pub(super) fn ask(&mut self, candidate: Candidate<'_>, result: &mut ScanResult, now: Timestamp) -> Finding {
        let flow = candidate.flow;
        let tickles = if candidate.doubt == Doubt::Unanswered { &mut result.unanswered } else { &mut result.idle };
        let key = (flow.v6, flow.index());
        // Packets do not stamp an unassured entry. A response assures it, but only at some ages.
        let heard_at_s = if flow.entry.is_assured() { now.seconds.saturating_sub(flow.entry.idle(now)) } else { 0 };
        let can_ask = tickles.len() < TICKLES_MAX && (flow.entry.is_assured() || flow.entry.can_assure(now));

        let known = self.all.get(&key).copied().filter(|inquiry| inquiry.is_about(candidate));
        let mut inquiry = known.unwrap_or_else(|| Inquiry::new(candidate, heard_at_s));
        inquiry.handle_scan(heard_at_s);
        if can_ask && inquiry.is_due(now.seconds) {
            tickles.push(*flow);
            if inquiry.may_be_in_time_wait() {
                result.time_wait.push(*flow);
            }
            inquiry.asked_at_s = now.seconds;
            inquiry.scans_since_asked = 0;
            inquiry.unanswered = inquiry.unanswered.saturating_add(1);
            if flow.entry.is_closed() && !inquiry.is_confirmed {
                self.urgent_until_s = now.seconds + FIREWALL_CLOSE_S;
            }
        }
        if known.is_some() || inquiry.unanswered > 0 {
            self.all.insert(key, inquiry);
        }
        inquiry.finding(now.seconds)
    }
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord4};

    use super::*;

    /// Scans a flow once a second, whose client responds to each tickle. Returns the seconds after its last packet at
    /// which its backend must leave TIME_WAIT.
    fn tickles_that_end_time_wait(state: FlowState, doubt: Doubt) -> Vec<u64> {
        let at = |second: u64| Timestamp::at(second * 1_000_000_000);
        let entry = FlowEntry::first(1, 1, state, false, at(100)).refreshed(state, true, at(100));
        let mut flow = Flow { v6: false, place: (0, 0), entry, record: FlowRecord4::default().record() };
        let mut inquiries = Inquiries::default();
        let mut tickles = Vec::new();
        for now in (100..160).map(at) {
            let mut result = ScanResult::default();
            inquiries.begin_scan(NodeSet::default());
            inquiries.ask(Candidate { flow: &flow, doubt, shows_responses: true }, &mut result, now);
            if !result.idle.is_empty() {
                tickles.push((!result.time_wait.is_empty()).then_some(now.seconds - 100));
                flow.entry = flow.entry.restamped(now);
            }
        }
        assert!(tickles.len() > CONFIRMING_RESPONSES.into());
        tickles.into_iter().flatten().collect()
    }

    #[test]
    fn drain_ends_time_wait_on_the_backend_before_it_calls_a_flow_half_closed() {
        assert_eq!(tickles_that_end_time_wait(FlowState::Closing, Doubt::Draining), [2, 3]);
        assert!(tickles_that_end_time_wait(FlowState::Established, Doubt::Draining).is_empty());
        assert!(tickles_that_end_time_wait(FlowState::Closing, Doubt::Closing).is_empty());
    }
}
