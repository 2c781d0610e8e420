//! Simulation of sites: up to five nodes in one thread under virtual time, without a real clock, disk or network. It runs
//! the agent's and the data plane's own decisions; only the transport between them is the simulation's.
//!
//! ```text
//! site ─────► world ─┬─► hosts: clock, disk
//!                    │     ├─ data plane: tables, pipeline, timer
//!                    │     └─ agent: Node, AddressHolder, Raft's coordinator, flow replication
//!                    ├─► network: frames, connections
//!                    └─► checks, every millisecond
//! ```
//!
//! The same seed gives the same run. `cargo xtask sim --seeds 1 --seed SEED` replays a failing seed. With `SIM_LOG=1`
//! in the environment it logs all events, and with `SIM_FLOW=CLIENT:PORT` also each packet of one client and what the
//! nodes know of its flow.

pub mod agent;
mod checks;
pub mod coverage;
pub mod data_plane;
pub mod disk;
mod foreign_host;
mod hardware;
pub mod host;
pub mod injected_bugs;
pub mod network;
pub mod path_table;
mod segment;
pub mod sites;
pub mod standby;
mod status;
mod timeline;
mod witness;
mod world;

use std::net::{IpAddr, Ipv4Addr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use coverage::Coverage;
use promises::Tally;

/// One millisecond, in ns.
pub(crate) const MS: u64 = 1_000_000;
/// One second, in ns.
pub(crate) const SECOND: u64 = 1_000 * MS;
/// Greatest number of hosts.
pub(crate) const HOSTS: u8 = 5;
/// The VIP of all services.
pub(crate) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100));

/// Returns a time in ns.
pub(crate) const fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

/// Result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub virtual_seconds: u64,
    /// Packets that clients sent.
    pub packets: u64,
    pub suspicions: u64,
    /// Number of committed configuration changes.
    pub changes: u64,
    /// Digest of all events. Equal runs have equal digests.
    pub digest: u64,
    /// Its log.
    pub events: Vec<String>,
    /// What the run has checked, and what it has excused.
    pub tally: Tally,
    /// The states and packet reasons that it has reached.
    pub coverage: Coverage,
}

#[derive(Clone)]
pub struct Failure {
    /// Virtual time of the violation, in ns.
    pub at: u64,
    pub what: String,
    /// The events before it.
    pub events: Vec<String>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let last = self.events.len().saturating_sub(60);
        for line in &self.events[last..] {
            writeln!(f, "{line}")?;
        }
        write!(f, "{:9.3} s  {}", self.at as f64 / SECOND as f64, self.what)
    }
}

/// A test that returns a failure prints it this way.
impl std::fmt::Debug for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n{self}", self.what)
    }
}

fn catch_panic(run: impl FnOnce() -> Result<Summary, Failure>) -> Result<Summary, Failure> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(Failure { at: 0, what: format!("panicked: {}", text.unwrap_or_default()), events: Vec::new() })
    })
}
