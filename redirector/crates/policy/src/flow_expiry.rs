//! Idle timeouts for TCP flows that may or may not be connections. A node sees only the client's packets.
//!
//! | the client has sent | it may be | or it may be |
//! |---|---|---|
//! | a SYN and an ACK | a connection in a client's pool | forged |
//! | a FIN | half-closed, waiting for a late response | closed |
//!
//! A table with room gives them the benefit of the doubt. Their timeouts shrink as it fills, as the adaptive timeouts of
//! OpenBSD's pf do. So they are gone before other connections lack room. A service feels only [its own](fill_by_service) part
//! of that pressure.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_ebpf::tables::flow::{FlowEntry, FlowState, REQUEST_DELAY_S};

/// Timeouts begin to shrink when assured flows fill this much of the table, in per cent.
const PRESSURE_BEGINS: u32 = 60;

/// Closed flows give up their place first.
const CLOSED_PRESSURE_BEGINS: u32 = 30;
/// Timeouts halve with each such step, in per cent. Two hours are two minutes at 72 %, and four seconds at 82 %.
const HALVING_STEP: u32 = 2;
/// A closed flow stays for at least so many seconds: for its last segments, and until its end is replicated.
const CLOSED_MIN_S: u64 = 2;

/// Whether a flow depends on its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryNeed {
    /// Without it, packets would reach the same backend.
    Redundant,
    /// Without it, they would reach another one. Its pool promises idle connections their backend for this long.
    Needed(Duration),
}

/// The timeouts of a flow table.
#[derive(Clone, Copy, Debug)]
pub struct FlowExpiry {
    /// The configured timeouts in seconds, by [`FlowState`].
    pub timeouts: [u32; 8],
    /// Assured flows relative to the table's size.
    pub fill_percent: u32,
    /// Whether replication keeps up. Otherwise a closed flow must stay, or its replicas would look open for hours.
    pub is_replicated: bool,
}

impl FlowExpiry {
    /// Returns whether [`Self::idle_limit_s`] applies to an entry.
    pub fn is_in_doubt(entry: FlowEntry) -> bool {
        entry.is_handshake_only() || entry.is_assured() && entry.state_bits() == FlowState::Closing as u8
    }

    /// Returns how many seconds an entry that is in doubt may be idle.
    pub fn idle_limit_s(&self, entry: FlowEntry, need: EntryNeed) -> u64 {
        let timeout = |state: FlowState| u64::from(self.timeouts[state as usize]);
        let established = timeout(FlowState::Established);
        let halvings = |from| (self.fill_percent.saturating_sub(from) / HALVING_STEP).min(u32::BITS);
        let adaptive = established >> halvings(PRESSURE_BEGINS);
        let closing = timeout(FlowState::Closing);
        match need {
            EntryNeed::Redundant if entry.is_closed() && self.is_replicated => {
                (closing >> halvings(CLOSED_PRESSURE_BEGINS)).max(CLOSED_MIN_S).min(closing)
            }
            EntryNeed::Redundant if entry.is_closed() => closing,
            EntryNeed::Needed(promise) if entry.is_closed() => adaptive.min(promise.as_secs()).max(closing),
            EntryNeed::Redundant => adaptive.max(REQUEST_DELAY_S).min(established),
            EntryNeed::Needed(_) => adaptive.max(timeout(FlowState::SynSent)).min(established),
        }
    }
}

/// Returns the fill in per cent by which the flows of each service expire: the fill if no other service had more flows.
/// `usage` has each service's part of the table. So a flood at one service does not shorten the timeouts of a smaller one.
pub fn fill_by_service(usage: BTreeMap<u16, f64>) -> BTreeMap<u16, u32> {
    let mut ascending = Vec::from_iter(usage);
    ascending.sort_by(|(_, one), (_, other)| one.total_cmp(other));
    let mut fills = BTreeMap::new();
    let mut of_smaller = 0.0;
    for (rank, &(service, part)) in ascending.iter().enumerate() {
        let fill = of_smaller + part * (ascending.len() - rank) as f64;
        fills.insert(service, (fill * 100.0) as u32);
        of_smaller += part;
    }
    fills
}

/// Returns the timeouts after which no node keeps a flow, given the configured ones.
pub fn longest_timeouts(timeouts: &[u32; 8]) -> [u32; 8] {
    let mut longest = *timeouts;
    longest[FlowState::Closing as usize] =
        timeouts[FlowState::Closing as usize].max(timeouts[FlowState::Established as usize]);
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_service_feels_the_whole_fill() {
        assert_eq!(fill_by_service([(1, 1.0), (2, 0.125), (3, 0.25)].into()), [(1, 137), (2, 37), (3, 62)].into());
    }

    #[test]
    fn timeouts_shrink_as_the_table_fills() {
        let needed = EntryNeed::Needed(Duration::from_secs(3600));
        for (state, need, limits) in [
            (FlowState::Midstream, EntryNeed::Redundant, [7500, 7500, 117, 3]),
            (FlowState::Midstream, needed, [7500, 7500, 117, 20]),
            (FlowState::Closing, EntryNeed::Redundant, [30, 2, 2, 2]),
            (FlowState::Closing, needed, [3600, 3600, 117, 30]),
        ] {
            let entry = FlowEntry::first(1, 1, state, false, 0).refreshed(state, true, 0);
            let timeouts = [30, 20, 7500, 30, 0, 0, 0, 7500];
            assert!(FlowExpiry::is_in_doubt(entry));
            let found = [0, 60, 72, 150].map(|fill_percent| {
                FlowExpiry { timeouts, fill_percent, is_replicated: true }.idle_limit_s(entry, need)
            });
            assert_eq!(found, limits, "{state:?}, {need:?}");
        }
    }
}
