//! The instructions of a BPF object, and what they refer to. An instruction's address is its offset in the file.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use object::{Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget, SectionKind, SymbolKind};

/// The size of an instruction in bytes. One with a constant of 64 bits has twice that.
pub(super) const SIZE: usize = 8;

/// An instruction, as in RFC 9669.
#[derive(Clone, Copy, Debug)]
pub(super) struct Instruction {
    pub(super) opcode: u8,
    pub(super) dst: usize,
    pub(super) src: usize,
    pub(super) offset: i16,
    pub(super) imm: i32,
}

/// The target of a relocation.
#[derive(Clone, Copy)]
pub(super) enum Symbol<'a> {
    /// A function, or the start of its section.
    Code(usize),
    Map(&'a str),
    /// Global data. Its section is a map, which has the name of the section or of its only symbol.
    Data {
        name: &'a str,
        section: &'a str,
        offset: u64,
    },
}

pub(super) struct Code<'a> {
    image: &'a [u8],
    relocations: HashMap<usize, Symbol<'a>>,
    /// The name and the address of each XDP program.
    pub(super) programs: Vec<(&'a str, usize)>,
}

impl<'a> Code<'a> {
    pub(super) fn of(image: &'a [u8]) -> Result<Self> {
        let file = object::File::parse(image)?;
        let mut code = Self { image, relocations: HashMap::new(), programs: Vec::new() };
        for section in file.sections().filter(|section| section.kind() == SectionKind::Text) {
            for (offset, relocation) in section.relocations() {
                let RelocationTarget::Symbol(index) = relocation.target() else { continue };
                code.relocations.insert(address(&section, offset)?, resolve(&file, &file.symbol_by_index(index)?)?);
            }
            if section.name()?.starts_with("xdp") {
                let functions = file.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text);
                for function in functions.filter(|symbol| symbol.section_index() == Some(section.index())) {
                    code.programs.push((function.name()?, address(&section, function.address())?));
                }
            }
        }
        Ok(code)
    }

    pub(super) fn instruction(&self, address: usize) -> Instruction {
        let bytes = &self.image[address..][..SIZE];
        Instruction {
            opcode: bytes[0],
            dst: usize::from(bytes[1] & 0xf),
            src: usize::from(bytes[1] >> 4),
            offset: i16::from_le_bytes([bytes[2], bytes[3]]),
            imm: i32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
        }
    }

    pub(super) fn relocation(&self, address: usize) -> Option<Symbol<'a>> {
        self.relocations.get(&address).copied()
    }
}

fn address(section: &object::Section<'_, '_>, offset: u64) -> Result<usize> {
    let (start, _) = section.file_range().context("a section of code is empty")?;
    Ok((start + offset) as usize)
}

fn resolve<'a>(file: &object::File<'a>, symbol: &object::Symbol<'a, '_>) -> Result<Symbol<'a>> {
    let section = file.section_by_index(symbol.section_index().context("a symbol is undefined")?)?;
    Ok(match section.name()? {
        _ if section.kind() == SectionKind::Text => Symbol::Code(address(&section, symbol.address())?),
        "maps" | ".maps" => Symbol::Map(symbol.name()?),
        section => Symbol::Data { name: symbol.name()?, section, offset: symbol.address() },
    })
}
