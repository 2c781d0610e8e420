//! The BPF programs of a node, and binaries whose programs differ.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::programs::ProgramInfo;
use object::{Object as _, ObjectSection as _, ObjectSymbol as _};
use redirector_dataplane::program::load::{self, OBJECT};
use redirector_dataplane::program::loader::PIN_PREFIX;

use crate::harness::Cluster;

/// Returns the kernel's ids of a node's programs, by the name of their pin.
pub(crate) fn pinned_programs(cluster: &Cluster, node: &str) -> Result<BTreeMap<String, u32>> {
    let mut programs = BTreeMap::new();
    for pin in load::directory(&cluster.pins(node)?).read_dir()? {
        let pin = pin?;
        let name = pin.file_name().to_string_lossy().into_owned();
        if name.starts_with(PIN_PREFIX) {
            programs.insert(name, ProgramInfo::from_pin(pin.path())?.id());
        }
    }
    Ok(programs)
}

/// Copies a binary, and makes the verifier reject one program of the copy.
pub(crate) fn copy_with_invalid_program(binary: &Path, copy: &Path, program: &str) -> Result<()> {
    /// `r0 = r5`, where r5 has no value.
    const READ_UNSET_REGISTER: [u8; 8] = [0xbf, 0x50, 0, 0, 0, 0, 0, 0];

    let object = object::File::parse(OBJECT)?;
    let symbol = object.symbol_by_name(program).context("no such program")?;
    let section = object.section_by_index(symbol.section_index().context("the program has no section")?)?;
    let (section_start, _) = section.file_range().context("the section is not in the file")?;

    let mut image = fs::read(binary)?;
    let object_start = memchr::memmem::find(&image, OBJECT).context("the binary has another BPF object")?;
    let start = object_start + usize::try_from(section_start + symbol.address())?;
    image[start..][..READ_UNSET_REGISTER.len()].copy_from_slice(&READ_UNSET_REGISTER);
    fs::write(copy, image)?;
    Ok(fs::set_permissions(copy, fs::metadata(binary)?.permissions())?)
}
