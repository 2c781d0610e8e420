//! Authentication of packets (RFC 5880, sections 4.2 to 4.4 and 6.7): a plain-text password, or a keyed SHA-1 of the
//! packet. The protocol has nothing stronger. This keeps out unknown senders, but it is no strong protection.

use std::time::Duration;

use redirector_config::{BfdAuthKind, BfdKey, KEY_MAX};
use redirector_types::time::Time;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};

use super::packet::LENGTH;

/// Length of a SHA-1 authentication section in bytes.
const SHA1_LENGTH: usize = 8 + SHA1_OUTPUT_LEN;

/// Returns the value of the field Auth Type (section 4.1).
fn auth_type(kind: BfdAuthKind) -> u8 {
    match kind {
        BfdAuthKind::Simple => 1,
        BfdAuthKind::Sha1 => 4,
        BfdAuthKind::MeticulousSha1 => 5,
    }
}

/// Last sequence number of the peer: `bfd.RcvAuthSeq` and `bfd.AuthSeqKnown` (section 6.8.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RcvAuthSeq {
    last: Option<u32>,
    /// When the number is forgotten.
    expires_at: Time,
}

impl RcvAuthSeq {
    /// Call this after the session has accepted a packet. `detection` is the session's detection time.
    pub(crate) fn refresh(&mut self, now: Time, detection: Duration) {
        self.expires_at = now + detection.saturating_mul(2);
    }

    /// Forgets the last number after twice the detection time without a packet, and not earlier (section 6.8.1,
    /// `bfd.AuthSeqKnown`). Otherwise an attacker could replay an old packet to a session that has just expired.
    pub(crate) fn expire(&mut self, now: Time) {
        if now >= self.expires_at {
            self.last = None;
        }
    }
}

/// Appends the authentication section to a packet whose authentication bit is set.
pub(crate) fn append(key: &BfdKey, bytes: &mut Vec<u8>, sequence: u32) {
    bytes.extend([auth_type(key.kind), 0, key.id]);
    match key.kind {
        BfdAuthKind::Simple => bytes.extend(&key.secret),
        BfdAuthKind::Sha1 | BfdAuthKind::MeticulousSha1 => {
            bytes.push(0);
            bytes.extend(sequence.to_be_bytes());
            bytes.extend(padded(key));
        }
    }
    let length = bytes.len();
    bytes[3] = length as u8;
    bytes[LENGTH + 1] = (length - LENGTH) as u8;
    if key.kind != BfdAuthKind::Simple {
        let sum = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
        bytes[length - SHA1_OUTPUT_LEN..].copy_from_slice(sum.as_ref());
    }
}

/// Returns whether a packet is authentic and not replayed. `bytes` is the packet without trailing data.
/// `multiplier` is the peer's last detection multiplier; it limits how many sequence numbers may be missing.
pub(crate) fn verify(key: &BfdKey, bytes: &[u8], multiplier: u8, rcv_auth_seq: &mut RcvAuthSeq) -> bool {
    let Some(section) = bytes.get(LENGTH..) else { return false };
    let [kind, length, id, ..] = *section else { return false };
    if kind != auth_type(key.kind) || usize::from(length) != section.len() || id != key.id {
        return false;
    }
    if key.kind == BfdAuthKind::Simple {
        return equal_constant_time(&section[3..], &key.secret);
    }
    if section.len() != SHA1_LENGTH {
        return false;
    }
    let sequence = u32::from_be_bytes([section[4], section[5], section[6], section[7]]);
    if rcv_auth_seq.last.is_some_and(|last| !is_in_window(key, last, sequence, multiplier)) {
        return false;
    }
    let (head, sum) = bytes.split_at(bytes.len() - SHA1_OUTPUT_LEN);
    let expected = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[head, &padded(key)].concat());
    let is_valid = equal_constant_time(expected.as_ref(), sum);
    if is_valid {
        rcv_auth_seq.last = Some(sequence);
    }
    is_valid
}

/// Returns whether a sequence number is in the allowed window (section 6.7.4): from the last number, or the one
/// after it, to three multipliers later. Numbers wrap around.
fn is_in_window(key: &BfdKey, last: u32, sequence: u32, multiplier: u8) -> bool {
    let ahead = sequence.wrapping_sub(last);
    let least = u32::from(key.kind == BfdAuthKind::MeticulousSha1);
    (least..=3 * u32::from(multiplier.max(1))).contains(&ahead)
}

fn padded(key: &BfdKey) -> [u8; KEY_MAX] {
    let mut padded = [0; KEY_MAX];
    padded.iter_mut().zip(&key.secret).for_each(|(place, byte)| *place = *byte);
    padded
}

/// Compares two byte strings in constant time.
fn equal_constant_time(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}
