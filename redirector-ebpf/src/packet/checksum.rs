//! The Internet checksum (RFC 1071) and its incremental update (RFC 1624).

use super::Address;
use super::headers::Ipv4;

/// Folds the carries of a sum of 16-bit words.
#[inline(always)]
pub fn fold(sum: u32) -> u16 {
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    sum as u16
}

/// Returns the checksum after a 16-bit word has changed from `old` to `new`: equation 3 of RFC 1624. All in network
/// order.
#[inline(always)]
pub fn update(checksum: u16, old: u16, new: u16) -> u16 {
    !fold(u32::from(!checksum) + u32::from(!old) + u32::from(new))
}

/// Returns the checksum of an IPv4 header after its TTL was decremented. The result is that of [`update`], in fewer
/// steps: the header's sum decreases by 0x0100, so the checksum increases by it. In network order.
#[inline(always)]
pub fn after_ttl_decrement(checksum: u16) -> u16 {
    let sum = u32::from(checksum) + u32::from(0x0100_u16.to_be());
    // One more if the sum is 0xffff or has a carry.
    (sum + ((sum + 1) >> 16)) as u16
}

/// Adds both halves of a word.
#[inline(always)]
pub fn halves(word: u32) -> u32 {
    (word & 0xffff) + (word >> 16)
}

/// Returns the sum of an IPv4 header's words, without its checksum field, in network order.
#[inline(always)]
fn sum_ipv4(header: &Ipv4) -> u32 {
    u32::from(u16::from_ne_bytes([header.version_ihl, header.tos]))
        + u32::from(header.total_len)
        + u32::from(header.id)
        + u32::from(header.fragment)
        + u32::from(u16::from_ne_bytes([header.ttl, header.protocol]))
        + halves(header.src)
        + halves(header.dst)
}

/// Returns the checksum of an IPv4 header without options.
#[inline(always)]
pub fn ipv4(header: &Ipv4) -> u16 {
    !fold(sum_ipv4(header))
}

/// Returns the sum of the pseudo-header of TCP, UDP and ICMPv6 (RFC 9293 section 3.1, RFC 8200 section 8.1).
#[inline(always)]
pub fn pseudo_header(src: &Address, dst: &Address, protocol: u8, len: usize) -> u32 {
    let mut sum = u32::from((len as u16).to_be()) + u32::from(u16::from(protocol).to_be());
    let mut i = 0;
    while i < 4 {
        sum += halves(src.words[i]) + halves(dst.words[i]);
        i += 1;
    }
    sum
}

/// Returns what a change of a word adds to a sum.
#[inline(always)]
pub fn difference(old: u32, new: u32) -> u32 {
    halves(!old) + halves(new)
}

/// Returns the checksum after changes with this sum of [`difference`]s.
#[inline(always)]
pub fn after_change(checksum: u16, difference: u32) -> u16 {
    !fold(u32::from(!checksum) + difference)
}
