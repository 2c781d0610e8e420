//! State machine of one session (RFC 5880, section 6.8). Inputs are packets and the time; outputs are packets to send.
//!
//! ```text
//!        ┌── peer: Down ──► Init ── peer: Init, Up ──┐
//!      Down                  │ timeout               ├─► Up
//!        └── peer: Init ─────┼───────────────────────┘   │
//!        ▲◄──────────────────┴── timeout; peer: Down, AdminDown
//! ```
//!
//! Until the session is up, it sends at most one packet per second (section 6.8.3). Then a poll informs the peer about
//! the configured timers. Times from a peer are calculated in 64 bits, so no value can overflow. The session never
//! sends faster than configured.

use std::time::Duration;

use redirector_policy::backend::check_result::CheckResult;
use redirector_types::time::Time;

use super::packet::{BfdState, Discard, Packet, diagnostic};

/// Shortest send interval while the session is not up, in µs (section 6.8.3).
const SLOW_TX_US: u32 = 1_000_000;
/// With a longer detection time, a session gives no check result for paths: other checks are faster.
pub(super) const MAX_USEFUL_DETECTION: Duration = Duration::from_secs(60);

/// Configured timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Timers {
    /// Shortest interval between sent packets.
    pub min_tx: Duration,
    /// Shortest interval between received packets.
    pub min_rx: Duration,
    /// Detection multiplier: after this many missing packets, the peer is down.
    pub multiplier: u8,
}

/// Values from the peer's last packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Remote {
    /// Its discriminator, 0 if unknown.
    pub discriminator: u32,
    /// Its state.
    pub state: BfdState,
    /// Why its session last changed its state.
    pub diagnostic: u8,
    /// Shortest interval between its packets, in µs.
    pub min_tx: u32,
    /// Shortest interval in which it can receive, in µs; 0: it wants no periodic packets.
    pub min_rx: u32,
    /// Its detection multiplier.
    pub multiplier: u8,
    /// Demand mode: it wants no periodic packets.
    pub demand: bool,
}

impl Default for Remote {
    fn default() -> Self {
        // Section 6.8.1: before the first packet, the peer is assumed to accept any rate.
        Self {
            discriminator: 0,
            state: BfdState::Down,
            diagnostic: diagnostic::NONE,
            min_tx: 0,
            min_rx: 1,
            multiplier: 0,
            demand: false,
        }
    }
}

/// A change of state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// Old state.
    pub from: BfdState,
    /// New state.
    pub to: BfdState,
    /// Diagnostic code.
    pub diagnostic: u8,
}

/// Session with one peer. Times are those of the caller's clock.
#[derive(Clone, Debug)]
pub(super) struct Session {
    timers: Timers,
    discriminator: u32,
    state: BfdState,
    diagnostic: u8,
    since: Time,
    remote: Remote,
    /// When the last valid packet arrived; `None` after the detection time.
    last_rx: Option<Time>,
    /// When the last packet was sent that was not a response.
    last_tx: Option<Time>,
    /// By how many thousandths the next interval is shortened (section 6.8.7).
    jitter: u32,
    /// State of the random number generator.
    rng_state: u64,
    /// The peer has not confirmed the timers yet.
    is_polling: bool,
    /// A poll of the peer needs a response.
    owes_response: bool,
    /// The peer must learn about a change at once.
    has_changed: bool,
    /// The session was up, and the peer has not disabled it since.
    was_up: bool,
    changes: Vec<Change>,
}

impl Session {
    /// Creates a session that is down. `discriminator` is unique on this host and not 0. `seed` randomizes the send
    /// intervals.
    pub(super) fn new(timers: Timers, discriminator: u32, seed: u64, now: Time) -> Self {
        Self {
            timers,
            discriminator,
            state: BfdState::Down,
            diagnostic: diagnostic::NONE,
            since: now,
            remote: Remote::default(),
            last_rx: None,
            last_tx: None,
            jitter: 0,
            rng_state: seed | 1,
            is_polling: false,
            owes_response: false,
            has_changed: false,
            was_up: false,
            changes: Vec::new(),
        }
    }

    /// Returns the state.
    pub(super) fn state(&self) -> BfdState {
        self.state
    }

    /// Returns why the state changed last.
    pub(super) fn diagnostic(&self) -> u8 {
        self.diagnostic
    }

    /// Returns when the state changed last.
    pub(super) fn since(&self) -> Time {
        self.since
    }

    /// Returns this session's discriminator.
    pub(super) fn discriminator(&self) -> u32 {
        self.discriminator
    }

    /// Returns the values from the peer's last packet.
    pub(super) fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Returns the check result for paths to the peer. It is unknown if the session was never up, because the peer may
    /// not support BFD. It is also unknown if the peer's administrator has disabled the session (RFC 5882, section
    /// 4.2).
    pub(super) fn check_result(&self) -> CheckResult {
        match self.state {
            BfdState::Up if self.detection().is_some_and(|time| time > MAX_USEFUL_DETECTION) => CheckResult::Unknown,
            BfdState::Up => CheckResult::Healthy,
            _ if self.was_up => CheckResult::Unhealthy,
            _ => CheckResult::Unknown,
        }
    }

    /// Returns the interval between two packets, without jitter. `None` if the peer wants no periodic packets.
    pub(super) fn interval(&self) -> Option<Duration> {
        let both_up = self.state == BfdState::Up && self.remote.state == BfdState::Up;
        if self.remote.min_rx == 0 || self.remote.demand && both_up && !self.is_polling {
            return None;
        }
        Some(Duration::from_micros(self.min_tx().max(self.remote.min_rx).into()))
    }

