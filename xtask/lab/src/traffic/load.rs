//! HTTP requests at a fixed rate, each over a new connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;

use super::client::nth_flow;
use super::{Response, fetch};
use crate::bench::percentiles::Percentiles;

const ERRORS_KEPT: usize = 10;

/// Requests to send. The rate does not depend on responses: a late one does not delay other requests while threads are
/// free.
#[derive(Clone, Debug)]
pub struct Load {
    /// Servers, which get requests in turn.
    pub targets: Vec<SocketAddr>,
    pub per_second: u32,
    pub duration: Duration,
    /// Maximum number of simultaneous requests.
    pub threads: usize,
    /// Time after which a request counts as failed.
    pub timeout: Duration,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct LoadReport {
    pub sent: u64,
    /// Requests with a correct response.
    pub ok: u64,
    pub failed: u64,
    pub backends: BTreeMap<String, u64>,
    /// Messages of the first failures.
    pub errors: Vec<String>,
    pub p99_us: u64,
    pub max_us: u64,
    /// Greatest delay of a request after its planned time. More than a few milliseconds mean that CPU time or `threads`
    /// were too few.
    pub lateness_max_us: u64,
}

impl Load {
    /// Returns a load with 64 threads and a timeout of 5 seconds.
    pub fn new(targets: Vec<SocketAddr>, per_second: u32, duration: Duration) -> Self {
        Self { targets, per_second, duration, threads: 64, timeout: Duration::from_secs(5) }
    }

    /// Sends all requests and waits for the last response.
    pub fn run(&self) -> LoadReport {
        self.run_until(&AtomicBool::new(false), |_, _| {})
    }

    /// As [`Load::run`], but ends early if `stop` is set, and calls `on_response` with the number and response of each
    /// request.
    pub fn run_until(&self, stop: &AtomicBool, on_response: impl Fn(u64, &Response) + Sync) -> LoadReport {
        let started = Instant::now();
        let outcome = Mutex::new((LoadReport::default(), Vec::new()));
        self.pace(stop, |number, lateness| {
            let result = self.send(number);
            if let Ok(response) = &result {
                on_response(number, response);
            }
            let (report, times) = &mut *outcome.lock();
            report.count(result, started.elapsed(), lateness, times);
        });
        let (mut report, times) = outcome.into_inner();
        let times_us = Percentiles::of(times.into_iter().map(|time| time as f64));
        report.p99_us = times_us.p99 as u64;
        report.max_us = times_us.max as u64;
        report
    }

    /// Calls `send` at the planned time of each request, with its number and its lateness.
    pub(super) fn pace(&self, stop: &AtomicBool, send: impl Fn(u64, Duration) + Sync) {
        let rate = f64::from(self.per_second.max(1));
        let total = if self.targets.is_empty() { 0 } else { (rate * self.duration.as_secs_f64()) as u64 };
        let next = AtomicU64::new(0);
        let started = Instant::now();
        thread::scope(|scope| {
            for _ in 0..self.threads {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= total {
                            return;
                        }
                        let due = started + Duration::from_secs_f64(number as f64 / rate);
                        thread::sleep(due.saturating_duration_since(Instant::now()));
                        send(number, due.elapsed());
                    }
                });
            }
        });
    }

    fn send(&self, number: u64) -> anyhow::Result<Response> {
        let (source, target) = nth_flow(&self.targets, number as usize);
        fetch(target, &format!("/{number}"), Some(source), self.timeout)
    }
}

impl LoadReport {
    fn count(&mut self, result: anyhow::Result<Response>, at: Duration, late: Duration, times: &mut Vec<u64>) {
        self.sent += 1;
        self.lateness_max_us = self.lateness_max_us.max(late.as_micros() as u64);
        match result {
            Ok(response) => {
                self.ok += 1;
                *self.backends.entry(response.backend).or_default() += 1;
                times.push(response.elapsed.as_micros() as u64);
            }
            Err(error) => {
                self.failed += 1;
                if self.errors.len() < ERRORS_KEPT {
                    self.errors.push(format!("after {:.1} s: {error:#}", at.as_secs_f64()));
                }
            }
        }
    }
}
