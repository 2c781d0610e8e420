//! Finds out which instructions of the object a frame runs, through subprograms, loops and tail calls.
//!
//! The interpreter reads the kernel's maps, but writes only to its copies of their values. So the kernel can process
//! the same frame afterwards, which checks the result and advances the state. A helper counts as one instruction.

mod arithmetic;
mod code;
mod kernel;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;

use anyhow::{Context as _, Result, bail};
use arithmetic::{compute, jumps, low};
use aya::maps::{MapInfo, MapType};
use code::{Code, Instruction, SIZE, Symbol};
use kernel::Program;

/// The address of the `xdp_md`. It starts with the addresses of the frame's start and end, which have 32 bits each.
const CONTEXT: u64 = 64;
/// The address of a frame when it arrives. The bytes before it are its headroom.
const FRAME: u64 = 512;

const STACK_SIZE: usize = 512;

/// The offset in the object of each instruction that has run.
pub(crate) type Trace = Vec<usize>;

/// What became of a frame.
pub(crate) struct Run {
    pub(crate) action: u32,
    pub(crate) frame: Vec<u8>,
    pub(crate) trace: Trace,
}

pub(crate) struct Interpreter<'a> {
    code: Code<'a>,
    /// The programs that have run so far, by id.
    programs: HashMap<u32, Program>,
    first_program: u32,
    cpu: usize,
    now: u64,
    /// Context, frame, stacks and map values of the current run. A pointer is an index of it, and a map is its id.
    memory: Vec<u8>,
    /// The address of each value that this run has read, by map and key.
    values: HashMap<(u32, Vec<u8>), u64>,
    trace: Trace,
}

impl<'a> Interpreter<'a> {
    /// Interprets a program that the kernel has loaded from `object`, as if it ran on this CPU at this monotonic time.
    pub(crate) fn new(object: &'a [u8], program: u32, cpu: usize, now: u64) -> Result<Self> {
        Ok(Self {
            code: Code::of(object)?,
            programs: HashMap::new(),
            first_program: program,
            cpu,
            now,
            memory: Vec::new(),
            values: HashMap::new(),
            trace: Vec::new(),
        })
    }

    pub(crate) fn run(&mut self, frame: &[u8]) -> Result<Run> {
        self.values.clear();
        self.memory.clear();
        self.memory.resize(FRAME as usize, 0);
        self.memory.extend_from_slice(frame);
        self.store(CONTEXT, 4, FRAME);
        self.store(CONTEXT + 4, 4, FRAME + frame.len() as u64);

        let action = self.run_program(self.first_program)? as u32;
        Ok(Run { action, frame: self.memory[self.frame()].to_vec(), trace: std::mem::take(&mut self.trace) })
    }

    fn run_program(&mut self, id: u32) -> Result<u64> {
        let start = match self.programs.entry(id) {
            Entry::Occupied(known) => known.get().start,
            Entry::Vacant(new) => new.insert(Program::with_id(id, &self.code)?).start,
        };
        self.run_function(id, start, &[CONTEXT])
    }

    fn run_function(&mut self, program: u32, mut next: usize, arguments: &[u64]) -> Result<u64> {
        let mut registers = [0; 11];
        registers[1..=arguments.len()].copy_from_slice(arguments);
        registers[10] = self.allocate(&[0; STACK_SIZE]) + STACK_SIZE as u64;

        loop {
            let at = next;
            next += SIZE;
            self.trace.push(at);
            let instruction @ Instruction { opcode, dst, src, offset, imm } = self.code.instruction(at);
            let operand = if opcode & 0x08 == 0 { imm as u64 } else { registers[src] };
            let address = |register: usize| registers[register].wrapping_add_signed(offset.into());
            let size = [4, 2, 1, 8][usize::from(opcode >> 3 & 3)];

            match (opcode, opcode & 7) {
                (0x18, _) => {
                    registers[dst] = self.constant(program, at)?;
                    next += SIZE;
                }
                (0x61 | 0x69 | 0x71 | 0x79, _) => registers[dst] = self.load(address(src), size),
                (0x62 | 0x6a | 0x72 | 0x7a, _) => self.store(address(dst), size, imm as u64),
                (0x63 | 0x6b | 0x73 | 0x7b, _) => self.store(address(dst), size, registers[src]),
                (0xc3 | 0xdb, _) => self.update_atomically(instruction, address(dst), size, &mut registers)?,
                (0x05, _) => next = skip(next, offset.into()),
                (0x85, _) if src == 1 => {
                    let base = if let Some(Symbol::Code(base)) = self.code.relocation(at) { base } else { at };
                    registers[0] = self.run_function(program, skip(base, imm + 1), &registers[1..6])?;
                }
                // bpf_tail_call
                (0x85, _) if imm == 12 => {
                    if let Some(called) = self.id_at(registers[2], registers[3])? {
                        return self.run_program(called);
                    }
                }
                (0x85, _) => registers[0] = self.call_helper(program, imm, [1, 2, 3].map(|at| registers[at]))?,
                (0x95, _) => return Ok(registers[0]),
                (_, class @ (4 | 7)) => {
                    registers[dst] = compute(instruction, registers[dst], operand, if class == 4 { 32 } else { 64 })?;
                }
                (_, class @ (5 | 6)) => {
                    if jumps(instruction, registers[dst], operand, if class == 6 { 32 } else { 64 })? {
                        next = skip(next, offset.into());
                    }
                }
                _ => bail!("the interpreter lacks {instruction:x?}"),
            }
        }
    }

