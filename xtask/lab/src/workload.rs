//! The traffic that runs during a fault, for the demo, chaos, the benchmarks and the tests.
//!
//! | part | shows | results from |
//! |---|---|---|
//! | stream of datagrams | gaps, losses, flows that change their backend | [`Workload::finish`] |
//! | long connections | breaks, wrong data | [`Workload::finish`] |
//! | recorded clients, idle connections | time and result of each request | [`Workload::collect`] |

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::RwLock;

use crate::testbed::{Host, Lab};
use crate::traffic::recorded::{Client, IdleClient};
use crate::traffic::{
    KeptConnection, LongConnections, LongReport, Observation, Pattern, Stream, StreamReport, Streaming,
};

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
    idle: Vec<IdleClient>,
    recorder: Sender<Observation>,
    observations: Receiver<Observation>,
    /// Each busy client holds this for reading while it waits for a response.
    waiting: Arc<RwLock<()>>,
}

impl Workload {
    /// Returns a workload without traffic.
    pub fn new(lab: &Lab) -> Self {
        let (recorder, observations) = mpsc::channel();
        let long = LongConnections::default();
        Self {
            host: lab.client(),
            stream: None,
            long,
            idle: Vec::new(),
            recorder,
            observations,
            waiting: Arc::default(),
        }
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

    /// Opens further idle connections, with one request each.
    pub fn open_idle(
        &mut self,
        web: &[SocketAddr],
        count: usize,
        connect_timeout: Duration,
        reply_timeout: Duration,
    ) -> Result<()> {
        self.host.run(|| {
            for number in 0..count {
                let connection = KeptConnection::open(web, number, connect_timeout)?;
                self.idle.push(IdleClient::new(connection, reply_timeout)?);
            }
            Ok(())
        })?
    }

    /// Starts further clients that record each request. They get their targets in turn.
    pub fn start_clients(&mut self, pattern: Pattern, targets: &[SocketAddr], count: usize) -> Result<()> {
        self.host.run(|| {
            for (number, target) in targets.iter().cycle().take(count).enumerate() {
                let client = Client::new(pattern, *target, number);
                let recorder = self.recorder.clone();
                let waiting = self.waiting.clone();
                thread::spawn(move || client.run(&recorder, &waiting));
            }
        })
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

    /// Sends a request on every third idle connection.
    pub(crate) fn wake_some_idle(&mut self) {
        self.idle.iter_mut().step_by(3).for_each(IdleClient::wake);
    }

    /// Wakes all idle connections, waits for them and for the busy clients, and returns the observations since the last
    /// call. A broken idle connection is reported once.
    pub fn collect(&mut self) -> Vec<Observation> {
        self.idle.iter_mut().for_each(IdleClient::wake);
        let sent = Instant::now();
        let mut all = Vec::new();
        self.idle.retain_mut(|client| {
            let observation = client.observe(sent);
            let is_open = observation.result.is_ok();
            all.push(observation);
            is_open
        });

        drop(self.waiting.write());
        all.extend(self.observations.try_iter());
        all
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
