//! Puts back what other programs undo on this host. Network managers remove addresses and routes that they do not know,
//! and `sysctl --system` resets settings. The [host filter](super::host_filter) has its own watch.

use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_types::time::Time;

use super::installer::DataPlane;
use crate::vip::Vips;

/// Time between two repairs without an event. The agent gets none for routes and settings.
const INTERVAL: Duration = Duration::from_secs(2);

/// When the host is repaired next.
#[derive(Default)]
pub(crate) struct HostRepair {
    due: Time,
    is_failing: bool,
}

impl HostRepair {
    /// Makes a repair due. It waits for the next tick, so a fight with a network manager cannot occupy the agent.
    pub(crate) fn schedule_now(&mut self) {
        self.due = Time::ZERO;
    }

    /// Repairs the host if that is due.
    pub(crate) async fn run(&mut self, data_plane: &mut DataPlane, vips: Option<&mut Vips>) {
        if Time::now() < self.due {
            return;
        }
        self.due = Time::now() + INTERVAL;

        let result = data_plane.restore_local_vips();
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if !was_failing && let Err(error) = result {
            tracing::error!("cannot restore the VIPs of this host, will retry: {}", with_causes(&error));
        }
        data_plane.restore_local_clients().await;
        if let Some(vips) = vips {
            vips.restore().await;
        }
    }
}
