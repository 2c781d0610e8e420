//! The tail-called XDP programs that the fast paths of all interfaces share, and which of them a configuration needs.
//!
//! Verifying them is most of the cost of a start, and a site with DSR needs only three of the nine.
//!
//! No table is written before its programs are loaded. That includes the overlay, which can outlast a service's
//! scheduler. If the verifier rejects a program, the change fails, and traffic is not affected.

use std::ops::{BitOr, BitOrAssign, Sub};
use std::path::Path;

use redirector_ebpf::abi::program;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::service::{option, tracking};
use redirector_tables::desired::DesiredTables;

use crate::bpf::pinned::open_array;

/// The index in the tail-call array and the name of each program. A program comes after those that it calls.
const SHARED_PROGRAMS: [(u32, &str); program::COUNT] = [
    (program::NAT, "redirector_nat"),
    (program::TRANSMIT, "redirector_transmit"),
    (program::SNAT, "redirector_snat"),
    (program::SCHEDULE, "redirector_schedule"),
    (program::SLOW_PATH, "redirector_slow"),
    (program::NAT_REPLY, "redirector_nat_reply"),
    (program::SNAT_REQUEST, "redirector_request"),
    (program::SNAT_REPLY, "redirector_reply"),
];

/// A set of shared programs, with one bit per index in the tail-call array.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramSet(u32);

impl ProgramSet {
    pub const ALL: Self = Self((1 << program::COUNT) - 1);
    /// The programs that every node needs.
    pub(super) const BASE: Self = Self(1 << program::SLOW_PATH | 1 << program::TRANSMIT);

    const NAT: Self = Self(1 << program::NAT | 1 << program::NAT_REPLY);
    const SNAT: Self =
        Self(1 << program::NAT | 1 << program::SNAT | 1 << program::SNAT_REQUEST | 1 << program::SNAT_REPLY);
    const SCHEDULE: Self = Self(1 << program::SCHEDULE);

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
        for service in tables.service_entries() {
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
        for (index, _) in SHARED_PROGRAMS {
            if array.get(&index, 0).is_ok() {
                installed |= Self(1 << index);
            }
        }
        installed
    }

    /// Returns whether it has no program.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the indexes and names of its programs, in the order in which they must be installed.
    pub fn iter(self) -> impl Iterator<Item = (u32, &'static str)> {
        SHARED_PROGRAMS.into_iter().filter(move |(index, _)| self.0 & 1 << index != 0)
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
