//! Decides whether an existing flow stays, moves or is reset when its backend drains or is down. Both packet paths,
//! `why` and the simulation follow [`rule`].
//!
//! | state of the backend | SYN | other TCP packet | UDP and others: tracked | not tracked |
//! |---|---|---|---|---|
//! | active | stays | stays | stays | stays |
//! | draining, removed | moves if idle for 3 s | stays | stays | stays |
//! | down, unhealthy | moves if idle for 3 s | stays | stays | moves |
//! | down, refusing; orphaned, closed, paused | moves | stays | moves | moves |
//! | down, unreachable; fenced | moves | reset | moves | moves |
//! | down, rehashed | moves | moves | moves | moves |
//!
//! A SYN need not wait for those 3 s if the last connection of its tuple has [certainly ended](super::client_sequence).
//!
//! With source NAT, the agent writes a rehashed backend as unreachable.
//!
//! A flow may move to a backend that is closed, paused or fenced too. Then its client is rejected.
//!
//! "Not tracked" is about flows that may be older than the pool's last change. Later unknown flows are new.
//!
//! For a service with a [pool override](crate::tables::PoolOverride), active backends of other pools count as draining.
//! Backends that are closed for it count as refusing.

use crate::packet::{Packet, PacketKind, protocol};
use crate::tables::{BackendState, Service, Tables};

/// A flow must be idle for this many seconds before a SYN may move it. So a forged SYN cannot break a connection in
/// use.
pub const MIN_IDLE_S: u64 = 3;

/// What happens to a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldFlow {
    /// It stays on its backend.
    Stays,
    /// It continues as a new flow, on the backend that gets new flows.
    Moves,
    /// The client gets a TCP reset.
    Reset,
}

/// A packet, as far as [`rule`] needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketOf {
    /// A SYN.
    Syn,
    /// Another TCP packet.
    Tcp,
    /// A packet of another protocol.
    Datagram,
    /// An ICMP error about the flow.
    Error,
}

impl PacketOf {
    /// Classifies a packet.
    #[inline(always)]
    pub fn of(packet: &Packet) -> Self {
        if matches!(packet.kind, PacketKind::Error) {
            Self::Error
        } else if packet.tuple.protocol != protocol::TCP {
            Self::Datagram
        } else if packet.is_syn() {
            Self::Syn
        } else {
            Self::Tcp
        }
    }
}

/// Returns what happens to the flow of a packet. `idle_s` is the time in seconds since the flow's previous packet, or
/// `None` if the flow table does not have the flow.
#[inline(always)]
pub const fn rule(state: BackendState, packet: PacketOf, idle_s: Option<u64>) -> OldFlow {
    use BackendState::{
        Active, Closed, Draining, Fenced, Orphaned, Paused, Refusing, Rehashed, Unhealthy, Unreachable,
    };
    let is_in_use = matches!(idle_s, Some(seconds) if seconds < MIN_IDLE_S);
    match (packet, state) {
        (_, Active) | (PacketOf::Error, _) => OldFlow::Stays,
        (PacketOf::Syn, Draining | Unhealthy) if is_in_use => OldFlow::Stays,
        (PacketOf::Syn, _) => OldFlow::Moves,
        (PacketOf::Tcp, Draining | Orphaned | Unhealthy | Refusing | Closed | Paused) => OldFlow::Stays,
        (PacketOf::Tcp, Unreachable | Fenced) => OldFlow::Reset,
        (PacketOf::Datagram, Draining) => OldFlow::Stays,
        (PacketOf::Datagram, Unhealthy) if idle_s.is_some() => OldFlow::Stays,
        (PacketOf::Datagram, _) | (PacketOf::Tcp, Rehashed) => OldFlow::Moves,
    }
}

/// Whether a tracked flow may stay on a backend of `pool`, which is not its service's pool any more. Only TCP flows
/// have an end, so the others must leave a backup pool.
#[inline(always)]
pub(super) fn stays_in_pool<T: Tables>(tables: &T, service: &Service, packet: &Packet, pool: u16) -> bool {
    let is_no_backup = || tables.pool_override(service.id).is_some_and(|it| it.backup_pool != pool);
    pool != 0 && (packet.tuple.protocol == protocol::TCP || service.has_override() && is_no_backup())
}

#[cfg(test)]
mod tests {
    use super::OldFlow::{Moves, Reset, Stays};
    use super::*;

    const STATES: [BackendState; 6] = [
        BackendState::Active,
        BackendState::Draining,
        BackendState::Unhealthy,
        BackendState::Refusing,
        BackendState::Unreachable,
        BackendState::Rehashed,
    ];

    /// Each line: the packet, how long a tracked flow was idle, and what happens in each state.
    const TABLE: [(PacketOf, Option<u64>, [OldFlow; 6]); 12] = [
        (PacketOf::Syn, None, [Stays, Moves, Moves, Moves, Moves, Moves]),
        (PacketOf::Syn, Some(2), [Stays, Stays, Stays, Moves, Moves, Moves]),
        (PacketOf::Syn, Some(3), [Stays, Moves, Moves, Moves, Moves, Moves]),
        (PacketOf::Tcp, None, [Stays, Stays, Stays, Stays, Reset, Moves]),
        (PacketOf::Tcp, Some(2), [Stays, Stays, Stays, Stays, Reset, Moves]),
        (PacketOf::Tcp, Some(3), [Stays, Stays, Stays, Stays, Reset, Moves]),
        (PacketOf::Datagram, None, [Stays, Stays, Moves, Moves, Moves, Moves]),
        (PacketOf::Datagram, Some(2), [Stays, Stays, Stays, Moves, Moves, Moves]),
        (PacketOf::Datagram, Some(3), [Stays, Stays, Stays, Moves, Moves, Moves]),
        (PacketOf::Error, None, [Stays; 6]),
        (PacketOf::Error, Some(2), [Stays; 6]),
        (PacketOf::Error, Some(3), [Stays; 6]),
    ];

    #[test]
    fn orphaned_and_closed_are_as_refusing_and_fenced_as_unreachable() {
        for (state, like) in [
            (BackendState::Orphaned, BackendState::Refusing),
            (BackendState::Closed, BackendState::Refusing),
            (BackendState::Fenced, BackendState::Unreachable),
        ] {
            assert_eq!(BackendState::from_number(state as u32), state);
            for (packet, idle_s, _) in TABLE {
                assert_eq!(rule(state, packet, idle_s), rule(like, packet, idle_s), "{packet:?}, {state:?}");
            }
        }
    }

    #[test]
    fn every_packet_in_every_state() {
        for (packet, idle_s, expected) in TABLE {
            for (state, expected) in STATES.into_iter().zip(expected) {
                assert_eq!(rule(state, packet, idle_s), expected, "{packet:?}, silent for {idle_s:?}, {state:?}");
                assert_eq!(BackendState::from_number(state as u32), state);
            }
        }
    }
}
