//! Checks that the BPF object contains no panics, and computes the stack usage of each program.

use std::collections::HashMap;

use object::{Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget, SectionIndex, SymbolKind};

#[test]
fn object_contains_no_panics() {
    let object = object::File::parse(redirector_object::OBJECT).expect("the object is ELF");
    let is_panic = |name: &&str| name.contains("panic") || name.contains("rust_begin_unwind");
    let panics: Vec<&str> = object.symbols().filter_map(|symbol| symbol.name().ok()).filter(is_panic).collect();
    assert!(panics.is_empty(), "the compiler did not remove a bounds check or another check: {panics:#?}");
}

/// The functions of the object, by section and offset.
pub(crate) struct Code {
    functions: HashMap<Location, Function>,
    entries: HashMap<String, Location>,
}

type Location = (SectionIndex, u64);

#[derive(Default)]
struct Function {
    /// Bytes that it uses below the frame pointer.
    frame: u64,
    calls: Vec<Location>,
}

impl Code {
    pub(crate) fn of(image: &[u8]) -> Self {
        let file = object::File::parse(image).expect("the object is ELF");
        let mut code = Self { functions: HashMap::new(), entries: HashMap::new() };
        for symbol in file.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text && symbol.size() > 0) {
            let index = symbol.section_index().expect("a function is in a section");
            let section = file.section_by_index(index).expect("the section is there");
            let bytes = section.data_range(symbol.address(), symbol.size()).expect("read").expect("within the section");
            let references: HashMap<u64, Location> = section
                .relocations()
                .filter_map(|(offset, relocation)| {
                    let RelocationTarget::Symbol(target) = relocation.target() else { return None };
                    let target = file.symbol_by_index(target).ok()?;
                    let is_section = target.kind() == SymbolKind::Section;
                    let addend = if is_section { addend(section.data().ok()?, offset) } else { 0 };
                    Some((offset, (target.section_index()?, target.address().wrapping_add_signed(addend))))
                })
                .collect();
            let location = (index, symbol.address());
            code.functions.insert(location, Function::of(bytes, location, &references));
            code.entries.insert(symbol.name().expect("a function has a name").to_owned(), location);
        }
        code
    }

    /// Returns the stack usage of a program: the frames of its deepest call chain, each rounded up as in Linux 6.1.
    pub(crate) fn stack(&self, program: &str) -> u64 {
        self.depth(self.entries[program])
    }

    fn depth(&self, location: Location) -> u64 {
        // The reference is to data, not to a function.
        let Some(function) = self.functions.get(&location) else { return 0 };
        let below = function.calls.iter().map(|&callee| self.depth(callee)).max().unwrap_or(0);
        function.frame.max(1).next_multiple_of(32) + below
    }
}

impl Function {
    fn of(bytes: &[u8], (section, start): Location, references: &HashMap<u64, Location>) -> Self {
        const FRAME_POINTER: u8 = 10;
        let mut function = Self::default();
        // Registers that contain a copy of the frame pointer. The next instruction may add an offset.
        let mut copies = [false; 16];
        for (index, instruction) in bytes.chunks_exact(8).enumerate() {
            let at = start + index as u64 * 8;
            let code = instruction[0];
            let target = instruction[1] & 15;
            let source = instruction[1] >> 4;
            let offset = i16::from_le_bytes([instruction[2], instruction[3]]).into();
            let value = i32::from_le_bytes([instruction[4], instruction[5], instruction[6], instruction[7]]).into();
            let copied = std::mem::take(&mut copies[usize::from(target)]);
            let touched: i64 = match (code, code & 7) {
                (_, 1) if source == FRAME_POINTER => offset,
                (_, 2 | 3) if target == FRAME_POINTER => offset,
                (ADD_IMMEDIATE, _) if copied => value,
                _ => 0,
            };
            function.frame = function.frame.max(touched.min(0).unsigned_abs());
            copies[usize::from(target)] = code == MOVE && source == FRAME_POINTER;
            match references.get(&at) {
                // Includes addresses of callbacks, which run on top of the caller's frame.
                Some(&callee) if code == CALL || code == LOAD_ADDRESS => function.calls.push(callee),
                None if code == CALL && source == CALL_LOCAL => {
                    function.calls.push((section, at.wrapping_add_signed((value + 1) * 8)));
                }
                _ => (),
            }
        }
        function
    }
}

const ADD_IMMEDIATE: u8 = 0x07;
const LOAD_ADDRESS: u8 = 0x18;
const CALL: u8 = 0x85;
const MOVE: u8 = 0xbf;
/// Source register of a call to a function of the object, instead of a helper.
const CALL_LOCAL: u8 = 1;

/// Returns the offset in a section to which an instruction refers.
fn addend(section: &[u8], offset: u64) -> i64 {
    let at = usize::try_from(offset).expect("an offset fits") + 4;
    let value = section.get(at..at + 4).map_or(0, |bytes| i32::from_le_bytes(bytes.try_into().expect("four bytes")));
    // Calls contain a number of instructions from the next one, address loads a number of bytes.
    if section[at - 4] == CALL { i64::from(value + 1) * 8 } else { value.into() }
}
