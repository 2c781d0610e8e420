//! Reads the programs and maps that are loaded in the kernel, by their ids.

use std::os::fd::{AsFd as _, AsRawFd as _};

use anyhow::{Context as _, Result, bail};
use aya::maps::{MapInfo, MapType};
use aya::programs::loaded_programs;
use aya::util::nr_cpus;
use redirector_base::bpf::bpf;

use super::code::Code;

/// The kernel keeps this many bytes of a name.
const NAME_MAX: usize = 15;

/// A loaded program.
pub(super) struct Program {
    /// The address of its first instruction.
    pub(super) start: usize,
    maps: Vec<MapInfo>,
}

impl Program {
    pub(super) fn with_id(id: u32, code: &Code<'_>) -> Result<Self> {
        let info = loaded_programs().flatten().find(|info| info.id() == id).context("a program is gone")?;
        let (_, start) = *find(&code.programs, |(name, _)| shortened(name) == info.name())
            .with_context(|| format!("cannot find the program {:?} in the object", info.name_as_str()))?;
        let maps = info.map_ids()?.into_iter().flatten().map(MapInfo::from_id).collect::<Result<_, _>>()?;
        Ok(Self { start, maps })
    }

    /// Returns the id of one of its maps.
    pub(super) fn map(&self, name: &str) -> Result<u32> {
        let map = find(&self.maps, |map| map.name() == shortened(name));
        Ok(map.with_context(|| format!("cannot find the map {name} in the kernel"))?.id())
    }
}

fn shortened(name: &str) -> &[u8] {
    &name.as_bytes()[..name.len().min(NAME_MAX)]
}

/// Returns the only item that has a name.
fn find<T>(items: &[T], has_name: impl Fn(&T) -> bool) -> Result<&T> {
    match items.iter().filter(|item| has_name(item)).collect::<Vec<_>>()[..] {
        [item] => Ok(item),
        [] => bail!("none has this name"),
        _ => bail!("several names have the same first {NAME_MAX} bytes"),
    }
}

/// Returns the value that a program on this CPU would find. In a map of maps or programs, it is an id.
pub(super) fn look_up(map: &MapInfo, key: &[u8], cpu: usize) -> Result<Option<Vec<u8>>> {
    const BPF_MAP_LOOKUP_ELEM: libc::c_long = 1;

    let size = (map.value_size() as usize).next_multiple_of(8);
    let (cpu, cpus) = match map.map_type()? {
        MapType::PerCpuArray | MapType::PerCpuHash | MapType::LruPerCpuHash => (cpu, nr_cpus().map_err(|(_, e)| e)?),
        _ => (0, 1),
    };
    assert_eq!(key.len(), map.key_size() as usize);
    let mut values = vec![0u8; size * cpus];
    let fd = map.fd()?;
    let mut attributes = [fd.as_fd().as_raw_fd() as u64, key.as_ptr() as u64, values.as_mut_ptr() as u64];
    // SAFETY: the key has the map's size, and there is room for the value of each CPU.
    match unsafe { bpf(BPF_MAP_LOOKUP_ELEM, &mut attributes) } {
        Ok(_) => Ok(Some(values[cpu * size..][..size].to_vec())),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read the map {:?}", map.name_as_str())),
    }
}
