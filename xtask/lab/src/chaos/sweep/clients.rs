//! Clients that open new flows at a fixed rate, however many fail.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

use crate::chaos::site::Site;
use crate::traffic::{ECHO_PORT, HTTP_PORT, RESPONSE_TIMEOUT, ask, fetch_large};

/// Clients count as served if no request of this time has failed.
pub(super) const WINDOW: Duration = Duration::from_millis(1_800);
/// Younger requests may still be on their way.
const IN_FLIGHT: Duration = Duration::from_millis(300);
const INTERVAL: Duration = Duration::from_millis(15);
/// A client retransmits its SYN before it gives up, as real ones do.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(3_500);

/// When each request was sent, and the server that has responded without a retransmitted SYN.
type Requests = Mutex<BTreeMap<Instant, Option<String>>>;

/// Dropping it ends the clients.
pub(super) struct Clients(Arc<Requests>);

impl Clients {
    pub(super) fn start(site: &Site) -> Result<Self> {
        let targets = [HTTP_PORT, HTTP_PORT, ECHO_PORT].map(|port| site.config.targets(port)).concat();
        let requests = Arc::new(Requests::default());
        let shared = Arc::downgrade(&requests);
        site.lab.client().run(|| thread::spawn(move || send_requests(&targets, &shared)))?;
        thread::sleep(WINDOW);
        Ok(Self(requests))
    }

    pub(super) fn are_served(&self) -> bool {
        self.last_failure().is_none_or(|sent| sent.elapsed() > WINDOW)
    }

    /// Returns when the last failed request was sent.
    pub(super) fn last_failure(&self) -> Option<Instant> {
        let requests = self.0.lock();
        let failed = requests.range(..Instant::now() - IN_FLIGHT).rfind(|(_, server)| server.is_none());
        failed.map(|(sent, _)| *sent)
    }

    /// Returns whether the server whose pieces are broken gets requests. After a failover, a database does not.
    pub(super) fn reach_first_server(&self) -> bool {
        let requests = self.0.lock();
        let mut servers = requests.range(Instant::now() - WINDOW..).filter_map(|(_, server)| server.as_deref());
        servers.any(|server| ["b1", "n1"].contains(&server))
    }
}

fn send_requests(targets: &[SocketAddr], shared: &Weak<Requests>) {
    for &target in targets.iter().cycle() {
        let sent = Instant::now();
        match shared.upgrade() {
            Some(requests) => requests.lock().insert(sent, None),
            None => return,
        };
        let shared = shared.clone();
        thread::spawn(move || {
            let response = match target.port() {
                ECHO_PORT => ask(target, None, b"query", RESPONSE_TIMEOUT),
                _ => fetch_large(target, CLIENT_TIMEOUT),
            };
            if let Some(requests) = shared.upgrade().filter(|_| sent.elapsed() < RESPONSE_TIMEOUT) {
                requests.lock().insert(sent, response.ok());
            }
        });
        thread::sleep(INTERVAL);
    }
}