    /// Returns the detection time: after this long without a packet, the peer is down (section 6.8.4). `None` if no
    /// packets arrive.
    pub(super) fn detection(&self) -> Option<Duration> {
        let every = micros(self.timers.min_rx).max(self.remote.min_tx);
        self.last_rx?;
        Some(Duration::from_micros(u64::from(self.remote.multiplier) * u64::from(every)))
    }

    /// Handles a valid and authentic packet of this session.
    ///
    /// # Errors
    /// [`Discard::Held`] if the session is administratively down.
    pub(super) fn handle_packet(&mut self, packet: &Packet, now: Time) -> Result<(), Discard> {
        self.remote = Remote {
            discriminator: packet.my_discriminator,
            state: packet.state,
            diagnostic: packet.diagnostic,
            min_tx: packet.min_tx,
            min_rx: packet.min_rx,
            multiplier: packet.multiplier,
            demand: packet.demand,
        };
        if packet.is_final {
            self.is_polling = false;
        }
        if self.state == BfdState::AdminDown {
            return Err(Discard::Held);
        }
        self.last_rx = Some(now);
        match (self.state, packet.state) {
            (BfdState::Init | BfdState::Up, BfdState::AdminDown) => {
                self.was_up = false;
                self.enter(BfdState::Down, diagnostic::NEIGHBOR_DOWN, now);
            }
            (_, BfdState::AdminDown) => self.was_up = false,
            (BfdState::Down, BfdState::Down) => self.enter(BfdState::Init, self.diagnostic, now),
            (BfdState::Down, BfdState::Init) | (BfdState::Init, BfdState::Init | BfdState::Up) => {
                self.enter(BfdState::Up, diagnostic::NONE, now);
            }
            (BfdState::Up, BfdState::Down) => self.enter(BfdState::Down, diagnostic::NEIGHBOR_DOWN, now),
            _ => {}
        }
        self.owes_response |= packet.poll;
        Ok(())
    }

    /// Checks the detection time. Handle all waiting packets first.
    pub(super) fn handle_timeout(&mut self, now: Time) {
        let Some(time) = self.detection().zip(self.last_rx).map(|(time, last_rx)| last_rx + time) else { return };
        if now < time {
            return;
        }
        self.last_rx = None;
        self.remote = Remote::default();
        if matches!(self.state, BfdState::Init | BfdState::Up) {
            self.enter(BfdState::Down, diagnostic::EXPIRED, now);
        }
    }

    /// Disables the session for good. The next packet informs the peer.
    pub(super) fn end(&mut self, now: Time) {
        self.was_up = false;
        self.enter(BfdState::AdminDown, diagnostic::ADMIN_DOWN, now);
    }

    /// Returns a packet to send now. Call it until it returns `None`.
    pub(super) fn poll_packet(&mut self, now: Time) -> Option<Packet> {
        let is_final = std::mem::take(&mut self.owes_response);
        if !is_final {
            let is_due = self.due().is_some_and(|due| due <= now);
            if !is_due && !std::mem::take(&mut self.has_changed) {
                return None;
            }
            self.has_changed = false;
            self.last_tx = Some(now);
            self.jitter = self.draw_jitter();
        }
        Some(Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            poll: self.is_polling && !is_final,
            is_final,
            multiplier: self.timers.multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.remote.discriminator,
            min_tx: self.min_tx(),
            min_rx: micros(self.timers.min_rx),
            ..Packet::default()
        })
    }

    /// Returns when the session needs the next call at the latest.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        if self.has_changed || self.owes_response {
            return Some(Time::ZERO);
        }
        let expires = self.detection().zip(self.last_rx).map(|(time, last_rx)| last_rx + time);
        [self.due(), expires].into_iter().flatten().min()
    }

    /// Returns the oldest state change that was not returned yet.
    pub(super) fn poll_change(&mut self) -> Option<Change> {
        (!self.changes.is_empty()).then(|| self.changes.remove(0))
    }

    /// Returns when the next periodic packet is due. A change of the peer's interval takes effect at once (section
    /// 6.8.3).
    fn due(&self) -> Option<Time> {
        let interval = self.interval()?;
        Some(self.last_tx.map_or(Time::ZERO, |last_tx| last_tx + interval * (1000 - self.jitter) / 1000))
    }

    /// Returns the shortest send interval in the current state, in µs.
    fn min_tx(&self) -> u32 {
        let configured = micros(self.timers.min_tx);
        if self.state == BfdState::Up { configured } else { configured.max(SLOW_TX_US) }
    }

    fn enter(&mut self, state: BfdState, diagnostic: u8, now: Time) {
        self.diagnostic = diagnostic;
        if self.state == state {
            return;
        }
        self.changes.push(Change { from: self.state, to: state, diagnostic });
        // The send interval depends on the state, and the peer must confirm the new one.
        self.is_polling = state == BfdState::Up && micros(self.timers.min_tx) < SLOW_TX_US;
        self.was_up |= state == BfdState::Up;
        self.state = state;
        self.since = now;
        self.has_changed = true;
    }

    /// Returns by how many thousandths to shorten the next interval: at most a quarter. With a multiplier of 1, it is
    /// at least a tenth.
    fn draw_jitter(&mut self) -> u32 {
        // Xorshift is good enough: it only keeps two hosts from sending in step.
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        let least = if self.timers.multiplier == 1 { 100 } else { 0 };
        least + (self.rng_state >> 32) as u32 % (251 - least)
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
