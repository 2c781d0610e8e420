//! Turns requests for held VIPs into replies, in place: ARP requests and probes (RFC 826, RFC 5227), neighbour
//! solicitations and duplicate address detection (RFC 4861, RFC 4862). Does not change malformed requests and requests
//! for other addresses. A reply keeps the VLAN tag of its request. `l3` is the offset behind the link-layer header.

use super::messages::{ARP_REPLY, Arp, TARGET_ADDRESS, join};
use crate::packet::checksum::{fold, halves};
use crate::packet::headers::icmpv6::{ADVERTISEMENT, SOLICITATION};
use crate::packet::headers::{Ethernet, Ipv6, Mac, ethertype};
use crate::packet::{Address, Frame, protocol};
use crate::tables::held_vip::EVICTION_MARK;
use crate::tables::{HeldVip, Tables, XdpInterface};

const SOURCE_ADDRESS: u8 = 1;
/// Offsets of the addresses in the IPv6 header.
const SOURCE: usize = 8;
const DESTINATION: usize = SOURCE + 16;
/// Offset of the ICMPv6 message in a packet without extension headers.
const MESSAGE: usize = 40;
const TARGET: usize = MESSAGE + 8;
/// Length of a solicitation without options.
const SOLICITATION_LEN: usize = 24;
/// Offset of the nonce in a probe, whose only option it is.
const NONCE: usize = MESSAGE + SOLICITATION_LEN + 2;
/// Offset of the target's MAC address in an ARP packet.
const TARGET_MAC: usize = core::mem::offset_of!(Arp, target_mac);
/// Maximum length of the options. Hosts send at most a source address and a nonce (RFC 7527), eight bytes each.
const OPTIONS_MAX: usize = 16;
/// Length of an advertisement with a target address option, and its difference to a solicitation without options.
const ADVERTISEMENT_LEN: usize = 32;
const GROWTH: usize = ADVERTISEMENT_LEN - SOLICITATION_LEN;

/// Flags of an advertisement: the sender is a router; reply to a solicitation; replace the known address.
const ROUTER: u32 = (1u32 << 31).to_be();
const SOLICITED: u32 = (1u32 << 30).to_be();
const OVERRIDE: u32 = (1u32 << 29).to_be();

const ETHERNET: u16 = 1u16.to_be();
/// Lengths of a MAC address and of an IPv4 address.
const LENGTHS: u16 = 0x0604u16.to_be();
/// The all-nodes group (RFC 4291, section 2.7.1) and its MAC address (RFC 2464, section 7).
const ALL_NODES: [u32; 4] = [0xff02_0000u32.to_be(), 0, 0, 1u32.to_be()];
const ALL_NODES_MAC: Mac =
    Mac([u16::from_ne_bytes([0x33, 0x33]), u16::from_ne_bytes([0, 0]), u16::from_ne_bytes([0, 1])]);

/// Whether this node replies to a request for a VIP. A request with the [eviction mark](EVICTION_MARK) at offset
/// `mark_at` makes it give up the VIP instead, if its agent has stopped.
#[inline(always)]
fn should_reply<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    interface: &XdpInterface,
    vip: &Address,
    v6: bool,
    mark_at: usize,
) -> Option<bool> {
    let held = tables.held_vip(vip, v6)?;
    if held != HeldVip::EVICTED {
        if held.ifindex() != interface.ifindex {
            return Some(false);
        }
        if !has_eviction_mark(frame, mark_at) {
            return Some(true);
        }
        let active_at = tables.local_status()?.agent.load();
        if !held.can_be_evicted(tables.now().saturating_sub(active_at)) {
            return Some(true);
        }
        tables.evict(vip, v6);
    }
    // The interface may still have the VIP, so the kernel would answer. It ignores a frame to another MAC address.
    frame.write(0, Mac([0; 3]))?;
    Some(false)
}

#[inline(always)]
fn has_eviction_mark<F: Frame>(frame: &F, at: usize) -> bool {
    let [a, b, c, d, e, f] = EVICTION_MARK;
    let mark = Mac([u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d]), u16::from_ne_bytes([e, f])]);
    frame.read::<Mac>(at).is_some_and(|found| found.word() == mark.word())
}

