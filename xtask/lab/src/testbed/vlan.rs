//! VLANs on the shared segment. XDP programs add and remove the tags, so the machine's kernel needs no VLAN support.

use anyhow::Result;

use super::bpf::{XDP_PASS, always, instruction};
use super::stub::Stub;
use super::{Lab, Role};

/// First two bytes of a VLAN tag.
const TAG_TYPE: [u8; 2] = [0x81, 0];

const SAVE_CONTEXT: u64 = instruction(0xbf, 6, 1, 0, 0); // r6 = context
const CALL_ADJUST_HEAD: u64 = instruction(0x85, 0, 0, 0, 44);
const RETURN_PASS: [u64; 2] = always(XDP_PASS);

impl Lab {
    /// Puts a host's link to the shared segment into a VLAN, as the access port of a switch does: the host's frames are
    /// tagged on the segment only. The host must have no XDP program.
    pub(crate) fn join_vlan(&self, host: &str, vlan: u16) -> Result<()> {
        let tagging = Stub::load(&tagging(vlan))?;
        let untagging = Stub::load(&untagging())?;
        self.role(Role::Fabric).run(|| tagging.attach(host))??;
        self.host(host)?.run(|| untagging.attach("eth0"))?
    }
}

/// Returns a program that inserts a VLAN tag behind the MAC addresses of every frame.
fn tagging(vlan: u16) -> Vec<u64> {
    let [a, b] = TAG_TYPE;
    let [high, low] = vlan.to_be_bytes();
    [
        &[
            SAVE_CONTEXT,
            instruction(0xb7, 2, 0, 0, -4_i32 as u32), // r2 = -4
            CALL_ADJUST_HEAD,                          // the frame begins 4 bytes earlier
            instruction(0x55, 0, 0, 12, 0),            // if r0 != 0 goto pass
        ],
        &check_length(7)[..],
        &move_word(4, 0),
        &move_word(8, 4),
        &move_word(12, 8),
        &[instruction(0x62, 2, 0, 12, u32::from_ne_bytes([a, b, high, low]))],
        &RETURN_PASS,
    ]
    .concat()
}

/// Returns a program that removes the VLAN tag of tagged frames.
fn untagging() -> Vec<u64> {
    [
        &[SAVE_CONTEXT],
        &check_length(11)[..],
        &[
            instruction(0x69, 5, 2, 12, 0),                                  // r5 = type of the frame
            instruction(0x55, 5, 0, 9, u16::from_ne_bytes(TAG_TYPE) as u32), // if it has no tag goto pass
        ],
        &move_word(8, 12),
        &move_word(4, 8),
        &move_word(0, 4),
        &[
            instruction(0xbf, 1, 6, 0, 0), // r1 = context
            instruction(0xb7, 2, 0, 0, 4), // r2 = 4
            CALL_ADJUST_HEAD,              // the frame begins 4 bytes later
        ],
        &RETURN_PASS,
    ]
    .concat()
}

/// Sets r2 to the start of the frame, and skips instructions if the frame has less than 16 bytes.
const fn check_length(skipped: i16) -> [u64; 5] {
    [
        instruction(0x61, 2, 6, 0, 0),       // r2 = data
        instruction(0x61, 3, 6, 4, 0),       // r3 = end of data
        instruction(0xbf, 4, 2, 0, 0),       // r4 = r2
        instruction(0x07, 4, 0, 0, 16),      // r4 += 16
        instruction(0x2d, 4, 3, skipped, 0), // if r4 > r3 skip
    ]
}

/// Copies four bytes of the frame from one offset to another.
const fn move_word(from: i16, to: i16) -> [u64; 2] {
    [instruction(0x61, 5, 2, from, 0), instruction(0x63, 2, 5, to, 0)]
}
