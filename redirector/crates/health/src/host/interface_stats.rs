//! Receive counters of interfaces. A separate task reads them, since a slow driver would block the agent's main task.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_base::netlink;
use redirector_base::netlink::Received;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

/// Interval of the reads.
const INTERVAL: Duration = Duration::from_millis(500);

/// A reader of the task's counters. Each clone gets each update. The task ends soon after the last one is dropped.
#[derive(Clone, Debug)]
pub struct InterfaceStats {
    wanted: watch::Sender<Vec<u32>>,
    counters: watch::Receiver<BTreeMap<u32, Received>>,
}

impl InterfaceStats {
    /// Starts the task. Needs a tokio runtime.
    pub fn start() -> Self {
        let (wanted, indices) = watch::channel(Vec::new());
        let (results, counters) = watch::channel(BTreeMap::new());
        tokio::spawn(count(indices, results));
        Self { wanted, counters }
    }

    /// Sets the interfaces to read, by ifindex.
    pub fn set_interfaces(&self, indices: Vec<u32>) {
        self.wanted.send_replace(indices);
    }

    /// Returns the counters if they were read since the last call. The map is empty if the read failed.
    pub fn take_update(&mut self) -> Option<BTreeMap<u32, Received>> {
        self.counters.has_changed().unwrap_or(false).then(|| self.counters.borrow_and_update().clone())
    }
}

async fn count(indices: watch::Receiver<Vec<u32>>, results: watch::Sender<BTreeMap<u32, Received>>) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_failing = false;
    loop {
        ticks.tick().await;
        let wanted = indices.borrow().clone();
        let counted = netlink::received(&wanted).await;
        match &counted {
            Err(error) if !is_failing => tracing::warn!(%error, "cannot read the receive counters"),
            _ => {}
        }
        is_failing = counted.is_err();
        if results.send(counted.unwrap_or_default().into_iter().collect()).is_err() {
            return;
        }
    }
}
