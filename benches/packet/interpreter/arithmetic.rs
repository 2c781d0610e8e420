//! The arithmetic and the comparisons of BPF (RFC 9669, section 4).

use anyhow::{Result, bail};

use super::code::Instruction;

/// Returns the new value of the destination register. The operands have this many bits.
pub(super) fn compute(instruction: Instruction, dst: u64, src: u64, bits: u32) -> Result<u64> {
    let Instruction { opcode, offset, imm, .. } = instruction;
    if opcode & 0xf0 == 0xd0 {
        // Only the conversion to little endian swaps no bytes.
        return Ok(if opcode == 0xd4 { low(dst, imm as u32) } else { dst.swap_bytes() >> (64 - imm) });
    }

    let dst = low(dst, bits);
    let src = low(src, bits);
    let shift = src as u32 % bits;
    let result = match (opcode & 0xf0, offset) {
        (0x00, 0) => dst.wrapping_add(src),
        (0x10, 0) => dst.wrapping_sub(src),
        (0x20, 0) => dst.wrapping_mul(src),
        (0x30, 0) => dst.checked_div(src).unwrap_or(0),
        (0x40, 0) => dst | src,
        (0x50, 0) => dst & src,
        (0x60, 0) => dst << shift,
        (0x70, 0) => dst >> shift,
        (0x80, 0) => dst.wrapping_neg(),
        (0x90, 0) => dst.checked_rem(src).unwrap_or(dst),
        (0xa0, 0) => dst ^ src,
        (0xb0, 0) => src,
        (0xc0, 0) => (signed(dst, bits) >> shift) as u64,
        _ => bail!("the interpreter lacks {instruction:x?}"),
    };
    Ok(low(result, bits))
}

/// Returns whether a conditional jump is taken.
pub(super) fn jumps(instruction: Instruction, dst: u64, src: u64, bits: u32) -> Result<bool> {
    let unsigned = low(dst, bits).cmp(&low(src, bits));
    let signed = signed(dst, bits).cmp(&signed(src, bits));
    Ok(match instruction.opcode & 0xf0 {
        0x10 => unsigned.is_eq(),
        0x20 => unsigned.is_gt(),
        0x30 => unsigned.is_ge(),
        0x40 => low(dst & src, bits) != 0,
        0x50 => unsigned.is_ne(),
        0x60 => signed.is_gt(),
        0x70 => signed.is_ge(),
        0xa0 => unsigned.is_lt(),
        0xb0 => unsigned.is_le(),
        0xc0 => signed.is_lt(),
        0xd0 => signed.is_le(),
        _ => bail!("the interpreter lacks {instruction:x?}"),
    })
}

pub(super) fn low(value: u64, bits: u32) -> u64 {
    value & u64::MAX >> (64 - bits)
}

fn signed(value: u64, bits: u32) -> i64 {
    (value << (64 - bits)) as i64 >> (64 - bits)
}
