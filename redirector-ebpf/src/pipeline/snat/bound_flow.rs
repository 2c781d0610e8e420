//! A flow with a binding, and what its packets tell about its state.
//!
//! Source NAT sees both directions, so it asks for more than the [flow stage](crate::pipeline::flow) before a flow may
//! keep a port:
//!
//! | flow | is assured by | has finished after |
//! |---|---|---|
//! | TCP | the client's acknowledgement of the backend's last segment | a RST, or both FINs |
//! | UDP | the client's later datagram, or a reply [`STREAM_AGE_NS`] after the first one | its timeout |

use crate::atomic::SharedU64;
use crate::packet::headers::Tcp;
use crate::packet::{Frame, Packet, PacketKind, protocol, tcp};
use crate::tables::Tables;
use crate::tables::flow::{FlowEntry, FlowState, WAYS};
use crate::tables::snat::{Binding, Claim};

/// An earlier reply does not assure a UDP flow. Otherwise each DNS query would be replicated, and keep its port for
/// minutes.
const STREAM_AGE_NS: u64 = 1_000_000_000;

/// A flow in the flow table, as it was read.
#[derive(Clone, Copy)]
pub(super) struct BoundFlow<'a> {
    word: &'a SharedU64,
    pub(super) v6: bool,
    /// Index of its record.
    pub(super) index: u32,
    pub(super) entry: FlowEntry,
    /// [`Binding::NONE`] until it gets a port.
    pub(super) binding: Binding,
    since: u64,
}

impl<'a> BoundFlow<'a> {
    /// Reads the flow whose record has this index.
    #[inline(always)]
    pub(super) fn at<T: Tables>(tables: &'a T, v6: bool, index: u32) -> Option<Self> {
        let word = tables.bucket(v6, index / WAYS as u32)?.word(index as usize);
        let entry = FlowEntry(word.load());
        if entry.is_empty() {
            return None;
        }
        let record = tables.record(v6, index)?;
        Some(Self { word, v6, index, entry, binding: record.binding, since: record.since })
    }

    /// Reads the flow of a claim, if it still has this port.
    #[inline(always)]
    pub(super) fn of_claim<T: Tables>(tables: &'a T, claim: Claim, port: Binding) -> Option<Self> {
        Self::at(tables, claim.is_v6(), claim.index()).filter(|flow| flow.binding.has_port_of(port))
    }

