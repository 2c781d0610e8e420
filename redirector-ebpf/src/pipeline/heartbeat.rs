//! Heartbeats between nodes. XDP itself replies to requests, so a node does not look down if its agent stalls
//! or stops. The reply contains the age of the agent's last update.
//!
//! A request also acknowledges the peer's last request. So if both nodes send requests, most need no reply.
//!
//! Each heartbeat is accepted once. Requests have a number that only grows within an incarnation. Replies must have the
//! nonce of a recent request and this host's boot id. A peer's new incarnation is learnt from replies only, since they
//! cannot be replayed.

use super::reply::TTL;
use crate::abi::HEARTBEAT_PORT;
use crate::heartbeat::{BYTES, Heartbeat, HeartbeatKind, WORDS};
use crate::packet::headers::{Ethernet, Ipv4, Ipv6, Mac, Ports, Udp};
use crate::packet::{Frame, Packet, checksum, protocol};
use crate::reason::Reason;
use crate::tables::liveness::{LinkTx, REMEMBERED, link, measures_round_trip, slot};
use crate::tables::{HeartbeatConfig, LinkRx, NodeSet, Tables};

/// Length of a heartbeat with its UDP header.
const UDP_BYTES: u16 = 8 + BYTES as u16;

/// Whether a packet that is not for a VIP looks like a heartbeat.
#[inline(always)]
pub fn is_heartbeat<F: Frame>(frame: &F, packet: &Packet) -> bool {
    let at = usize::from(packet.l4);
    packet.tuple.protocol == protocol::UDP
        && !packet.is_fragment()
        && frame.read::<Udp>(at).is_some_and(|udp| udp.ports.dst == HEARTBEAT_PORT.to_be())
        && frame.read::<u64>(at + 8).is_some_and(|word| Heartbeat::is_magic(u64::from_le(word)))
}

/// Processes a heartbeat and replies to a request. `heartbeat` is scratch space.
#[inline(always)]
pub fn receive<F: Frame, T: Tables>(frame: &mut F, tables: &T, packet: &Packet, heartbeat: &mut Heartbeat) -> Reason {
    if !has_valid_length(frame, packet) || !read(frame, usize::from(packet.l4) + 8, heartbeat) {
        return Reason::HeartbeatMalformed;
    }
    match process(tables, heartbeat, packet) {
        Reason::HeartbeatReplied => send_back(frame, tables, packet, heartbeat),
        reason => reason,
    }
}

/// Whether the lengths in the IP and UDP headers match a heartbeat. The reply keeps both headers' lengths.
#[inline(always)]
pub(crate) fn has_valid_length<F: Frame>(frame: &F, packet: &Packet) -> bool {
    let l3 = usize::from(packet.l3);
    let l4 = usize::from(packet.l4);
    l3 + usize::from(packet.l3_len) == l4 + usize::from(UDP_BYTES)
        && frame.read::<Udp>(l4).is_some_and(|udp| udp.len == UDP_BYTES.to_be())
}

/// Reads a heartbeat's words.
#[inline(always)]
pub(crate) fn read<F: Frame>(frame: &F, payload: usize, heartbeat: &mut Heartbeat) -> bool {
    let mut i = 0;
    while i < WORDS {
        match frame.read(payload + i * 8) {
            Some(word) => heartbeat.words[i] = u64::from_le(word),
            None => return false,
        }
        i += 1;
    }
    true
}

/// Processes the words of a heartbeat. Turns those of a request into the reply's.
///
/// Not inlined, like [`send_back`]: its stack must not be part of the whole program's.
#[cfg_attr(target_arch = "bpf", inline(never))]
fn process<T: Tables>(tables: &T, heartbeat: &mut Heartbeat, packet: &Packet) -> Reason {
    match try_process(tables, heartbeat, packet) {
        Ok(reason) | Err(reason) => reason,
    }
}

