//! Marks: private ethertypes that replace that of IP, and so instruct another node in the same network segment.
//!
//! | ethertype | the receiver |
//! |---|---|
//! | IPv4 or IPv6 | serves the packet, or forwards it once more |
//! | [`ethertype::FINAL`] | serves it |
//! | [`ethertype::DELIVER`] | gives it to its kernel: the sender has chosen a backend there |
//!
//! The source MAC address stays the sender's own, so spoof checks let the frame pass.

use super::parse;
use crate::packet::Frame;
use crate::packet::headers::{Ethernet, ethertype};
use crate::tables::{ForwardedBy, Tables};

/// Gives a marked frame the ethertype of its IP packet again, and returns its sender with the mark. `None`: the frame
/// has no mark or is not from a member, and stays as it is.
#[inline(always)]
pub fn remove<F: Frame, T: Tables>(frame: &mut F, tables: &T) -> Option<ForwardedBy> {
    let ethernet: Ethernet = frame.read(0)?;
    let (kind, l3) = parse::skip_tags(frame, ethernet.ethertype).ok()?;
    let is_final = kind == ethertype::FINAL.to_be();
    if !is_final && kind != ethertype::DELIVER.to_be() {
        return None;
    }
    let sender = tables.peer_of_mac(ethernet.src.word())?.sender();
    let version = frame.read::<u8>(l3)? >> 4;
    frame.write(l3 - 2, ethertype::of_ip(version == 6).to_be())?;
    Some(if is_final { ForwardedBy::forwarded_final(sender) } else { ForwardedBy::delivered(sender) })
}
