//! Clients that record each request, so that it can be evaluated against the times of faults.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::Result;
use parking_lot::Mutex;

use super::flow_client::{FlowClient, Ticket};
use super::observation::{CONNECT_TIMEOUT, Failure, Observation, Pattern, RESPONSE_TIMEOUT};
use super::{ECHO_PORT, Load, ask, fetch_large};
use crate::testbed::{Host, Lab, Role, client_addresses};

/// Clients on the client's host of a lab. They end when this is dropped.
#[derive(Debug)]
pub struct Clients {
    host: Host,
    sources: Vec<IpAddr>,
    recorder: Sender<Observation>,
    observations: Receiver<Observation>,
    /// Wakes each client that keeps its flow.
    wakers: Vec<(Pattern, Sender<Ticket>)>,
    lateness_max: Arc<Mutex<Duration>>,
}

impl Clients {
    /// Returns no clients yet. They will use all addresses of the client's host.
    pub fn new(lab: &Lab) -> Self {
        Self::with_sources(lab, Role::Client.addresses().into_iter().flat_map(client_addresses).collect())
    }

    /// Without `sources`, the kernel selects one address for all clients.
    pub(crate) fn with_sources(lab: &Lab, sources: Vec<IpAddr>) -> Self {
        let (recorder, observations) = mpsc::channel();
        Self { host: lab.client(), sources, recorder, observations, wakers: Vec::new(), lateness_max: Arc::default() }
    }

    /// Starts requests at a fixed rate, each on a new flow. The echo port gets datagrams, and any other port HTTP.
    pub fn start_requests(&self, targets: &[SocketAddr], per_second: u32) -> Result<()> {
        // No request keeps its thread for a second, so only a stall of the machine makes one late.
        let threads = per_second as usize * 3 / 2;
        let load = Load { threads, ..Load::new(targets.to_vec(), per_second, Duration::MAX) };
        let sources = self.sources.clone();
        let recorder = self.recorder.clone();
        let lateness_max = self.lateness_max.clone();
        let run = move || {
            let stop = AtomicBool::new(false);
            load.pace(&stop, |number, lateness| {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let mut most = lateness_max.lock();
                *most = lateness.max(*most);
                drop(most);

                let (source, target) = nth_flow(&sources, &load.targets, number as usize);
                if recorder.send(send_request(source, target)).is_err() {
                    stop.store(true, Ordering::Relaxed);
                }
            });
        };
        self.host.run(|| drop(thread::spawn(run)))
    }

    /// Starts further clients that keep their flows. Returns when each has had its first response, or has failed.
    pub fn start_flows(&mut self, pattern: Pattern, targets: &[SocketAddr], count: usize) -> Result<()> {
        let (ticket, returned) = mpsc::channel();
        self.host.run(|| {
            for number in 0..count {
                let (source, target) = nth_flow(&self.sources, targets, number);
                let client = FlowClient::new(pattern, source, target, self.recorder.clone());
                let (waker, wakeups) = mpsc::channel();
                let _ = waker.send(ticket.clone());
                self.wakers.push((pattern, waker));
                thread::spawn(move || client.run(&wakeups));
            }
        })?;
        drop(ticket);
        let _ = returned.recv_timeout(CONNECT_TIMEOUT);
        Ok(())
    }

    /// Sends a request on one in `step` idle connections.
    pub(crate) fn wake_idle(&self, step: usize) {
        let (ticket, _) = mpsc::channel();
        for (_, waker) in self.wakers.iter().filter(|(pattern, _)| *pattern == Pattern::Idle).step_by(step) {
            // A broken connection has ended its client.
            let _ = waker.send(ticket.clone());
        }
    }

    /// Sends a request on each flow, and waits for all. Returns the final results that have not been taken yet.
    pub fn collect(&mut self) -> Vec<Observation> {
        let (ticket, returned) = mpsc::channel();
        self.wakers.retain(|(_, waker)| waker.send(ticket.clone()).is_ok());
        drop(ticket);
        let _ = returned.recv();
        self.take().filter(|one| one.result != Err(Failure::Pending)).collect()
    }

    /// Returns the observations that have not been taken yet.
    pub(crate) fn take(&self) -> impl Iterator<Item = Observation> {
        self.observations.try_iter()
    }

    /// Returns by how much the timer of the requests was late at most, since the last call.
    pub(crate) fn take_lateness(&self) -> Duration {
        mem::take(&mut self.lateness_max.lock())
    }
}

/// Returns the source and the target of the flow with this number, so that every pair occurs.
fn nth_flow(sources: &[IpAddr], targets: &[SocketAddr], number: usize) -> (Option<IpAddr>, SocketAddr) {
    let target = targets[number % targets.len()];
    let of_family: Vec<&IpAddr> = sources.iter().filter(|source| source.is_ipv4() == target.is_ipv4()).collect();
    let index = (number / targets.len()).checked_rem(of_family.len());
    (index.map(|index| *of_family[index]), target)
}

fn send_request(source: Option<IpAddr>, target: SocketAddr) -> Observation {
    let sent = Instant::now();
    let (pattern, result) = if target.port() == ECHO_PORT {
        (Pattern::Dns, ask(target, source, b"query", RESPONSE_TIMEOUT).map_err(Failure::of))
    } else {
        // The request counts as lost in time, while its thread goes on to retransmit the SYN as real clients do.
        let (sender, response) = mpsc::channel();
        thread::spawn(move || sender.send(fetch_large(target, source, CONNECT_TIMEOUT).map_err(Failure::of)));
        let late = |_| Err(Failure::Error("no response".to_owned()));
        (Pattern::Web, response.recv_timeout(RESPONSE_TIMEOUT).unwrap_or_else(late))
    };
    Observation { pattern, target, sent, took: sent.elapsed(), flow: None, result }
}
