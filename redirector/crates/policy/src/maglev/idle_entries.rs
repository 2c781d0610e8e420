//! Decides which Maglev entries must stay in their [migration](super::migration). Without I/O.
//!
//! An idle connection from before a change is in no flow table. So an entry keeps migrating until it has had no old
//! flow for as long as a connection may be idle.

use std::time::Duration;

use redirector_ebpf::tables::MaglevEntry;
use redirector_types::time::Time;

/// A Maglev entry, as a scan of the flow table has found it.
#[derive(Clone, Copy, Debug)]
pub struct ScannedEntry {
    /// The entry's value in the installed table.
    pub entry: MaglevEntry,
    /// Whether it has flows on another backend than its current one.
    pub has_old_flows: bool,
}

/// Tracks how long each Maglev entry of one pool has been unchanged and without old flows.
#[derive(Debug, Default)]
pub struct IdleEntries(Vec<IdleEntry>);

#[derive(Clone, Debug)]
struct IdleEntry {
    entry: MaglevEntry,
    /// In whole seconds, to keep large tables small.
    since_s: u32,
}

impl IdleEntries {
    /// Records a newly installed table. Scans alone would miss a change that is undone between two of them, although
    /// connections were opened in that time.
    pub fn note_table(&mut self, entries: &[MaglevEntry], now: Time) {
        for (known, &entry) in self.0.iter_mut().zip(entries).filter(|(known, entry)| known.entry != **entry) {
            *known = IdleEntry { entry, since_s: now.as_secs() as u32 };
        }
    }

    /// Records the result of a scan. Returns the indexes of the entries that may have old flows. `keeps_connections` is
    /// false for a backend that is gone.
    pub fn update(
        &mut self,
        scanned: &[ScannedEntry],
        keeps_connections: impl Fn(u16) -> bool,
        idle_time: Duration,
        now: Time,
    ) -> Vec<usize> {
        let now_s = now.as_secs() as u32;
        if self.0.len() != scanned.len() {
            self.0 = scanned.iter().map(|scanned| IdleEntry { entry: scanned.entry, since_s: now_s }).collect();
        }
        let mut busy = Vec::new();
        for (index, (known, &ScannedEntry { entry, has_old_flows })) in self.0.iter_mut().zip(scanned).enumerate() {
            if has_old_flows || known.entry != entry {
                *known = IdleEntry { entry, since_s: now_s };
            }
            let previous = entry.previous_backend();
            let is_recent = u64::from(now_s.saturating_sub(known.since_s)) < idle_time.as_secs();
            let may_have_idle_connections = previous != entry.backend() && is_recent && keeps_connections(previous);
            if has_old_flows || may_have_idle_connections {
                busy.push(index);
            }
        }
        busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_migrates_as_long_as_a_connection_may_be_idle() {
        const GONE: u16 = 9;
        // Scans: minute, current and previous backend, whether there are old flows, and whether the entry is busy.
        type Scan = (u64, u16, u16, bool, bool);
        let cases: [(&str, &[Scan]); 5] = [
            ("no flow", &[(0, 2, 1, false, true), (123, 2, 1, false, true), (124, 2, 1, false, false)]),
            ("a keepalive", &[(0, 2, 1, false, true), (120, 2, 1, true, true), (243, 2, 1, false, true)]),
            ("another change", &[(0, 2, 1, false, true), (130, 3, 2, false, true), (254, 3, 2, false, false)]),
            ("the change is undone", &[(0, 2, 1, false, true), (1, 1, 1, true, true), (2, 1, 1, false, false)]),
            ("the previous backend is gone", &[(0, 2, GONE, false, false)]),
        ];
        let minutes = |minutes| Duration::from_secs(60 * minutes);
        for (name, scans) in cases {
            let mut entries = IdleEntries::default();
            for &(minute, current, previous, has_old_flows, is_busy) in scans {
                let scanned = ScannedEntry { entry: MaglevEntry::new(current, previous, true), has_old_flows };
                let busy =
                    entries.update(&[scanned], |backend| backend != GONE, minutes(124), Time::ZERO + minutes(minute));
                assert_eq!(busy == [0], is_busy, "{name}, minute {minute}");
            }
        }
    }
}