#[inline(always)]
fn try_process<T: Tables>(tables: &T, heartbeat: &mut Heartbeat, packet: &Packet) -> Result<Reason, Reason> {
    if heartbeat.is_path_reply() {
        return super::path_heartbeat::receive(tables, heartbeat);
    }
    let node = tables.node().ok_or(Reason::TablesMissing)?;
    if node.is_in_drill != 0 {
        return Err(Reason::Drill);
    }
    let config = tables.heartbeat_config().ok_or(Reason::TablesMissing)?;
    let (ingress, _) = tables.ingress().ok_or(Reason::TablesMissing)?;
    let link = link(heartbeat.source(), ingress);
    let rx = tables.link_rx(link).ok_or(Reason::TablesMissing)?;
    let tx = tables.link_tx(link).ok_or(Reason::TablesMissing)?;

    // This node sends requests to each member on each link. If it has not sent any, the sender is unknown. This check
    // comes first: before the agent's first request there may be no keys, and the heartbeats of members are not forged.
    let last_request = tx.sequence.load();
    if last_request == 0 {
        return Err(Reason::HeartbeatUnknownSender);
    }
    heartbeat.check(config, node.cluster, node.id)?;
    let now = tables.now_precise();

    if heartbeat.is_reply() {
        let age = request_age(tx, last_request, heartbeat.nonce());
        if age >= REMEMBERED as u64 || heartbeat.requester_boot_id() != config.boot_id {
            return Err(Reason::HeartbeatReplayed);
        }
        let number = last_request - age;
        if !rx.last_reply.fetch_max(number) {
            return Err(Reason::HeartbeatReplayed);
        }
        slot(&rx.times, number).store(now);
        if measures_round_trip(number) {
            let round_trip = now.saturating_sub(tx.time(number));
            rx.round_trip.store(number << 32 | if round_trip > 0xffff_ffff { 0xffff_ffff } else { round_trip });
        }
        let incarnation = u64::from(heartbeat.incarnation());
        if rx.incarnation.load() != incarnation {
            rx.last_peer_request.store(heartbeat.sequence());
            rx.incarnation.store(incarnation);
        }
        store_status(rx, heartbeat, now);
        return Ok(Reason::HeartbeatAccepted);
    }

    // A request with an unknown incarnation gets a reply, but its content is ignored. A request with an older
    // incarnation was replayed. It may also come from a peer whose clock went back and whose disk is lost; then the
    // peer's next reply corrects the incarnation.
    let known = rx.incarnation.load();
    let incarnation = u64::from(heartbeat.incarnation());
    if incarnation < known {
        return Err(Reason::HeartbeatReplayed);
    }
    if incarnation == known {
        let is_next = heartbeat.sequence() == rx.last_peer_request.load() + 1;
        if !rx.last_peer_request.fetch_max(heartbeat.sequence()) {
            return Err(Reason::HeartbeatReplayed);
        }
        store_status(rx, heartbeat, now);
        rx.peer_nonce.store(heartbeat.nonce());
        let age = request_age(tx, last_request, heartbeat.answered_nonce());
        // Both directions work if the peer has received a new request, or the last one again.
        if age < REMEMBERED as u64 && (rx.last_reply.fetch_max(last_request - age) || age == 0) {
            slot(&rx.times, last_request - age).store(now);
        }
        // If no heartbeat was lost in either direction, the peer needs no reply: this node's next request acknowledges
        // the peer's. That acknowledgement may be late or never come, so at most one request waits for it.
        if age == 0 && is_next && rx.deferred.load() != last_request && !measures_round_trip(heartbeat.sequence()) {
            rx.deferred.store(last_request);
            return Ok(Reason::HeartbeatAccepted);
        }
    }
    rx.source_mac.store(packet.source_mac);
    make_reply(tables, config, node.cluster, node.id, heartbeat, last_request, now).ok_or(Reason::TablesMissing)?;
    Ok(Reason::HeartbeatReplied)
}

/// Returns how many requests this node has sent after the one with this nonce. Unknown nonces give large numbers.
#[inline(always)]
fn request_age(tx: &LinkTx, last_request: u64, nonce: u64) -> u64 {
    last_request.wrapping_sub(nonce.wrapping_sub(tx.nonce_base.load()))
}

/// Stores the sender's status.
#[inline(always)]
fn store_status(rx: &LinkRx, heartbeat: &Heartbeat, now: u64) {
    rx.at.store(now);
    rx.node_status.store(heartbeat.node_status().word());
    rx.boot_id.store(heartbeat.boot_id());
    let [applied, slots, pools] = heartbeat.tables();
    rx.applied.store(applied);
    rx.slots.store(slots);
    rx.pools.store(pools);
    let view = heartbeat.view();
    rx.view[0].store(view[0]);
    rx.view[1].store(view[1]);
    rx.view[2].store(view[2]);
    rx.view[3].store(view[3]);
}

