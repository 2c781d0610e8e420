//! The programs that the fast paths of all interfaces share, and which of them a configuration needs.
//!
//! Verifying them is most of the cost of a start, and a site with DSR needs only two of the eight.

use std::ops::{BitOr, BitOrAssign, Sub};
use std::path::Path;

use redirector_ebpf::abi::program as place;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::service::{option, tracking};
use redirector_tables::desired::DesiredTables;

use crate::bpf::pinned::open_array;

/// The places in the tail-call array, and the names of their programs. Each follows those that it calls.
const SHARED_PROGRAMS: [(u32, &str); place::COUNT] = [
    (place::NAT, "redirector_nat"),
    (place::TRANSMIT, "redirector_transmit"),
    (place::SNAT, "redirector_snat"),
    (place::SCHEDULE, "redirector_schedule"),
    (place::SLOW_PATH, "redirector_slow"),
    (place::NAT_REPLY, "redirector_nat_reply"),
    (place::SNAT_REQUEST, "redirector_request"),
    (place::SNAT_REPLY, "redirector_reply"),
];

/// A set of shared programs, with one bit for each place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramSet(u32);

impl ProgramSet {
    /// All shared programs.
    pub const ALL: Self = Self((1 << place::COUNT) - 1);
    /// The programs that every node needs.
    pub(super) const BASE: Self = Self(1 << place::SLOW_PATH | 1 << place::TRANSMIT);

    const NAT: Self = Self(1 << place::NAT | 1 << place::NAT_REPLY);
    const SNAT: Self = Self(1 << place::NAT | 1 << place::SNAT | 1 << place::SNAT_REQUEST | 1 << place::SNAT_REPLY);
    const SCHEDULE: Self = Self(1 << place::SCHEDULE);

    /// Returns the programs that packets can reach with these tables.
    pub fn needed_by(tables: &DesiredTables) -> Self {
        let mut needed = Self::BASE;
        if tables.node.has_nat != 0 {
            needed |= Self::NAT;
        }
        // Replies arrive at a source address even if no pool uses it any more.
        if !tables.node.snat_sources.is_empty() {
            needed |= Self::SNAT;
        }
        for path in tables.paths.values().filter(|path| path.is_translated()) {
            needed |= if path.kind == kind::SNAT { Self::SNAT } else { Self::NAT };
        }
        for service in tables.services.values().chain(tables.ranges.values()) {
            if service.tracking & tracking::SNAT != 0 {
                needed |= Self::SNAT;
            }
            if service.has(option::SCHEDULED | option::PER_DATAGRAM) {
                needed |= Self::SCHEDULE;
            }
        }
        needed
    }

    /// Returns the programs in the tail-call array that is pinned in `directory`. Empty if there is no such array.
    pub fn installed(directory: &Path) -> Self {
        let mut installed = Self::default();
        let Ok(array) = open_array::<u32>(directory, "PROGRAMS") else { return installed };
        for (place, _) in SHARED_PROGRAMS {
            if array.get(&place, 0).is_ok() {
                installed |= Self(1 << place);
            }
        }
        installed
    }

    /// Returns whether it has no program.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the places and names of its programs, in the order in which they must be installed.
    pub fn iter(self) -> impl Iterator<Item = (u32, &'static str)> {
        SHARED_PROGRAMS.into_iter().filter(move |(place, _)| self.0 & 1 << place != 0)
    }
}

impl BitOr for ProgramSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for ProgramSet {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl Sub for ProgramSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
