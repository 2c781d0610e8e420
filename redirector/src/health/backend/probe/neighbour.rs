//! ARP probes (RFC 5227) and neighbour solicitations for a path's next hop.

use std::time::Duration;

use redirector_base::net::arp_nd::socket::Segment;

use super::connect::Deadline;
use crate::dataplane::desired::checks::Target;
use crate::health::backend::down_cause::CheckFailure;

/// Pause between two checks for a reply.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Asks for the next hop's MAC address and waits for the reply.
pub(super) async fn ask(target: &Target, deadline: Deadline) -> Result<(), CheckFailure> {
    let failed = |error| CheckFailure::unwell(format!("on {}: {error}", target.interface));
    if target.is_tagged {
        return Err(CheckFailure::unwell("ARP and ND probes do not support VLANs: configure another kind of probe"));
    }
    let mut segment = Segment::open(&target.interface, target.mac).map_err(failed)?;
    segment.probe(target.next_hop).map_err(failed)?;
    let answered = async {
        while !segment.claimed_addresses().contains(&target.next_hop) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    let step = format!("the reply of {}", target.next_hop);
    deadline.within(&step, answered).await.map_err(CheckFailure::silent)
}
