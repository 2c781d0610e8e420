//! The packet context: the state that the stages pass on. In XDP it is in a per-CPU map, so it survives tail calls.

use super::maglev::MaglevLookup;
use super::mark::Mark;
use super::schedule_context::ScheduleContext;
use super::snat_context::SnatContext;
use crate::flow_hash::FlowHash;
use crate::forward_header::UnverifiedForward;
use crate::heartbeat::Heartbeat;
use crate::packet::{Packet, Tuple};
use crate::reason::Verdict;
use crate::tables::snat::Binding;
use crate::tables::{ForwardedBy, FragmentKey, Service, Tables};
use crate::verifier::store_volatile;

/// What the stages found out about a packet. It is counted, traced, and shown by `why`.
#[derive(Clone, Copy, Debug, Default)]
pub struct PacketContext {
    /// The parsed packet.
    pub packet: Packet,
    /// The hash of its flow. Later fragments have no ports, so they get the hash that all fragments share.
    pub hash: FlowHash,
    /// Its sender, if it had a forward header or a mark. See [`PacketContext::forwarded_by`].
    pub forwarded_by: ForwardedBy,
    /// Its forward header, while the tag is not verified.
    pub unverified: Option<UnverifiedForward>,
    /// Its service.
    pub service: Option<Service>,
    /// For a backend's reply, the id of its service; otherwise 0.
    pub reply_service: u16,
    /// For a fragment, the key that all fragments of its packet have.
    pub fragment_key: FragmentKey,
    /// How far it has come. For a fragment this is at least [`Mark::FIRST`], since its first hop is taken.
    pub mark: Mark,
    /// Its Maglev entry.
    pub lookup: MaglevLookup,
    /// Its slot.
    pub slot: u32,
    /// The node that serves it or gets it next; 0: its flow is not tracked, and it stays here.
    pub owner: u8,
    /// Whether the flow table has an entry of the flow.
    pub has_flow_entry: bool,
    /// That entry before this packet, as a word; 0: none.
    pub entry_before: u64,
    /// Whether this packet has created or reopened that entry.
    pub has_new_entry: bool,
    /// 1: it is a SYN, and the last connection of its tuple has certainly ended.
    pub follows_ended_connection: u8,
    /// Whether its flow is new, so that it may still get another backend.
    pub is_new_flow: bool,
    /// Its backend; 0: not chosen on this node.
    pub backend: u16,
    /// The path to the backend.
    pub path: u16,
    /// The rank of that path.
    pub rank: u8,
    /// The suspect backend that was replaced by another one; 0: none.
    pub redispatched_from: u16,
    /// Why it was denied: the [`DenyReason`](crate::tables::DenyReason) plus 1; 0: not denied.
    pub deny_reason: u8,
    /// What happens to the packet, and why.
    pub verdict: Verdict,
    /// The heartbeat in the packet, or the reply to it.
    pub heartbeat: Heartbeat,
    /// The number of its ingress interface. The fast path writes it for the programs that it tail-calls.
    pub ingress: u32,
    /// Where it goes, as `Destination::word`. For a translated reply: its route.
    pub destination: u64,
    /// The state of a checksum that is being finished.
    pub summation: Summation,
    /// The source address and port of its flow, if source NAT translates it.
    pub binding: Binding,
    /// With a binding: the tuple after translation.
    pub translated: Tuple,
    /// The state of the source NAT stage.
    pub snat: SnatContext,
    /// The state of the schedule stage.
    pub schedule: ScheduleContext,
}

/// The state of a checksum over a packet. It is in a map, whose values the verifier does not track. So all iterations
/// of the loop look the same to the verifier.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summation {
    pub(super) at: u32,
    pub(super) end: u32,
    pub(super) sum: u32,
    /// Offset of the checksum.
    pub(super) field: u32,
}

impl Summation {
    /// Starts the sum of `len` bytes at offset `at`. The checksum at offset `field` holds the pseudo-header's sum.
    #[inline(always)]
    pub(super) fn new(at: usize, len: usize, field: usize) -> Self {
        Self { at: at as u32, end: (at + len) as u32, sum: 0, field: field as u32 }
    }
}

impl PacketContext {
    /// Returns the id of the service to which the packet's use of shared resources is charged; 0: none.
    #[inline(always)]
    pub fn service_id(&self) -> u16 {
        self.service.as_ref().map_or(self.reply_service, |service| service.id)
    }

    /// Returns the node that forwarded the packet. Without a forward header or a mark, this looks up the source MAC
    /// address. Few packets need to know.
    #[inline(always)]
    pub(super) fn forwarded_by<T: Tables>(&self, tables: &T) -> ForwardedBy {
        if self.forwarded_by.is_none() {
            tables.peer_of_mac(self.packet.source_mac).unwrap_or_default()
        } else {
            self.forwarded_by
        }
    }

    /// Resets the fields for the next packet. Fields that are always written before they are read keep their value.
    #[inline(always)]
    pub(super) fn reset(&mut self) {
        // Not volatile: a volatile store would also write the unused payload bytes of each `None`.
        self.unverified = None;
        self.service = None;
        store_volatile(&mut self.is_new_flow, false);
        store_volatile(&mut self.forwarded_by, ForwardedBy::NONE);
        store_volatile(&mut self.reply_service, 0);
        store_volatile(&mut self.slot, 0);
        store_volatile(&mut self.has_new_entry, false);
        store_volatile(&mut self.owner, 0);
        store_volatile(&mut self.has_flow_entry, false);
        store_volatile(&mut self.backend, 0);
        store_volatile(&mut self.path, 0);
        store_volatile(&mut self.rank, 0);
        store_volatile(&mut self.redispatched_from, 0);
        store_volatile(&mut self.deny_reason, 0);
        store_volatile(&mut self.binding, Binding::NONE);
    }
}
