//! `maps list`: all maps by purpose, with their meaning, fill and memory.

use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _};

use anyhow::Result;
use aya::maps::{MapData, MapType};
use serde::Serialize;

use super::catalog::{GROUPS, Map};
use super::decode::{Decoder, Fill, Scope};
use super::storage::{Field, own_pins};
use crate::cli::output::{Output, Table, bytes, cell, cells};
use crate::cli::target::Target;

/// About what the kernel adds to each entry of a prefix map.
const TRIE_NODE_BYTES: u32 = 40;

#[derive(Serialize)]
struct MapRow {
    name: &'static str,
    group: &'static str,
    meaning: &'static str,
    /// The pin that holds it, or its first part.
    pin: &'static str,
    #[serde(rename = "type")]
    kind: String,
    key_bytes: u32,
    value_bytes: u32,
    /// Entries in use. `None` for a ring buffer with unread records, since only its reader can count them.
    used: Option<usize>,
    /// Room for entries. For a ring buffer, in bytes.
    max_entries: usize,
    /// Its memory, with the tables that it holds. Of a shared pin, only its own part counts.
    memory_bytes: Option<u64>,
}

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let decoder = Decoder::open(target, Scope::default())?;
    let mut rows = Vec::new();
    for (group, maps) in GROUPS {
        for map in maps {
            rows.push(MapRow::read(&decoder, group, map)?);
        }
    }
    output.one(&rows, || text(&rows, output))
}

fn text(rows: &[MapRow], output: Output) -> String {
    let mut table = Table::new("MAP [PIN] [TYPE] [KEY] [VALUE] USED MAX MEMORY MEANING", output.is_wide());
    for group in rows.chunk_by(|one, next| one.group == next.group) {
        table.text(format!("\n{}", group[0].group));
        group.iter().for_each(|row| table.row(row.cells()));
    }
    let memory = bytes(rows.iter().filter_map(|row| row.memory_bytes).sum());
    table.text(format!("\n{} maps, {memory}. `redirector maps dump NAME` shows one of them.", rows.len()));
    table.text("`redirector maps services`, `maps slots` and `maps flows` join those that belong together.");
    table.render()
}

impl MapRow {
    fn read(decoder: &Decoder, group: &'static str, map: &Map) -> Result<Self> {
        let fill = (map.decode)(decoder)?.fill;
        let pins = own_pins(map.name);
        let field = Field::of(map.name);
        let mut bytes = vec![Some(fill.inner_bytes as u64)];
        for pin in &pins {
            bytes.push(pin_bytes(&decoder.pin(pin)?, &fill)?);
        }
        if let Some(field) = field {
            let copies = decoder.pin(field.pin)?.info()?.max_entries();
            bytes.push(Some(field.bytes() as u64 * u64::from(copies)));
        }

        let field = field.filter(|_| pins.is_empty());
        let pin = field.map_or(map.name, |field| field.pin);
        let info = decoder.pin(pin)?.info()?;
        Ok(Self {
            name: map.name,
            group,
            meaning: map.meaning,
            pin,
            kind: info.map_type().map_or_else(|_| "unknown".to_owned(), kind),
            key_bytes: info.key_size(),
            value_bytes: field.map_or(info.value_size(), |field| field.value_bytes as u32),
            used: fill.used,
            max_entries: fill.capacity.or(field.map(|field| field.values)).unwrap_or(info.max_entries() as usize),
            memory_bytes: bytes.into_iter().sum(),
        })
    }

    fn cells(&self) -> Vec<String> {
        let Self { name, pin, kind, key_bytes, value_bytes, max_entries, meaning, .. } = self;
        let used = self.used.map_or_else(|| ">0".to_owned(), |used| used.to_string());
        let memory = cell(self.memory_bytes.map(bytes));
        cells![format!("  {name}"), pin, kind, key_bytes, value_bytes, used, max_entries, memory, meaning]
    }
}

/// Returns the name of a type as in bpftool.
fn kind(kind: MapType) -> String {
    let name = format!("{kind:?}");
    let mut text = String::new();
    for (at, letter) in name.char_indices() {
        if at > 0 && letter.is_ascii_uppercase() {
            text.push('_');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}

/// Returns the memory of a pin that holds only a map with this fill.
fn pin_bytes(pinned: &MapData, fill: &Fill) -> Result<Option<u64>> {
    let info = pinned.info()?;
    Ok(match info.map_type() {
        // Older kernels report a prefix map as if it were full, although only its entries take memory.
        Ok(MapType::LpmTrie) => {
            fill.used.map(|used| used as u64 * u64::from(TRIE_NODE_BYTES + info.key_size() + info.value_size()))
        }
        _ => memlock(pinned),
    })
}

/// Returns the bytes that the kernel charges for a map.
fn memlock(map: &MapData) -> Option<u64> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("memlock:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_have_the_names_of_bpftool() {
        assert_eq!(kind(MapType::PerCpuArray), "per_cpu_array");
        assert_eq!(kind(MapType::Hash), "hash");
    }
}
