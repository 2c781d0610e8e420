//! The traffic that runs during a fault, for the demo, the benchmarks and the tests.
//!
//! | part | shows | results from |
//! |---|---|---|
//! | stream of datagrams | gaps, losses, flows that change their backend | [`Workload::finish`] |
//! | long connections | breaks, wrong data | [`Workload::finish`] |
//! | idle connections | time and result of each request | [`Clients::collect`] |

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::testbed::{Host, Lab};
use crate::traffic::{Clients, LongConnections, LongReport, Stream, StreamReport, Streaming};

/// Time between two lines of a connection while a failover is measured.
const LINE_INTERVAL: Duration = Duration::from_millis(50);
/// Time without a reply after which a connection counts as broken. No fault should interrupt traffic for so long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The stream is stable if every flow had a reply within this time.
const STABLE_REPLY_AGE: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(5);
/// Minimum and maximum time for which the stream continues after a fault.
const OBSERVATION_MIN: Duration = Duration::from_secs(1);
const OBSERVATION_MAX: Duration = Duration::from_secs(10);

/// Traffic from the client of a lab. Each part starts when it is added, and ends when the workload is dropped.
#[derive(Debug)]
pub struct Workload {
    host: Host,
    stream: Option<Streaming>,
    long: LongConnections,
    pub idle: Clients,
}

impl Workload {
    /// Returns a workload without traffic.
    pub fn new(lab: &Lab) -> Self {
        Self { host: lab.client(), stream: None, long: LongConnections::default(), idle: Clients::new(lab) }
    }

    /// Starts the workload that measures a failover: long connections to `web`, and a stream. Waits until it is stable.
    pub(crate) fn for_failover(lab: &Lab, stream: &Stream, web: &[SocketAddr], connections: usize) -> Result<Self> {
        let mut workload = Self::new(lab);
        workload.open_long(web, connections, LINE_INTERVAL, REPLY_TIMEOUT)?;
        workload.start_stream(stream)?;

        // Just after the start, `reply_age` is short for every flow.
        thread::sleep(STABLE_REPLY_AGE);
        while workload.reply_age() > STABLE_REPLY_AGE / 2 {
            ensure!(workload.streaming_for() <= REPLY_TIMEOUT, "the stream gets no replies, even before the fault");
            thread::sleep(POLL);
        }
        Ok(workload)
    }

    /// Starts the stream, in place of an earlier one.
    pub fn start_stream(&mut self, stream: &Stream) -> Result<()> {
        self.stream = Some(self.host.run(|| stream.start())??);
        Ok(())
    }

    /// Opens the long connections, in place of earlier ones. See [`LongConnections::open`].
    pub fn open_long(&mut self, web: &[SocketAddr], count: usize, interval: Duration, timeout: Duration) -> Result<()> {
        self.long = self.host.run(|| LongConnections::open(web, count, interval, timeout))??;
        Ok(())
    }

    /// Returns the time since the start of the stream. Zero without a stream.
    pub(crate) fn streaming_for(&self) -> Duration {
        self.stream.as_ref().map_or(Duration::ZERO, Streaming::elapsed)
    }

    /// Returns the longest time since a flow of the stream had its last reply. Endless without a stream.
    pub fn reply_age(&self) -> Duration {
        self.stream.as_ref().map_or(Duration::MAX, Streaming::reply_age)
    }

    /// Returns whether every flow of the stream had a reply within 200 ms.
    pub fn all_flows_get_replies(&self) -> bool {
        self.reply_age() < Duration::from_millis(200)
    }

    /// Returns the number of lines that the long connections have exchanged.
    pub fn lines(&self) -> u64 {
        self.long.lines()
    }

    /// Returns whether the long connections have exchanged enough lines to have assured flows.
    pub fn is_warmed_up(&self) -> bool {
        self.lines() > 10 * self.long.opened()
    }

    /// Continues the stream after a fault until replies come again, within limits. Then ends it, and returns its results.
    pub(crate) fn measure_outage(&mut self) -> Result<StreamReport> {
        let started = Instant::now();
        while started.elapsed() < OBSERVATION_MIN
            || (self.reply_age() > STABLE_REPLY_AGE && started.elapsed() < OBSERVATION_MAX)
        {
            thread::sleep(POLL);
        }
        self.finish_stream()
    }

    /// As [`Workload::finish`], after a second in which late effects of a recovery can show.
    pub(crate) fn measure_recovery(self) -> Result<(StreamReport, LongReport)> {
        thread::sleep(OBSERVATION_MIN);
        self.finish()
    }

    /// Ends all traffic. Returns the results of the stream and of the long connections.
    pub fn finish(mut self) -> Result<(StreamReport, LongReport)> {
        Ok((self.finish_stream()?, self.long.finish()))
    }

    /// Ends all traffic, and returns the results of the long connections. Each waits for its last reply first.
    pub(crate) fn finish_long(self) -> LongReport {
        self.long.finish()
    }

    fn finish_stream(&mut self) -> Result<StreamReport> {
        self.stream.take().context("the workload has no stream")?.finish()
    }
}
