//! Long TCP connections. Each exchanges lines with its backend, verifies the replies, and reports any failure.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::client::{connect, nth_flow, request, status};
use super::http::{ECHO_LINES, Head};

const STACK_BYTES: usize = 128 << 10;

/// Least time limit for opening a connection. A short limit for replies must not fail the setup on a busy machine.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Open connections with traffic, each on its own thread.
#[derive(Debug, Default)]
pub struct LongConnections {
    stop: Arc<AtomicBool>,
    lines: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Outcome>>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct LongReport {
    pub opened: u64,
    /// Connections that closed early, or had a late or wrong reply.
    pub broken: u64,
    /// Broken connections with wrong data or a reply from another backend.
    pub wrong: u64,
    /// Lines with a correct reply.
    pub lines: u64,
    /// Longest time to a reply.
    pub wait_max_us: u64,
    pub backends: BTreeMap<String, u64>,
    pub errors: Vec<String>,
}

#[derive(Debug, Default)]
struct Outcome {
    backend: String,
    wait_max: Duration,
    error: Option<anyhow::Error>,
    wrong: bool,
}

impl LongConnections {
    /// Opens `count` connections between the client's addresses and the targets, both in turn, and sends a line on each
    /// every `interval`. A connection without a reply for `timeout` counts as broken.
    pub fn open(targets: &[SocketAddr], count: usize, interval: Duration, timeout: Duration) -> Result<Self> {
        ensure!(!targets.is_empty(), "no targets to connect to");
        let mut open = Self::default();
        for number in 0..count {
            let (source, target) = nth_flow(targets, number);
            let stream = connect(target, Some(source), timeout.max(OPEN_TIMEOUT))?;
            let ends = (stream.local_addr()?, target);
            let input = upgrade(stream, target)?;
            let mut connection = Connection { number, ends, input, backend: String::new() };
            // A fault may follow at once. The report must still know the backend of each connection.
            ensure!(connection.exchange_line(0)?, "connection {connection} got wrong bytes at its first line");
            connection.input.get_ref().set_read_timeout(Some(timeout))?;
            connection.input.get_ref().set_write_timeout(Some(timeout))?;
            let stop = open.stop.clone();
            let lines = open.lines.clone();
            let thread = thread::Builder::new().stack_size(STACK_BYTES);
            open.threads.push(thread.spawn(move || connection.exchange(interval, &stop, &lines))?);
        }
        Ok(open)
    }

    /// Returns the number of connections, including broken ones.
    pub fn opened(&self) -> u64 {
        self.threads.len() as u64
    }

    /// Returns the number of connections that have broken so far.
    pub fn broken(&self) -> u64 {
        self.threads.iter().filter(|thread| thread.is_finished()).count() as u64
    }

    /// Returns the number of lines so far.
    pub fn lines(&self) -> u64 {
        self.lines.load(Ordering::Relaxed)
    }

    /// Ends all connections and returns the results.
    pub fn finish(mut self) -> LongReport {
        self.stop.store(true, Ordering::Relaxed);
        let mut report = LongReport { opened: self.opened(), ..LongReport::default() };
        for thread in self.threads.drain(..) {
            let outcome = thread.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
            report.wait_max_us = report.wait_max_us.max(outcome.wait_max.as_micros() as u64);
            if !outcome.backend.is_empty() {
                *report.backends.entry(outcome.backend).or_default() += 1;
            }
            if let Some(error) = outcome.error {
                report.broken += 1;
                report.wrong += u64::from(outcome.wrong);
                report.errors.push(format!("{error:#}"));
            }
        }
        report.lines = self.lines();
        report
    }
}

impl Drop for LongConnections {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn upgrade(stream: TcpStream, target: SocketAddr) -> Result<BufReader<TcpStream>> {
    request(&stream, target, "/echo-stream", &format!("Connection: Upgrade\r\nUpgrade: {ECHO_LINES}"))?;
    let mut input = BufReader::new(stream);
    let head = Head::read(&mut input)?.with_context(|| format!("{target} closed without a response"))?;
    ensure!(status(&head)? == 101, "{target} does not upgrade: {}", head.first);
    Ok(input)
}

struct Connection {
    number: usize,
    ends: (SocketAddr, SocketAddr),
    input: BufReader<TcpStream>,
    backend: String,
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, ends: (source, target), backend, .. } = self;
        write!(f, "{number} from {source} to {target} on {backend}")
    }
}

impl Connection {
    fn exchange(mut self, interval: Duration, stop: &AtomicBool, lines: &AtomicU64) -> Outcome {
        let mut outcome = Outcome::default();
        for sequence in 1_u64.. {
            let started = Instant::now();
            match self.exchange_line(sequence) {
                Ok(true) => {}
                Ok(false) => {
                    outcome.wrong = true;
                    outcome.error = Some(anyhow::anyhow!("connection {self} got wrong bytes at line {sequence}"));
                }
                Err(error) => {
                    outcome.error = Some(error.context(format!("connection {self} broke at line {sequence}")));
                }
            }
            outcome.wait_max = outcome.wait_max.max(started.elapsed());
            if outcome.error.is_some() || stop.load(Ordering::Relaxed) {
                break;
            }
            lines.fetch_add(1, Ordering::Relaxed);
            thread::sleep(interval.saturating_sub(started.elapsed()));
        }
        outcome.backend = self.backend;
        outcome
    }

    /// Sends a line. Returns whether the reply was correct and from the same backend as before.
    fn exchange_line(&mut self, sequence: u64) -> Result<bool> {
        // Each line of each connection has other bytes, so that a reply to another line is noticed.
        let nonce = (sequence ^ (self.number as u64) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let line = format!("{} {sequence} {nonce:016x}\n", self.number);
        self.input.get_mut().write_all(line.as_bytes())?;
        let mut reply = String::new();
        ensure!(self.input.read_line(&mut reply)? > 0, "the server closed the connection");
        let Some((backend, echoed)) = reply.split_once(' ') else { return Ok(false) };
        if self.backend.is_empty() {
            backend.clone_into(&mut self.backend);
        }
        Ok(backend == self.backend && echoed == line)
    }
}