/// Replies to an ARP request for a held VIP. A probe, with sender 0.0.0.0, also gets a reply: it shows that the address
/// is in use. An announcement, which asks for its sender's own address, gets none.
#[inline(always)]
pub(super) fn reply_to_arp<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    interface: &XdpInterface,
    l3: usize,
    arp: Arp,
) -> Option<()> {
    let vip = join(arp.target);
    let is_supported = arp.hardware == ETHERNET && arp.protocol == ethertype::IPV4.to_be() && arp.lengths == LENGTHS;
    if !is_supported
        || join(arp.sender) == vip
        || !should_reply(frame, tables, interface, &Address::v4(vip), false, l3 + TARGET_MAC)?
    {
        return None;
    }
    let own = Mac::from_word(interface.mac);
    let reply = Arp {
        operation: ARP_REPLY,
        sender_mac: own,
        sender: arp.target,
        target_mac: arp.sender_mac,
        target: arp.sender,
        ..arp
    };
    frame.write(l3, reply)?;
    frame.update(0, |ethernet: &mut Ethernet| (ethernet.dst, ethernet.src) = (ethernet.src, own))
}

/// Returns whether a neighbour solicitation for a held VIP is valid (RFC 4861, section 7.1.1). None: it is something
/// else.
#[inline(always)]
pub(super) fn is_solicitation<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    interface: &XdpInterface,
    l3: usize,
) -> Option<bool> {
    let ip: Ipv6 = frame.read(l3)?;
    let len = usize::from(u16::from_be(ip.payload_len));
    let options_len = len.wrapping_sub(SOLICITATION_LEN);
    let version = u32::from_be(ip.version_class_label) >> 28;
    if version != 6
        || ip.next != protocol::ICMPV6
        || ip.hop_limit != 255
        || options_len > OPTIONS_MAX
        || options_len % 8 != 0
    {
        return None;
    }
    let [kind, code] = frame.read::<u16>(l3 + MESSAGE)?.to_ne_bytes();
    let vip = read_address(frame, l3 + TARGET)?;
    if kind != SOLICITATION || code != 0 || !should_reply(frame, tables, interface, &vip, true, l3 + NONCE)? {
        return None;
    }
    let is_dad = is_dad_probe(frame, l3)?;
    let is_valid = frame.read::<u8>(l3 + SOURCE)? != 0xff
        && is_valid_destination(&read_address(frame, l3 + DESTINATION)?, &vip, is_dad)
        && are_options_valid(frame, l3, options_len, is_dad);
    Some(is_valid && checksum(frame, l3, len)? == 0)
}