    /// Returns the constant of 64 bits at this address, as the loader has relocated it.
    fn constant(&mut self, program: u32, at: usize) -> Result<u64> {
        let [low, high] = [at, at + SIZE].map(|half| u64::from(self.code.instruction(half).imm as u32));
        Ok(match self.code.relocation(at) {
            None => high << 32 | low,
            Some(Symbol::Code(base)) => base as u64 + low,
            Some(Symbol::Map(name)) => self.programs[&program].map(name)?.into(),
            Some(Symbol::Data { name, section, offset }) => {
                let program = &self.programs[&program];
                let map = MapInfo::from_id(program.map(name).or_else(|_| program.map(section))?)?;
                self.copy_of_value(&map, vec![0; 4])? + offset + low
            }
        })
    }

    fn update_atomically(&mut self, atomic: Instruction, at: u64, size: usize, registers: &mut [u64]) -> Result<()> {
        const FETCH: i32 = 1;
        let bits = 8 * size as u32;
        let old = self.load(at, size);
        let operand = registers[atomic.src];
        let (new, result) = match atomic.imm {
            // Exchange, and compare and exchange.
            0xe1 => (operand, atomic.src),
            0xf1 => (if old == low(registers[0], bits) { operand } else { old }, 0),
            opcode => {
                (compute(Instruction { opcode: opcode as u8, offset: 0, ..atomic }, old, operand, bits)?, atomic.src)
            }
        };
        self.store(at, size, new);
        if atomic.imm & FETCH != 0 {
            registers[result] = old;
        }
        Ok(())
    }

    fn call_helper(&mut self, program: u32, helper: i32, [first, second, third]: [u64; 3]) -> Result<u64> {
        Ok(match helper {
            // bpf_map_lookup_elem
            1 => self.look_up(first, second)?,
            // bpf_ktime_get_ns and bpf_ktime_get_coarse_ns
            5 | 160 => self.now,
            // bpf_get_smp_processor_id
            8 => self.cpu as u64,
            // bpf_xdp_adjust_head
            44 => {
                self.store(CONTEXT, 4, self.load(CONTEXT, 4).wrapping_add(second));
                0
            }
            // bpf_ringbuf_reserve
            131 => self.allocate(&vec![0; second as usize]),
            // The other helpers of ring buffers. Each ring is empty.
            130 | 132..=134 => 0,
            // bpf_loop
            181 => {
                for index in 0..low(first, 32) {
                    if self.run_function(program, second as usize, &[index, third])? != 0 {
                        return Ok(index + 1);
                    }
                }
                first
            }
            // bpf_xdp_get_buff_len
            188 => self.frame().len() as u64,
            _ => bail!("the interpreter lacks the helper {helper}"),
        })
    }

    fn look_up(&mut self, map: u64, key: u64) -> Result<u64> {
        let info = MapInfo::from_id(map as u32)?;
        if info.map_type()? == MapType::ArrayOfMaps {
            return Ok(self.id_at(map, self.load(key, 4))?.unwrap_or(0).into());
        }
        self.copy_of_value(&info, self.memory[key as usize..][..info.key_size() as usize].to_vec())
    }

    /// Returns the map or the program at this index of an array.
    fn id_at(&self, array: u64, index: u64) -> Result<Option<u32>> {
        let value = kernel::look_up(&MapInfo::from_id(array as u32)?, &(index as u32).to_le_bytes(), self.cpu)?;
        value
            .map(|value| value.first_chunk().copied().map(u32::from_le_bytes).context("an id is too short"))
            .transpose()
    }

    /// Returns the address of a map's value, or 0 if it has none.
    fn copy_of_value(&mut self, map: &MapInfo, key: Vec<u8>) -> Result<u64> {
        let place = (map.id(), key);
        if let Some(address) = self.values.get(&place) {
            return Ok(*address);
        }
        let address = kernel::look_up(map, &place.1, self.cpu)?.map_or(0, |value| self.allocate(&value));
        self.values.insert(place, address);
        Ok(address)
    }

    fn allocate(&mut self, bytes: &[u8]) -> u64 {
        let address = self.memory.len().next_multiple_of(64);
        self.memory.resize(address, 0);
        self.memory.extend_from_slice(bytes);
        address as u64
    }

    fn frame(&self) -> Range<usize> {
        self.load(CONTEXT, 4) as usize..self.load(CONTEXT + 4, 4) as usize
    }

    fn load(&self, address: u64, size: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes[..size].copy_from_slice(&self.memory[address as usize..][..size]);
        u64::from_le_bytes(bytes)
    }

    fn store(&mut self, address: u64, size: usize, value: u64) {
        self.memory[address as usize..][..size].copy_from_slice(&value.to_le_bytes()[..size]);
    }
}

/// Returns the address after this many instructions.
fn skip(address: usize, instructions: i32) -> usize {
    address.wrapping_add_signed(instructions as isize * SIZE as isize)
}