    /// Returns the word with the claim on its port, if that names this flow.
    #[inline(always)]
    pub(super) fn claim<T: Tables>(&self, tables: &'a T) -> Option<&'a SharedU64> {
        let word = tables.port_claims(self.binding.index())?.of(self.binding.member())?;
        Claim(word.load()).is_of(self.v6, self.index).then_some(word)
    }

    /// Nanoseconds since its first packet.
    #[inline(always)]
    pub(super) fn age_ns(&self, now: u64) -> u64 {
        now.saturating_sub(self.since)
    }

    /// Replaces its entry, unless a packet on another CPU has changed it. Returns whether it did.
    #[inline(always)]
    pub(super) fn replace_entry(&self, entry: FlowEntry) -> bool {
        self.word.compare_exchange(self.entry.0, entry.0)
    }

    /// Removes the flow, with the same condition.
    #[inline(always)]
    pub(super) fn remove(&self) -> bool {
        self.replace_entry(FlowEntry(0))
    }

    /// Follows a packet of the client. The flow stage has refreshed an assured entry already.
    #[inline(always)]
    pub(super) fn track_request<F: Frame, T: Tables>(&self, frame: &F, tables: &'a T, packet: &Packet) -> Option<()> {
        if !has_transport_header(packet) {
            return None;
        }
        if self.entry.is_assured() {
            return self.track_end(tables, packet, tcp::RST);
        }
        let now = tables.timestamp();
        if packet.tuple.protocol != protocol::TCP {
            return if self.entry.can_assure(now) { self.assure(tables, FlowState::UdpStream) } else { None };
        }
        // The flow keeps its port. A client resets the backend's old connection in TIME_WAIT, and repeats its SYN.
        if packet.is_rst() {
            self.replace_entry(self.entry.refreshed(FlowState::Closing, false, now));
            return None;
        }

        // The sender of a forged handshake has not seen the backend's sequence number.
        let claim = Claim(self.claim(tables)?.load());
        let segment: Tcp = frame.read(packet.l4.into())?;
        if segment.flags & (tcp::SYN | tcp::ACK) != tcp::ACK || claim.expecting(u32::from_be(segment.ack)) != claim {
            return None;
        }
        self.assure(tables, if segment.flags & tcp::FIN == 0 { FlowState::Established } else { FlowState::Closing })
    }

    /// Follows a packet of the backend.
    #[inline(always)]
    pub(super) fn track_reply<F: Frame, T: Tables>(&self, frame: &F, tables: &'a T, packet: &Packet) -> Option<()> {
        if !has_transport_header(packet) {
            return None;
        }
        let now = tables.timestamp();
        if self.entry.is_assured() {
            if packet.tcp_flags & tcp::SYN != 0 {
                return self.renew(tables);
            }
            let entry = match packet.tcp_flags & tcp::RST {
                0 => self.entry.restamped(now),
                _ => self.entry.refreshed(FlowState::Closing, true, now),
            };
            let is_stored = entry != self.entry && self.replace_entry(entry);
            if is_stored && entry.ends_long_pause(self.entry, &tables.node()?.idle) {
                self.replicate(tables, entry);
            }
            return self.track_end(tables, packet, tcp::FIN | tcp::RST);
        }
        if packet.tuple.protocol != protocol::TCP {
            let is_stream = self.age_ns(now.now) >= STREAM_AGE_NS;
            return if is_stream { self.assure(tables, FlowState::UdpStream) } else { None };
        }
        // The sequence number of a RST is the acknowledgement number that the client has chosen.
        if packet.is_rst() {
            return None;
        }

        let word = self.claim(tables)?;
        let claim = Claim(word.load());
        let segment: Tcp = frame.read(packet.l4.into())?;
        word.compare_exchange(claim.0, claim.expecting(packet.next_sequence(&segment)).0);
        Some(())
    }

    /// Begins the client's next connection, which the backend has accepted. Another node has seen the FIN of the last
    /// one, and its replica must not close this one.
    #[inline(always)]
    fn renew<T: Tables>(&self, tables: &'a T) -> Option<()> {
        tables.store_binding(self.v6, self.index, self.binding.renewed());
        self.assure(tables, FlowState::Established)
    }

    #[inline(always)]
    fn assure<T: Tables>(&self, tables: &'a T, state: FlowState) -> Option<()> {
        let entry = self.entry.refreshed(state, true, tables.timestamp());
        if !self.replace_entry(entry) {
            return None;
        }
        self.replicate(tables, entry);
        self.stamp_claim(tables)
    }

    /// Notes a FIN or RST. With one of the flags in `ending`, the backend sends no more data.
    #[inline(always)]
    fn track_end<T: Tables>(&self, tables: &'a T, packet: &Packet, ending: u8) -> Option<()> {
        if packet.tcp_flags & (tcp::FIN | tcp::RST) == 0 {
            return None;
        }
        if packet.tcp_flags & ending != 0 && !self.binding.has_ended() {
            tables.store_binding(self.v6, self.index, self.binding.ended());
            self.replicate(tables, self.entry);
        }
        self.stamp_claim(tables)
    }

    #[inline(always)]
    fn stamp_claim<T: Tables>(&self, tables: &'a T) -> Option<()> {
        let word = self.claim(tables)?;
        let claim = Claim(word.load());
        word.compare_exchange(claim.0, claim.stamped(tables.timestamp().seconds).0);
        Some(())
    }

    #[inline(always)]
    fn replicate<T: Tables>(&self, tables: &T, entry: FlowEntry) {
        if tables.node().is_some_and(|node| node.emit_flow_events != 0) {
            tables.emit_flow_event(self.v6, self.index, entry);
        }
    }
}

/// Whether the packet has a TCP or UDP header of its own.
#[inline(always)]
pub(super) fn has_transport_header(packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::Unfragmented | PacketKind::FirstFragment)
}
