//! A paced stream of numbered datagrams that backends echo. Measures losses and gaps.
//!
//! The interval of a flow limits the precision of gaps, so use few flows. Sender and receiver run at real-time priority
//! if permitted. The results include the sender's delay and the CPU time that the hypervisor took.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use redirector_base::clock::timespec;
use redirector_base::proc::CpuTime;
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use serde::Serialize;

use super::client::nth_flow;
use super::flow_stats::{FlowReport, FlowStats};
use super::realtime::{now, set_realtime_priority, sleep_until};

/// After the last datagram, a stream ends when no reply has come in this many polls. A server may be behind on a busy
/// machine. A time limit would pass during a stall of the machine, before the server can reply.
const IDLE_POLLS_MAX: u32 = 20;
const POLL: Duration = Duration::from_millis(50);
const DATAGRAM_BYTES: usize = 256;

/// Configuration of a stream.
#[derive(Clone, Debug)]
pub struct Stream {
    /// Datagrams per second of all flows together.
    pub per_second: u32,
    /// Source and destination of each flow. Flows send in turn. Source port 0 means any port.
    pub flows: Vec<(SocketAddr, SocketAddr)>,
}

#[derive(Debug)]
pub struct Streaming {
    started: Duration,
    cpu: CpuTime,
    shared: Arc<Shared>,
    sender: Option<JoinHandle<SenderStats>>,
    receiver: Option<JoinHandle<Vec<FlowStats>>>,
}

/// Results of a stream. Times are in microseconds.
#[derive(Clone, Debug, Serialize)]
pub struct StreamReport {
    pub sent: u64,
    /// Datagrams with a reply, each counted once.
    pub answered: u64,
    /// Datagrams without a reply.
    pub lost: u64,
    pub duplicated: u64,
    /// Replies that came after a later one of the same flow.
    pub reordered: u64,
    /// Unexpected replies, and errors of sockets.
    pub wrong: u64,
    /// Flows with replies from more than one backend.
    pub moved: u64,
    /// Longest time between two replies of a flow, or from its last reply to the last datagram.
    pub gap_max_us: u64,
    /// Greatest delay of a datagram after its planned time. Gaps up to this size may be delays of the machine.
    pub lateness_max_us: u64,
    /// Whether sender and receiver ran at real-time priority.
    pub realtime: bool,
    /// Share of CPU time that the hypervisor gave to other guests, in per cent.
    pub steal_pct: f64,
    pub flows: Vec<FlowReport>,
}

#[derive(Debug)]
struct Shared {
    sockets: Vec<UdpSocket>,
    stop: AtomicBool,
    sent_all: AtomicBool,
    sent: Vec<AtomicU64>,
    /// Time of the last reply, per flow, in nanoseconds of the monotonic clock.
    last_reply_ns: Vec<AtomicU64>,
}

#[derive(Debug)]
struct SenderStats {
    last: Duration,
    lateness: Duration,
    realtime: bool,
}

impl Stream {
    /// Returns a stream with this many flows between the client's addresses and the targets, both in turn, from any
    /// ports.
    pub fn new(per_second: u32, targets: &[SocketAddr], flows: usize) -> Self {
        let flows = (0..flows).map(|number| nth_flow(targets, number));
        Self { per_second, flows: flows.map(|(source, target)| ((source, 0).into(), target)).collect() }
    }

    /// Starts the stream from the network namespace of this thread.
    pub fn start(&self) -> Result<Streaming> {
        ensure!(!self.flows.is_empty() && self.per_second > 0, "a stream needs at least one flow and a rate");
        let mut sockets = Vec::new();
        for &(source, target) in &self.flows {
            let socket = UdpSocket::bind(source).with_context(|| format!("cannot bind {source}"))?;
            socket.connect(target).with_context(|| format!("no route to {target}"))?;
            socket.set_nonblocking(true)?;
            sockets.push(socket);
        }
        let readable = watch(&sockets).context("cannot watch the sockets of the stream")?;
        let started = now();
        let zeros = || sockets.iter().map(|_| AtomicU64::new(0)).collect();
        let last_reply_ns = sockets.iter().map(|_| AtomicU64::new(started.as_nanos() as u64)).collect();
        let (stop, sent_all) = Default::default();
        let shared = Arc::new(Shared { sent: zeros(), last_reply_ns, sockets, stop, sent_all });
        let interval = Duration::from_secs(1) / self.per_second;
        let sender = {
            let shared = shared.clone();
            thread::spawn(move || shared.send(started, interval))
        };
        let receiver = {
            let shared = shared.clone();
            thread::spawn(move || shared.receive(&readable))
        };
        let cpu = CpuTime::now().context("cannot read /proc/stat")?;
        Ok(Streaming { started, cpu, shared, sender: Some(sender), receiver: Some(receiver) })
    }
}

impl Streaming {
    /// Returns the time since the start, to which `gap_at_us` refers.
    pub fn elapsed(&self) -> Duration {
        now().saturating_sub(self.started)
    }

    /// Returns the number of datagrams that all flows have sent so far.
    pub fn sent(&self) -> u64 {
        self.shared.sent.iter().map(|sent| sent.load(Ordering::Relaxed)).sum()
    }