/// Turns a valid solicitation into the advertisement.
#[inline(always)]
pub(super) fn advertise<F: Frame, T: Tables>(frame: &mut F, tables: &T, own: Mac, l3: usize) -> Option<()> {
    // Resize first: if that fails, the frame is still the request.
    if frame.read::<u16>(l3 + 4)? == (SOLICITATION_LEN as u16).to_be() {
        frame.truncate(l3 + MESSAGE + SOLICITATION_LEN)?;
        frame.adjust_head(-(GROWTH as i32))?;
        // Move the content to the new start. The kernel adds room at the front, but it is needed at the end.
        // The last four bytes of the link-layer header cover the tag.
        let ethernet = frame.read::<Ethernet>(GROWTH)?;
        let last = frame.read::<u32>(l3 - 4 + GROWTH)?;
        frame.write(0, ethernet)?;
        frame.write(l3 - 4, last)?;
        let mut at = 0;
        while at < MESSAGE + SOLICITATION_LEN {
            frame.write(l3 + at, frame.read::<u64>(l3 + at + GROWTH)?)?;
            at += 8;
        }
    } else {
        frame.truncate(l3 + MESSAGE + ADVERTISEMENT_LEN)?;
    }

    let is_dad = is_dad_probe(frame, l3)?;
    frame.update(0, |ethernet: &mut Ethernet| {
        ethernet.dst = if is_dad { ALL_NODES_MAC } else { ethernet.src };
        ethernet.src = own;
    })?;
    frame.write(l3 + 4, (ADVERTISEMENT_LEN as u16).to_be())?;
    let to = if is_dad { Address { words: ALL_NODES } } else { read_address(frame, l3 + SOURCE)? };
    frame.write(l3 + DESTINATION, to.words)?;
    let vip = read_address(frame, l3 + TARGET)?;
    frame.write(l3 + SOURCE, vip.words)?;

    let mut flags = if is_dad { OVERRIDE } else { SOLICITED | OVERRIDE };
    // Without this flag, hosts drop the VIP from their default routers (RFC 4861, section 7.2.5).
    if tables.held_vip(&vip, true).is_some_and(|held| held.0 & HeldVip::ROUTER != 0) {
        flags |= ROUTER;
    }
    frame.write(l3 + MESSAGE, u16::from_ne_bytes([ADVERTISEMENT, 0]))?;
    frame.write(l3 + MESSAGE + 2, 0u16)?;
    frame.write(l3 + MESSAGE + 4, flags)?;
    frame.write(l3 + MESSAGE + SOLICITATION_LEN, u16::from_ne_bytes([TARGET_ADDRESS, 1]))?;
    frame.write(l3 + MESSAGE + SOLICITATION_LEN + 2, own)?;
    frame.write(l3 + MESSAGE + 2, checksum(frame, l3, ADVERTISEMENT_LEN)?)
}

/// Whether the solicitation is for duplicate address detection (DAD): its source is `::` (RFC 4862, section 5.4).
#[inline(always)]
fn is_dad_probe<F: Frame>(frame: &F, l3: usize) -> Option<bool> {
    Some(read_address(frame, l3 + SOURCE)?.same(&Address::default()))
}

#[inline(always)]
fn read_address<F: Frame>(frame: &F, at: usize) -> Option<Address> {
    Some(Address { words: [frame.read(at)?, frame.read(at + 4)?, frame.read(at + 8)?, frame.read(at + 12)?] })
}

/// Whether a solicitation for this VIP may have this destination. A sender without an address uses the VIP's group
/// only.
#[inline(always)]
fn is_valid_destination(to: &Address, vip: &Address, is_dad: bool) -> bool {
    to.same(&solicited_node(vip)) || !is_dad && to.same(vip)
}

/// The solicited-node group of an address (RFC 4291, section 2.7.1).
#[inline(always)]
fn solicited_node(address: &Address) -> Address {
    let low = u32::from_be(address.words[3]) & 0xff_ffff;
    Address { words: [0xff02_0000u32.to_be(), 0, 1u32.to_be(), (0xff00_0000 | low).to_be()] }
}

/// Whether the options' lengths add up. A sender without an address must not include a source address.
#[inline(always)]
fn are_options_valid<F: Frame>(frame: &F, l3: usize, options_len: usize, is_dad: bool) -> bool {
    let mut at = 0;
    while at < OPTIONS_MAX {
        if at >= options_len {
            break;
        }
        let Some([kind, units]) = frame.read::<u16>(l3 + MESSAGE + SOLICITATION_LEN + at).map(u16::to_ne_bytes) else {
            return false;
        };
        if units == 0 || at + usize::from(units) * 8 > options_len || is_dad && kind == SOURCE_ADDRESS {
            return false;
        }
        // An option of sixteen bytes is the last one.
        at += if units == 2 { 16 } else { 8 };
    }
    true
}

/// Returns the checksum of the message and its pseudo-header, whose addresses are directly before it. 0: the message
/// already contains the valid checksum.
#[inline(always)]
fn checksum<F: Frame>(frame: &F, l3: usize, len: usize) -> Option<u16> {
    let mut sum = u32::from((len as u16).to_be()) + u32::from(u16::from(protocol::ICMPV6).to_be());
    let mut at = SOURCE;
    while at < MESSAGE + SOLICITATION_LEN + OPTIONS_MAX {
        if at >= MESSAGE + len {
            break;
        }
        sum += halves(frame.read(l3 + at)?);
        at += 4;
    }
    Some(!fold(sum))
}