/// Turns a request into its reply.
#[inline(always)]
fn make_reply<T: Tables>(
    tables: &T,
    config: &HeartbeatConfig,
    cluster: u32,
    me: u8,
    heartbeat: &mut Heartbeat,
    last_request: u64,
    now: u64,
) -> Option<()> {
    let status = tables.local_status()?;
    let alive: &NodeSet = tables.alive()?;
    let requester = heartbeat.source();
    let nonce = heartbeat.nonce();
    let boot_id = heartbeat.boot_id();
    heartbeat.set_head(config, cluster, HeartbeatKind::Reply, me, requester);
    heartbeat.set_sequence(last_request, nonce, boot_id, now);
    let digests = [status.applied.load(), status.slots.load(), status.pools.load()];
    heartbeat.set_status(status.reported(now), digests, alive);
    heartbeat.seal(config);
    Some(())
}

/// Sends the frame back to its sender, with this heartbeat.
#[cfg_attr(target_arch = "bpf", inline(never))]
fn send_back<F: Frame, T: Tables>(frame: &mut F, tables: &T, packet: &Packet, heartbeat: &Heartbeat) -> Reason {
    let Some((_, interface)) = tables.ingress() else { return Reason::TablesMissing };
    match write_reply(frame, packet, interface.mac, heartbeat) {
        Some(()) => Reason::HeartbeatReplied,
        None => Reason::HeartbeatMalformed,
    }
}

/// Swaps the frame's addresses and writes this heartbeat into it.
#[inline(always)]
pub(crate) fn write_reply<F: Frame>(frame: &mut F, packet: &Packet, own_mac: u64, heartbeat: &Heartbeat) -> Option<()> {
    let l3 = usize::from(packet.l3);
    let l4 = usize::from(packet.l4);
    let mut ethernet: Ethernet = frame.read(0)?;
    ethernet.dst = ethernet.src;
    ethernet.src = Mac::from_word(own_mac);
    frame.write(0, ethernet)?;

    let mut sum;
    if packet.v6 {
        let mut ip: Ipv6 = frame.read(l3)?;
        (ip.src, ip.dst) = (ip.dst, ip.src);
        ip.hop_limit = TTL;
        frame.write(l3, ip)?;
        sum = words_sum(&ip.src) + words_sum(&ip.dst);
    } else {
        let mut ip: Ipv4 = frame.read(l3)?;
        let old = u16::from_ne_bytes([ip.ttl, ip.protocol]);
        (ip.src, ip.dst) = (ip.dst, ip.src);
        ip.ttl = TTL;
        ip.checksum = checksum::update(ip.checksum, old, u16::from_ne_bytes([ip.ttl, ip.protocol]));
        frame.write(l3, ip)?;
        sum = u64::from(ip.src) + u64::from(ip.dst);
    }

    let udp: Udp = frame.read(l4)?;
    let payload = l4 + 8;
    let mut i = 0;
    while i < WORDS {
        let word = heartbeat.words[i].to_le();
        frame.write(payload + i * 8, word)?;
        sum += (word & 0xffff_ffff) + (word >> 32);
        i += 1;
    }
    let len = UDP_BYTES.to_be();
    let ports = Ports { src: udp.ports.dst, dst: udp.ports.src };
    sum += u64::from(ports.src) + u64::from(ports.dst) + 2 * u64::from(len) + u64::from((protocol::UDP as u16).to_be());
    frame.write(l4, Udp { ports, len, checksum: udp_checksum(sum) })
}

#[inline(always)]
fn words_sum(words: &[u32; 4]) -> u64 {
    words[0] as u64 + words[1] as u64 + words[2] as u64 + words[3] as u64
}

/// The checksum for a sum of 32-bit words. Zero is sent as all ones (RFC 768).
#[inline(always)]
fn udp_checksum(sum: u64) -> u16 {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    match !checksum::fold(checksum::halves(sum as u32)) {
        0 => 0xffff,
        checksum => checksum,
    }
}
