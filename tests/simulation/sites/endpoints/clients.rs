//! Honest clients, and the service that each of them may expect.

use std::fmt;
use std::net::SocketAddrV4;

use fixtures::random::Random;
use redirector_config::Protocol;
use smoltcp::socket::tcp::State;

use super::backends::UDP_SILENCE_MAX_S;
use super::packet::{Identity, Message, Packet};
use super::stack::Stack;
use super::target;
use crate::SECOND;
use crate::sites::{Layout, ServerId};

/// The longest pause of a backend that the timeouts `udp` and `tcp_close` cover.
const PAUSE_MAX_S: u8 = UDP_SILENCE_MAX_S - 1;

/// A reply may be this late. A SYN that meets an old socket is repeated after 1 s, 3 s and 7 s.
const LATENESS_MAX: u64 = 8 * SECOND;

/// All nodes have a flow this long after its first reply.
const REPLICATION_TIME: u64 = SECOND;

/// Connections that a client opens from one port.
const CONNECTIONS_PER_PORT: u16 = 4;

/// What a client does after its first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    /// It waits for its replies, and closes.
    Short,
    /// It sends two datagrams at once, as a resolver does. The reply to the first one may be slow.
    AsksTwice,
    /// It sends a request every second.
    Busy,
    /// It sends a request shortly before the timeout `tcp_established`.
    Idle,
    /// It gets a stream of replies.
    Listens,
    /// It closes its own direction, and waits for a late reply.
    HalfClosed,
    /// It is never heard of after its first reply.
    Vanishes,
    /// It closes, and connects again from the same port.
    ReusesPort,
    /// It loses its socket after its first reply, and connects again from the same port.
    Restarts,
}

/// The service that a client may expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    None,
    /// It gets each reply in time, until the next fault or leap of the clocks. Hostile clients are no fault.
    WhileCalm,
    /// Its connection is replicated. It survives as long as its backend and one node do.
    Lasting,
}

/// A client with one TCP connection or UDP flow.
pub(super) struct Client {
    pub(super) promise: Promise,
    /// Whether it has never had an exemption.
    pub(super) is_checked: bool,
    /// Index of its service.
    pub(super) service: usize,
    pub(super) target: SocketAddrV4,
    /// `None` for UDP.
    pub(super) stack: Option<Stack>,
    /// The sender of its replies.
    pub(super) server: Option<ServerId>,
    /// When it got its last reply.
    pub(super) served_at: Option<u64>,
    habit: Habit,
    request: Message,
    first_served_at: Option<u64>,
    /// When it sends its next request.
    request_at: Option<u64>,
    /// Replies that it still waits for.
    replies_left: u8,
    /// When it began to wait for the handshake or for the next reply.
    waits_since: u64,
}

impl Client {
    pub(super) fn draw(address: SocketAddrV4, service: usize, layout: &Layout, now: u64, random: &mut Random) -> Self {
        use Habit::{AsksTwice, Busy, HalfClosed, Idle, Listens, Restarts, ReusesPort, Short, Vanishes};
        let target = target(service);
        let is_tcp = layout.services[service].protocol == Protocol::Tcp;
        let habit = if is_tcp {
            random.pick(&[Short, Busy, Busy, Idle, Idle, Listens, HalfClosed, Vanishes, Vanishes, ReusesPort, Restarts])
        } else if layout.services[service].has_one_reply {
            random.pick(&[Short, Short, AsksTwice, Busy])
        } else {
            random.pick(&[Short, Short, AsksTwice, Busy, Listens])
        };
        Self {
            promise: Promise::WhileCalm,
            is_checked: true,
            service,
            target,
            stack: is_tcp.then(|| Stack::connect(address, target, random.number())),
            server: None,
            served_at: None,
            habit,
            request: draw_request(Identity { address, serial: 0 }, habit, random),
            first_served_at: None,
            request_at: Some(now),
            replies_left: 0,
            waits_since: now,
        }
    }

    /// Returns its next connection from the same port, if that is its habit.
    pub(super) fn successor(&self, now: u64, random: &mut Random) -> Option<Self> {
        let client = Identity { serial: self.request.client.serial + 1, ..self.request.client };
        let reconnects = matches!(self.habit, Habit::ReusesPort | Habit::Restarts);
        (reconnects && client.serial < CONNECTIONS_PER_PORT).then(|| Self {
            promise: Promise::WhileCalm,
            is_checked: true,
            stack: Some(Stack::connect(client.address, self.target, random.number())),
            server: None,
            served_at: None,
            request: Message { client, ..self.request },
            first_served_at: None,
            request_at: Some(now),
            replies_left: 0,
            waits_since: now,
            ..*self
        })
    }

    pub(super) fn address(&self) -> SocketAddrV4 {
        self.request.client.address
    }

    /// Returns whether its replies come after the timeout of its flow.
    pub(super) fn outwaits_timeout(&self) -> bool {
        self.request.pause_s > PAUSE_MAX_S
    }

    /// Returns whether it has sent a datagram whose reply takes a while.
    pub(super) fn awaits_slow_datagram(&self) -> bool {
        self.stack.is_none() && self.request.pause_s > 0
    }

    /// Makes the promise last if the connection is old enough, and known to work. The site must be calm.
    pub(super) fn note_replication(&mut self, now: u64) {
        let stays = self.stack.is_some() && matches!(self.habit, Habit::Busy | Habit::Idle | Habit::Listens);
        let is_replicated = self.first_served_at.is_some_and(|at| now >= at + REPLICATION_TIME);
        let works = self.promise == Promise::WhileCalm || self.served_at == Some(now);
        if stays && is_replicated && works {
            self.promise = Promise::Lasting;
        }
    }

