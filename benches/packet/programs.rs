//! Loads the benchmark's own BPF programs.

use std::fs;

use anyhow::{Context as _, Result};
use aya::programs::Xdp;
use aya::{Ebpf, Pod};

use crate::shared::{Poll, Slice};

// SAFETY: both have only integers, without padding, as their module asserts.
unsafe impl Pod for Slice {}
// SAFETY: as above.
unsafe impl Pod for Poll {}

/// Opens their object, with new maps.
pub(crate) fn open() -> Result<Ebpf> {
    let object = fs::read(xtask::build::bpf_object(xtask::ebpf::BENCH_OBJECT)?)?;
    Ok(Ebpf::load(&object)?)
}

/// Loads one of its XDP programs.
pub(crate) fn load<'a>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut Xdp> {
    let program: &mut Xdp = ebpf.program_mut(name).with_context(|| format!("no program {name}"))?.try_into()?;
    program.load().with_context(|| format!("load {name}"))?;
    Ok(program)
}
