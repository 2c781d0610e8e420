//! Idle timeouts for TCP flows whose state is ambiguous, since a node sees only the client's packets.
//!
//! | the client has sent | it may be | or it may be |
//! |---|---|---|
//! | a SYN and an ACK | a connection in a client's pool | forged |
//! | a FIN | half-closed, waiting for a late response | closed |
//!
//! While the table has room, such flows get the timeout of open connections. The timeout shrinks as the table fills,
//! like the adaptive timeouts of OpenBSD's pf, so they expire before other connections lack room. The fill is computed
//! [for each service](fill_by_service). A RST ends the doubt, and the flow scan asks clients for one.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_ebpf::tables::flow::{FlowEntry, FlowState, REQUEST_DELAY_S};

/// Timeouts begin to shrink when assured flows fill this much of the table, in per cent.
pub const PRESSURE_BEGINS: u32 = 60;

/// The same threshold for closed flows, which give up their entries first.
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
    /// Without it, they would reach another one, or a drain would miss the flow. Its pool promises idle connections their
    /// backend for this long.
    Needed(Duration),
    /// A peer has missed its end, and would send it back as open.
    Unreplicated,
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
        entry.is_handshake_only() || entry.is_assured() && entry.is_closed()
    }

    fn timeout(&self, state: FlowState) -> u64 {
        self.timeouts[state as usize].into()
    }

    /// Returns how often a timeout is halved if it begins to shrink at this fill.
    fn halvings(&self, from_percent: u32) -> u32 {
        (self.fill_percent.saturating_sub(from_percent) / HALVING_STEP).min(u32::BITS)
    }

    /// Returns how many seconds an entry that is in doubt may be idle.
    pub fn idle_limit_s(&self, entry: FlowEntry, need: EntryNeed) -> u64 {
        let established = self.timeout(FlowState::Established);
        let adaptive = established >> self.halvings(PRESSURE_BEGINS);
        let closing = self.timeout(FlowState::Closing);
        match need {
            EntryNeed::Redundant if entry.is_closed() && self.is_replicated => {
                (closing >> self.halvings(CLOSED_PRESSURE_BEGINS)).max(CLOSED_MIN_S).min(closing)
            }
            EntryNeed::Redundant if entry.is_closed() => closing,
            EntryNeed::Unreplicated if entry.is_closed() => adaptive.max(closing),
            EntryNeed::Needed(_) if entry.is_reset() => closing,
            EntryNeed::Needed(promise) if entry.is_closed() => adaptive.min(promise.as_secs()).max(closing),
            EntryNeed::Redundant => adaptive.max(REQUEST_DELAY_S).min(established),
            EntryNeed::Needed(_) | EntryNeed::Unreplicated => {
                adaptive.max(self.timeout(FlowState::SynSent)).min(established)
            }
        }
    }
}

/// Returns the effective fill in per cent for each service: the table's fill if no service had more flows than this
/// one. So a flood at one service does not shorten the timeouts of a smaller one. `usage` is each service's fraction of
/// the table.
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
    for closed in [FlowState::Closing, FlowState::Reset] {
        longest[closed as usize] = timeouts[closed as usize].max(timeouts[FlowState::Established as usize]);
    }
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
            (FlowState::Reset, EntryNeed::Unreplicated, [7500, 7500, 117, 30]),
            (FlowState::Reset, needed, [30, 30, 30, 30]),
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
