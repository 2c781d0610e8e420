//! Wire format of control packets (RFC 5880, section 4.1), and the checks that need no session (section 6.8.6).

use serde::{Deserialize, Serialize};

/// Length of a packet without authentication, in bytes.
pub(super) const LENGTH: usize = 24;
/// Longest possible packet in bytes: the length field has eight bits.
pub(super) const LENGTH_MAX: usize = 255;
const VERSION: u8 = 1;

/// State of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[repr(u8)]
pub enum BfdState {
    /// An administrator has disabled the session.
    AdminDown = 0,
    /// No packets arrive from the peer, or the session has just started.
    #[default]
    Down = 1,
    /// Packets arrive from the peer, but it does not receive ours yet.
    Init = 2,
    /// Both nodes receive packets.
    Up = 3,
}

impl BfdState {
    /// All states, ordered by their number.
    pub(crate) const ALL: [Self; 4] = [Self::AdminDown, Self::Down, Self::Init, Self::Up];

    fn of(bits: u8) -> Self {
        Self::ALL[usize::from(bits & 3)]
    }
}

/// Diagnostic codes: why a session last changed its state (section 4.1). Only those that this node sends.
pub(super) mod diagnostic {
    /// No diagnostic.
    pub(crate) const NONE: u8 = 0;
    /// No packet arrived within the detection time.
    pub(crate) const EXPIRED: u8 = 1;
    /// The peer reported that its session is down.
    pub(crate) const NEIGHBOR_DOWN: u8 = 3;
    /// This node has disabled the session.
    pub(crate) const ADMIN_DOWN: u8 = 7;

    /// Returns the name of a code in the RFC.
    pub(crate) fn name(code: u8) -> &'static str {
        const NAMES: [&str; 9] = [
            "none",
            "detection time expired",
            "echo failed",
            "neighbor signaled session down",
            "forwarding plane reset",
            "path down",
            "concatenated path down",
            "administratively down",
            "reverse concatenated path down",
        ];
        NAMES.get(usize::from(code)).copied().unwrap_or("reserved")
    }
}

/// Why a packet was discarded. Each reason has a counter.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error, utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Discard {
    #[error("too short")]
    Short,
    #[error("version other than 1")]
    Version,
    #[error("invalid length field")]
    Length,
    #[error("detection multiplier is zero")]
    Multiplier,
    #[error("multipoint bit is set")]
    Multipoint,
    #[error("sender's discriminator is zero")]
    Discriminator,
    #[error("receiver's discriminator is zero in state Init or Up")]
    State,
    #[error("unknown discriminator")]
    Stranger,
    #[error("authentication is missing, wrong or not expected")]
    Authentication,
    #[error("TTL is not 255: the sender is further away than the next hop")]
    Ttl,
    #[error("the session is administratively down")]
    Held,
}

/// A control packet. Times are in µs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Packet {
    /// Why the sender's session last changed its state.
    pub diagnostic: u8,
    /// The sender's state.
    pub state: BfdState,
    /// Poll bit: the sender has changed its timers and wants a response at once.
    pub poll: bool,
    /// Final bit: this is the response to a poll.
    pub is_final: bool,
    /// The sender's packets continue when its control plane stops.
    pub control_plane_independent: bool,
    /// An authentication section follows.
    pub authenticated: bool,
    /// The sender wants no periodic packets.
    pub demand: bool,
    /// Detection multiplier.
    pub multiplier: u8,
    /// The sender's discriminator.
    pub my_discriminator: u32,
    /// The receiver's discriminator, 0 if unknown.
    pub your_discriminator: u32,
    /// Shortest interval in which the sender wants to send.
    pub min_tx: u32,
    /// Shortest interval in which the sender can receive; 0: it wants no periodic packets.
    pub min_rx: u32,
    /// Shortest interval in which the sender can receive echoes; 0: no echoes.
    pub min_echo: u32,
}

impl Packet {
    /// Decodes the mandatory part of a packet. Also returns the length of the whole packet.
    ///
    /// # Errors
    /// The packet is invalid for any session.
    pub(super) fn read(bytes: &[u8]) -> Result<(Self, usize), Discard> {
        let head: &[u8; LENGTH] = bytes.first_chunk().ok_or(Discard::Short)?;
        let word = |at: usize| u32::from_be_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let bit = |mask: u8| head[1] & mask != 0;
        if head[0] >> 5 != VERSION {
            return Err(Discard::Version);
        }
        let packet = Self {
            diagnostic: head[0] & 0x1f,
            state: BfdState::of(head[1] >> 6),
            poll: bit(0x20),
            is_final: bit(0x10),
            control_plane_independent: bit(0x08),
            authenticated: bit(0x04),
            demand: bit(0x02),
            multiplier: head[2],
            my_discriminator: word(4),
            your_discriminator: word(8),
            min_tx: word(12),
            min_rx: word(16),
            min_echo: word(20),
        };
        let length = usize::from(head[3]);
        let min_length = if packet.authenticated { LENGTH + 2 } else { LENGTH };
        if !(min_length..=bytes.len()).contains(&length) {
            return Err(Discard::Length);
        }
        if packet.multiplier == 0 {
            return Err(Discard::Multiplier);
        }
        if bit(0x01) {
            return Err(Discard::Multipoint);
        }
        if packet.my_discriminator == 0 {
            return Err(Discard::Discriminator);
        }
        if packet.your_discriminator == 0 && !matches!(packet.state, BfdState::Down | BfdState::AdminDown) {
            return Err(Discard::State);
        }
        Ok((packet, length))
    }

    /// Encodes the packet without an authentication section. To add one, set `authenticated` and correct the length, as
    /// [`super::auth::append`] does.
    pub(super) fn write(&self) -> [u8; LENGTH] {
        let bit = |set: bool, mask: u8| if set { mask } else { 0 };
        let mut bytes = [0; LENGTH];
        bytes[0] = VERSION << 5 | self.diagnostic & 0x1f;
        bytes[1] = (self.state as u8) << 6
            | bit(self.poll, 0x20)
            | bit(self.is_final, 0x10)
            | bit(self.control_plane_independent, 0x08)
            | bit(self.authenticated, 0x04)
            | bit(self.demand, 0x02);
        bytes[2] = self.multiplier;
        bytes[3] = LENGTH as u8;
        let words = [self.my_discriminator, self.your_discriminator, self.min_tx, self.min_rx, self.min_echo];
        for (field, word) in bytes[4..].chunks_exact_mut(4).zip(words) {
            field.copy_from_slice(&word.to_be_bytes());
        }
        bytes
    }
}
