//! One fault under traffic.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::figures::Kill;
use crate::testbed::{Fault, Lab};
use crate::traffic::Stream;
use crate::workload::Workload;

/// Random delay of the fault after the stream is stable, in milliseconds.
const FAULT_DELAY_MS: std::ops::Range<u64> = 200..700;

/// Gaps up to this size are delays of the machine.
const MACHINE_GAP_US: u64 = 5_000;

/// A fault, and the traffic during it.
pub(super) struct FaultRun<'a> {
    pub(super) lab: &'a Lab,
    pub(super) node: &'a str,
    pub(super) stream: &'a Stream,
    /// Targets and number of long TCP connections.
    pub(super) web: &'a [SocketAddr],
    pub(super) connections: usize,
}

impl FaultRun<'_> {
    /// Injects a fault, ends it, and returns what the traffic measured.
    pub(super) fn measure(&self, random: &mut Rng, fault: &Fault, repair: impl FnOnce() -> Result<()>) -> Result<Kill> {
        let mut workload = Workload::for_failover(self.lab, self.stream, self.web, self.connections)?;
        thread::sleep(Duration::from_millis(random.u64(FAULT_DELAY_MS)));
        let fault_time = fault.inject(self.lab)?;
        let fault_at = workload.streaming_for().saturating_sub(fault_time.elapsed());
        let during = workload.measure_outage()?;
        workload.start_stream(self.stream)?;
        // Without a fault, each flow gets a reply within two of its intervals.
        let flow = during.flows.iter().max_by_key(|flow| flow.gap_max_us);
        let normal_gap_us = 2_000_000 * self.stream.flows.len() as u64 / u64::from(self.stream.per_second.max(1));
        let first = flow.filter(|flow| flow.gap_max_us > normal_gap_us.max(MACHINE_GAP_US));
        let first = first.map(|flow| (flow.gap_at_us + flow.gap_max_us).saturating_sub(fault_at.as_micros() as u64));
        repair()?;
        let (returned, long) = workload.measure_recovery()?;
        let ms = |us: u64| us as f64 / 1000.0;
        Ok(Kill {
            node: self.node.to_owned(),
            gap_ms: ms(during.gap_max_us),
            first_ms: first.map(ms),
            lost: during.lost,
            duplicated: during.duplicated,
            reordered: during.reordered,
            moved: during.moved,
            connections: long.opened,
            broken_connections: long.broken,
            wait_max_ms: ms(long.wait_max_us),
            return_gap_ms: ms(returned.gap_max_us),
            return_lost: returned.lost,
            lateness_ms: ms(during.lateness_max_us),
            realtime: during.realtime,
            steal_pct: during.steal_pct,
        })
    }
}
