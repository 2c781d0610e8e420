//! The XDP programs of the lab itself, written by hand so that `xtask` needs no BPF toolchain.

const EXIT: u64 = 0x95;

/// Returns a program that has the same result for every frame.
pub(super) const fn always(action: u32) -> [u64; 2] {
    [instruction(0xb7, 0, 0, 0, action), EXIT]
}

/// Encodes an instruction: operation, destination and source register, jump or memory offset, immediate.
pub(super) const fn instruction(operation: u8, to: u8, from: u8, offset: i16, number: u32) -> u64 {
    operation as u64 | (to as u64) << 8 | (from as u64) << 12 | (offset as u16 as u64) << 16 | (number as u64) << 32
}

const CALL_RANDOM: u64 = instruction(0x85, 0, 0, 0, 7);
pub(super) const XDP_DROP: u32 = 1;
pub(super) const XDP_PASS: u32 = 2;

/// Offset of the byte that gets corrupted. It is behind the headers of any heartbeat or segment, tunnelled or not.
const CORRUPTED_BYTE: u32 = 90;

/// Returns a program that drops a frame if a random 32-bit number is less than `below`.
pub(super) const fn lossy(below: u32) -> [u64; 6] {
    [
        CALL_RANDOM,
        instruction(0xa6, 0, 0, 2, below), // if w0 < BELOW goto drop
        instruction(0xb7, 0, 0, 0, XDP_PASS),
        EXIT,
        instruction(0xb7, 0, 0, 0, XDP_DROP),
        EXIT,
    ]
}

/// Returns a program that inverts one byte of a frame if a random 32-bit number is less than `below`.
pub(super) const fn corrupting(below: u32) -> [u64; 14] {
    [
        instruction(0xbf, 6, 1, 0, 0), // r6 = context
        CALL_RANDOM,
        instruction(0xa6, 0, 0, 1, below),              // if w0 < BELOW skip the next
        instruction(0x05, 0, 0, 8, 0),                  // goto pass
        instruction(0x61, 2, 6, 0, 0),                  // r2 = data
        instruction(0x61, 3, 6, 4, 0),                  // r3 = end of data
        instruction(0xbf, 4, 2, 0, 0),                  // r4 = r2
        instruction(0x07, 4, 0, 0, CORRUPTED_BYTE + 1), // r4 += CORRUPTED_BYTE + 1
        instruction(0x2d, 4, 3, 3, 0),                  // if r4 > r3 goto pass
        instruction(0x71, 5, 2, CORRUPTED_BYTE as i16, 0), // r5 = byte
        instruction(0xa7, 5, 0, 0, 0xff),               // r5 ^= 0xff
        instruction(0x73, 2, 5, CORRUPTED_BYTE as i16, 0), // byte = r5
        instruction(0xb7, 0, 0, 0, XDP_PASS),
        EXIT,
    ]
}
