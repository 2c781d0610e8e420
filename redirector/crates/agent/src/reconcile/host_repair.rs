//! Restores host settings that other programs undo. Network managers remove unknown addresses and routes, and `sysctl
//! --system` resets sysctls. The nftables rules are restored elsewhere, by `FilterWatch`.

use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_dataplane::network::arp_flux::ArpFluxWatch;
use redirector_dataplane::program::host_setup;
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
    arp_flux: ArpFluxWatch,
}

impl HostRepair {
    /// Makes a repair due. It waits for the next tick, so a fight with a network manager cannot occupy the agent.
    pub(crate) fn schedule_now(&mut self) {
        self.due = Time::ZERO;
    }

    /// Repairs the host if that is due.
    pub(crate) async fn run(&mut self, data_plane: &mut DataPlane, vips: Option<&mut Vips>) {
        if !self.arp_flux.read_replies() && Time::now() < self.due {
            return;
        }
        self.due = Time::now() + INTERVAL;

        if let Err(error) = self.arp_flux.probe(&data_plane.desired.host_interfaces).await {
            tracing::debug!("cannot look for further interfaces in the same segment, will retry: {error:#}");
        }
        let of_arp_flux = host_setup::keep_arp_settings(&data_plane.directory, &self.arp_flux.found());
        let result = data_plane.restore_local_vips().and(of_arp_flux);
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if !was_failing && let Err(error) = result {
            tracing::error!("cannot restore the VIPs of this host, will retry: {}", with_causes(&error));
        }
        data_plane.restore_offloads();
        data_plane.restore_local_clients().await;
        if let Some(vips) = vips {
            if self.arp_flux.announce() {
                vips.announce_again();
            }
            vips.restore().await;
        }
    }
}
