//! Gives the flow tables another size when an agent starts, and keeps their flows.
//!
//! A program is bound to its maps, so the new tables come with new programs. The old pins are [set aside](set_aside) while
//! those are loaded. Then the node drops its packets for a moment, as in a drill, and the flows [move](move_flows). An agent
//! that is killed meanwhile leaves the old pins, and the next one starts over.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use redirector_base::clock::now;
use redirector_config::Config;
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::tables::flow::{FlowLayout, WAYS};
use redirector_ebpf::tables::{FlowRecord4, FlowRecord6, LocalNode};
use redirector_tables::error::MapsError;
use redirector_tables::flows::Flow;
use redirector_tables::liveness::LivenessTables as _;

use super::insert::empty_way;
use super::{CompactRecord, FlowTables, Table};
use crate::maps::{Maps, written};

/// The directory with the pins of the old tables. It is complete while it has this name.
const OLD: &str = "old-flows";
/// Its name while it is filled or emptied.
const PARTIAL: &str = "old-flows-partial";

/// The pause ends by itself after this time, and a microsecond for each flow that the old tables have room for.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Removes the pins of the flow tables from `directory` if their size must change, so that the loader creates new ones.
pub fn set_aside(directory: &Path, config: &Config) -> Result<(), MapsError> {
    let is_resumed = directory.join(OLD).exists();
    if !is_resumed && !needs_other_size(directory, config) {
        return Ok(());
    }
    let names = || FlowRecord4::MAPS.into_iter().chain(FlowRecord6::MAPS);
    let move_pins = || {
        if !is_resumed {
            let partial = remove_partial(directory)?;
            fs::create_dir(&partial)?;
            names().try_for_each(|name| fs::hard_link(directory.join(name), partial.join(name)))?;
            fs::rename(partial, directory.join(OLD))?;
        }
        names().map(|name| directory.join(name)).filter(|pin| pin.exists()).try_for_each(fs::remove_file)
    };
    move_pins().map_err(written(OLD))
}

fn needs_other_size(directory: &Path, config: &Config) -> bool {
    // Without all its maps, a data plane has never run.
    let Ok(maps) = Maps::open(directory) else { return false };
    let (v4, v6) = maps.flows.capacity();
    let [flows4, flows6] = [config.map_sizes.flows4, config.map_sizes.flows6].map(|flows| flows as usize);
    if (v4, v6) == (flows4, flows6) {
        return false;
    }

    // A table that is half full has room for each flow.
    let used = maps.flows.count(&maps.node.get().hash_key);
    for (key, flows, present, configured) in [("flows4", used.v4, v4, flows4), ("flows6", used.v6, v6, flows6)] {
        if configured < present && 2 * flows > configured {
            tracing::warn!(key, flows, configured, "the flow tables keep their size, since these flows would not fit");
            return false;
        }
    }
    true
}

/// Returns the path of the partial directory, which does not exist then.
fn remove_partial(directory: &Path) -> io::Result<PathBuf> {
    let partial = directory.join(PARTIAL);
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }
    Ok(partial)
}

/// The time in which a node drops its packets, since its programs still use the old tables.
#[must_use]
pub struct Pause {
    directory: PathBuf,
    /// The end of a drill that ran before.
    drill_until: u64,
}

/// Moves the flows from the tables that were set aside, if there are any. The caller then attaches the new programs, and ends
/// the pause.
pub fn move_flows(directory: &Path, maps: &mut Maps) -> Result<Option<Pause>, MapsError> {
    if !directory.join(OLD).exists() {
        return Ok(None);
    }
    let old = FlowTables::open_beside(directory, &directory.join(OLD))?;
    let deadline = now() + (PAUSE_MAX + Duration::from_micros(old.places())).as_nanos() as u64;
    let drill_until = maps.liveness.local_status().drill_until.load();
    set_drill(maps, deadline.max(drill_until))?;

    let lost = maps.flows.take_flows(&old, &maps.node.get().hash_key);
    let (flows4, flows6) = maps.flows.capacity();
    tracing::info!(flows4, flows6, lost, "flow tables resized");
    Ok(Some(Pause { directory: directory.to_owned(), drill_until }))
}