    /// Makes an idle client send its next request now.
    pub(super) fn wake(&mut self, now: u64) {
        self.request_at = self.request_at.map(|at| at.min(now));
    }

    /// Handles a packet. The error is a reply that the client has read, but that was written for another.
    pub(super) fn receive(&mut self, packet: &Packet, now: u64, output: &mut Vec<Packet>) -> Result<(), Message> {
        let replies: Vec<Message> = match (&mut self.stack, packet.tcp) {
            (Some(stack), Some(_)) => {
                stack.receive(packet, now, output);
                std::iter::from_fn(|| stack.read()).collect()
            }
            (None, None) => packet.messages().collect(),
            _ => Vec::new(),
        };
        for reply in replies {
            if reply.client != self.request.client {
                return Err(reply);
            }
            self.server = Some(reply.server);
            self.served_at = Some(now);
            self.first_served_at.get_or_insert(now);
            self.replies_left = self.replies_left.saturating_sub(1);
            self.waits_since = now;
        }
        self.run(now, output);
        Ok(())
    }

    /// Returns its response to a tickle.
    pub(super) fn challenge_ack(&self) -> Option<Packet> {
        Some(Packet::segment(self.address(), self.target, self.stack.as_ref()?.next_ack?, &[]))
    }

    /// Sends what is due.
    pub(super) fn run(&mut self, now: u64, output: &mut Vec<Packet>) {
        // A UDP client repeats a request that got no reply.
        let may_ask = self.stack.as_ref().is_none_or(|stack| self.replies_left == 0 && stack.can_write());
        if may_ask && self.request_at.is_some_and(|at| now >= at) {
            self.send_request(now, output);
        }

        let closes = match self.habit {
            Habit::HalfClosed => self.request_at.is_none(),
            Habit::Short | Habit::AsksTwice | Habit::Listens | Habit::ReusesPort => self.has_all_replies(),
            Habit::Busy | Habit::Idle | Habit::Vanishes | Habit::Restarts => false,
        };
        let Some(stack) = &mut self.stack else { return };
        // If the backend closes first, it is the one that keeps the connection in TIME_WAIT.
        let closes_in = if self.request.is_last { State::CloseWait } else { State::Established };
        if closes && stack.state() == closes_in {
            stack.close();
        }
        stack.poll(now, output);
    }

    fn send_request(&mut self, now: u64, output: &mut Vec<Packet>) {
        match &mut self.stack {
            Some(stack) => stack.write(self.request),
            None => output.push(Packet::datagram(self.request.client.address, self.target, self.request)),
        }
        if self.replies_left == 0 {
            self.waits_since = now;
        }
        self.replies_left = self.request.replies;
        if self.habit == Habit::AsksTwice {
            output.push(Packet::datagram(self.address(), self.target, Message::request(self.request.client)));
            self.replies_left += 1;
        }
        self.request_at = match self.habit {
            Habit::Busy => Some(now + SECOND),
            Habit::Idle => Some(now + 100 * 60 * SECOND),
            _ => None,
        };
    }

    fn has_all_replies(&self) -> bool {
        self.request_at.is_none() && self.replies_left == 0
    }

    /// Returns whether it has got all that it wanted.
    pub(super) fn has_finished(&self) -> bool {
        let is_closed =
            self.stack.as_ref().is_none_or(|stack| matches!(stack.state(), State::Closed | State::TimeWait));
        match self.habit {
            Habit::Vanishes | Habit::Restarts => self.served_at.is_some(),
            _ => self.has_all_replies() && is_closed,
        }
    }

    /// Returns whether its connection has ended too early.
    pub(super) fn is_reset(&self) -> bool {
        !self.has_finished() && self.stack.as_ref().is_some_and(|stack| stack.state() == State::Closed)
    }

    /// Returns whether the handshake or a reply is overdue.
    pub(super) fn is_starved(&self, now: u64) -> bool {
        let waits = self.replies_left > 0 || self.served_at.is_none();
        waits && now > self.waits_since + u64::from(self.request.pause_s) * SECOND + LATENESS_MAX
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { habit, service, server, request: Message { client, pause_s, .. }, .. } = self;
        let protocol = if self.stack.is_some() { "TCP" } else { "UDP" };
        write!(f, "{} #{} ({protocol}, s{service}, {habit:?}, pause {pause_s} s, ", client.address, client.serial)?;
        match server {
            Some(server) => write!(f, "on b{server})"),
            None => write!(f, "no reply yet)"),
        }
    }
}

fn draw_request(client: Identity, habit: Habit, random: &mut Random) -> Message {
    let plain = Message::request(client);
    let is_last = random.once_in(2);
    match habit {
        Habit::Busy | Habit::Idle | Habit::Restarts => plain,
        Habit::ReusesPort => Message { is_last, ..plain },
        Habit::Short | Habit::AsksTwice => {
            Message { pause_s: random.pick(&[0, 3, 10, 20, PAUSE_MAX_S]), is_last, ..plain }
        }
        Habit::Listens => Message { replies: random.pick(&[20, 250]), pause_s: random.pick(&[1, 1, 15]), ..plain },
        Habit::HalfClosed => Message { pause_s: random.pick(&[5, PAUSE_MAX_S, 45, 100]), ..plain },
        Habit::Vanishes => Message { replies: random.pick(&[1, 1, 2]), pause_s: 1, is_last, ..plain },
    }
}