    /// Returns the time since the last reply, for the flow where it is longest.
    pub fn reply_age(&self) -> Duration {
        let oldest_ns = self.shared.last_reply_ns.iter().map(|at| at.load(Ordering::Relaxed)).min();
        now().saturating_sub(Duration::from_nanos(oldest_ns.unwrap_or_default()))
    }

    /// Ends the stream and returns the results.
    ///
    /// # Errors
    /// `/proc/stat` or the addresses of a socket cannot be read. Lost datagrams are results, not errors.
    pub fn finish(mut self) -> Result<StreamReport> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let SenderStats { last, lateness, realtime } =
            join(self.sender.take()).context("the stream has already ended")?;
        let steal_pct = CpuTime::now().context("cannot read /proc/stat")?.stolen_since(self.cpu);
        self.shared.sent_all.store(true, Ordering::Relaxed);
        let all_stats = join(self.receiver.take()).context("the stream has already ended")?;
        let mut flows = Vec::new();
        for ((stats, socket), sent) in all_stats.iter().zip(&self.shared.sockets).zip(&self.shared.sent) {
            let ends = (socket.local_addr()?, socket.peer_addr()?);
            flows.push(stats.report(ends, sent.load(Ordering::Relaxed), self.started, last));
        }
        let sum = |of: fn(&FlowReport) -> u64| flows.iter().map(of).sum();
        Ok(StreamReport {
            sent: sum(|flow| flow.sent),
            answered: sum(|flow| flow.answered),
            lost: sum(|flow| flow.lost),
            duplicated: sum(|flow| flow.duplicated),
            reordered: sum(|flow| flow.reordered),
            wrong: sum(|flow| flow.wrong),
            moved: sum(|flow| u64::from(flow.backends.len() > 1)),
            gap_max_us: flows.iter().map(|flow| flow.gap_max_us).max().unwrap_or_default(),
            lateness_max_us: lateness.as_micros() as u64,
            realtime,
            steal_pct,
            flows,
        })
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.shared.sent_all.store(true, Ordering::Relaxed);
    }
}

/// Returns an epoll instance that reports readable sockets by their index.
fn watch(sockets: &[UdpSocket]) -> io::Result<OwnedFd> {
    let readable = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    for (index, socket) in (0..).zip(sockets) {
        epoll::add(&readable, socket, epoll::EventData::new_u64(index), epoll::EventFlags::IN)?;
    }
    Ok(readable)
}

fn join<T>(thread: Option<JoinHandle<T>>) -> Option<T> {
    Some(thread?.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload)))
}

impl Shared {
    fn send(&self, started: Duration, interval: Duration) -> SenderStats {
        let mut result = SenderStats { last: started, lateness: Duration::ZERO, realtime: set_realtime_priority() };
        for number in 0_u32.. {
            let due = started + interval * number;
            sleep_until(due);
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            result.last = now();
            result.lateness = result.lateness.max(result.last.saturating_sub(due));
            let flow = number as usize % self.sockets.len();
            // Count it first, so that its reply is expected. If it cannot be sent, it counts as lost.
            let sequence = self.sent[flow].fetch_add(1, Ordering::Relaxed).to_string();
            // A socket reports an ICMP error at the next call, without sending. So try again.
            let sent = self.sockets[flow].send(sequence.as_bytes());
            if sent.is_err() {
                let _ = self.sockets[flow].send(sequence.as_bytes());
            }
        }
        result
    }

    fn receive(&self, readable: &OwnedFd) -> Vec<FlowStats> {
        set_realtime_priority();
        let mut all_stats: Vec<FlowStats> = self.sockets.iter().map(|_| FlowStats::default()).collect();
        let mut events = Vec::with_capacity(self.sockets.len());
        let mut idle_polls = 0;
        loop {
            // A signal only ends the wait early.
            let _ = epoll::wait(readable, spare_capacity(&mut events), Some(&timespec(POLL)));
            let is_idle = events.is_empty();
            for event in events.drain(..) {
                let flow = event.data.u64() as usize;
                self.read(flow, &mut all_stats[flow]);
            }
            if self.sent_all.load(Ordering::Relaxed) {
                let all = all_stats
                    .iter()
                    .zip(&self.sent)
                    .all(|(stats, sent)| stats.answered() >= sent.load(Ordering::Relaxed));
                idle_polls = if is_idle { idle_polls + 1 } else { 0 };
                if all || idle_polls >= IDLE_POLLS_MAX {
                    return all_stats;
                }
            }
        }
    }

    /// Reads all available replies of a flow.
    fn read(&self, flow: usize, stats: &mut FlowStats) {
        let mut buffer = [0; DATAGRAM_BYTES];
        loop {
            match self.sockets[flow].recv(&mut buffer) {
                Ok(length) => {
                    let at = now();
                    let sent = self.sent[flow].load(Ordering::Relaxed);
                    if stats.count(&buffer[..length], at, sent) {
                        self.last_reply_ns[flow].store(at.as_nanos() as u64, Ordering::Relaxed);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => stats.error(),
            }
        }
    }
}