impl Pause {
    /// Frees the old tables, and lets packets pass again.
    pub fn end(self, maps: &mut Maps) -> Result<(), MapsError> {
        let Self { directory, drill_until } = self;
        let partial = remove_partial(&directory).map_err(written(OLD))?;
        fs::rename(directory.join(OLD), partial).map_err(written(OLD))?;
        set_drill(maps, drill_until)?;
        remove_partial(&directory).map(drop).map_err(written(OLD))
    }
}

/// Sets the end of a drill. It is in effect for all packets when this returns.
fn set_drill(maps: &mut Maps, until: u64) -> Result<(), MapsError> {
    maps.liveness.local_status().drill_until.store(until);
    // A round of the timer that has read the old end must not undo the flag.
    maps.wait_for_packets()?;
    maps.node.set(LocalNode { is_in_drill: (now() < until).into(), ..maps.node.get() });
    maps.wait_for_packets()
}

impl FlowTables {
    /// Returns tables in private memory with this layout, which have taken the flows of these.
    #[must_use]
    pub fn resized_in_memory(&self, key: &HashKey, layout: FlowLayout) -> Self {
        let resized = Self {
            v4: Table::in_memory(layout, self.v4.loads.clone()),
            v6: Table::in_memory(layout, self.v6.loads.clone()),
            ports: self.ports.clone(),
            deferred: self.deferred.clone(),
        };
        resized.take_flows(self, key);
        resized
    }

    /// Fills these empty tables with the flows of others, whose ports and loads they share. No packet may use either.
    /// Returns the number of assured flows that have found no room.
    fn take_flows(&self, old: &Self, key: &HashKey) -> usize {
        self.v4.loads.iter().for_each(|load| load.forget_connections());
        let take = |flow: &Flow| if flow.v6 { self.v6.take(key, flow) } else { self.v4.take(key, flow) };
        // Unassured flows may be a flood, so they get the room that is left.
        let lost = old.iter(key).filter(|flow| flow.entry.is_assured() && take(flow).is_none()).count();
        old.iter(key).filter(|flow| !flow.entry.is_assured()).for_each(|flow| _ = take(&flow));

        for claim in self.all_claims().filter(|claim| claim.state().has_flow() && claim.state().member() != 0) {
            let state = claim.state();
            let fingerprint = claim.fingerprint();
            let index =
                if state.is_v6() { self.v6.index_of(key, fingerprint) } else { self.v4.index_of(key, fingerprint) };
            if let Some(index) = index {
                claim.replace_state(state, state.with_flow(state.is_v6(), index));
            }
        }
        lost
    }
}

impl<R: CompactRecord> Table<R> {
    /// Stores a flow as it is. `None` if its bucket is full.
    fn take(&self, key: &HashKey, flow: &Flow) -> Option<()> {
        let (bucket, tag) = self.locate(Self::flow_bits(key, &flow.record.tuple));
        let way = empty_way(self.shared_bucket(bucket)?, tag)?;
        let entry = if self.mark_ambiguous(bucket, tag) { flow.entry.marked_ambiguous() } else { flow.entry };
        self.word(bucket, way)?.store(entry.0);
        self.set_record(bucket * WAYS + way, &flow.record);
        self.recount(bucket * WAYS + way);
        Some(())
    }

    /// Returns the index of the flow whose hash has these bits.
    fn index_of(&self, key: &HashKey, flow_bits: u64) -> Option<u32> {
        let (bucket, _) = self.locate(flow_bits);
        let mut flows = (0..WAYS).filter_map(|way| self.flow(key, bucket, way));
        Some(flows.find(|flow| Self::flow_bits(key, &flow.record.tuple) == flow_bits)?.index())
    }
}
