//! Measures how long new flows are lost after a fault.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

use crate::harness::{Cluster, WAIT_TIMEOUT};

/// How long clients must see no loss, so that it counts as over.
pub(crate) const QUIET: Duration = Duration::from_secs(3);

/// Clients that send requests at the same time.
pub(crate) const CLIENTS: usize = 4;

/// Repeats requests from new ports until none was lost for a while. Returns how long after the fault the last lost
/// one was sent.
pub(crate) fn last_loss(
    cluster: &Cluster,
    fault: Instant,
    vips: &[SocketAddr],
    is_lost: fn(SocketAddr) -> bool,
) -> Result<Duration> {
    let last = Mutex::new(fault);
    cluster.lab.client().run(|| {
        thread::scope(|scope| {
            for client in 0..CLIENTS {
                let last = &last;
                scope.spawn(move || {
                    for vip in vips.iter().cycle().skip(client) {
                        let sent = Instant::now();
                        let lost = is_lost(*vip);
                        let mut last = last.lock();
                        if lost {
                            *last = sent.max(*last);
                        }
                        if last.elapsed() > QUIET || fault.elapsed() > WAIT_TIMEOUT {
                            break;
                        }
                        drop(last);
                        thread::sleep(Duration::from_millis(5));
                    }
                });
            }
        });
    })?;
    Ok(last.into_inner() - fault)
}
