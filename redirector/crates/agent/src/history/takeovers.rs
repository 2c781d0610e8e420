//! Measures how long a VIP had no holder: from the old holder's last heartbeat until this node took the VIP over.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_config::{Config, Prefix};
use redirector_node::addresses::watch::UNREACHABLE_AFTER;
use redirector_node::heartbeats::controller::ContactLoss;
use redirector_policy::event::{Detection, Event, Moment};
use redirector_status::history::{FailoverTimes, OutageCause, RecordedOutage};
use redirector_types::node::NodeId;

use crate::member::Cluster;
use crate::vip::HolderChange;

/// A takeover this long after the holder's last heartbeat was not caused by the holder's failure.
const TAKEOVER_MAX_MS: u64 = 30_000;

/// Time after a takeover until a node knows whether it was isolated itself, and the old holder was fine.
const CONFIRM_AFTER_MS: u64 = 3000;

#[derive(Default)]
pub(super) struct Takeovers {
    /// Outages that a takeover by this node has ended, until [`Self::confirm`] accepts or discards them.
    pub(super) unconfirmed: Vec<RecordedOutage>,
    /// VIPs that it took since their holder did not answer for them.
    pub(super) held_temporarily: BTreeSet<IpAddr>,
}

impl Takeovers {
    /// Notes the outage that a change has ended, if there was one. A planned handover has none. Returns the event
    /// if this node begins or ends to be a temporary holder.
    pub(super) fn observe(
        &mut self,
        change: HolderChange,
        now: Moment,
        config: &Config,
        cluster: &Cluster,
        times: &mut FailoverTimes,
    ) -> Option<Event> {
        let HolderChange { vip, is_held, is_temporary_holder, at_ms, .. } = change;
        if !is_held {
            return self.held_temporarily.remove(&vip).then_some(Event::VipHandedBack(vip));
        }
        let unanswered = ContactLoss {
            last_heartbeat_ms: at_ms.saturating_sub(UNREACHABLE_AFTER.as_millis() as u64),
            suspected_at_ms: at_ms,
        };
        let contact_loss =
            contact_loss_of_holder(&change, config, cluster).or(is_temporary_holder.then_some(unanswered))?;
        let services = config.services.iter().filter(|service| service.vip == Prefix::from(vip));
        let services: Vec<String> = services.map(|service| service.name.clone()).collect();
        debug_assert!(contact_loss.last_heartbeat_ms <= at_ms, "a takeover follows the loss of contact");
        let length_ms = at_ms - contact_loss.last_heartbeat_ms;
        times.vip_acquired.record(length_ms);
        self.unconfirmed.push(RecordedOutage {
            start: now.at_uptime(contact_loss.last_heartbeat_ms),
            length_ms,
            detect_ms: contact_loss.detect_ms().min(length_ms),
            is_open: false,
            cause: OutageCause::NoHolder,
            services: services.iter().cloned().collect(),
        });
        if !is_temporary_holder {
            return None;
        }
        self.held_temporarily.insert(vip);
        // The suspicion comes before the takeover in a timeline.
        let detected_at_ms = at_ms.saturating_sub(1);
        let fault = Detection { last_seen_ms: contact_loss.last_heartbeat_ms, detected_at_ms, services };
        Some(Event::VipUnreachable { vip, fault })
    }

    /// Returns the outages that are confirmed now. Discards those during which this node became isolated from all
    /// backends: the fault was local, and the old holder kept serving.
    pub(super) fn confirm(&mut self, now: Moment, isolated_at_ms: Option<u64>) -> Vec<RecordedOutage> {
        let end_ms = |outage: &RecordedOutage| outage.start.uptime_ms + outage.length_ms;
        let due = self.unconfirmed.extract_if(.., |outage| now.uptime_ms >= end_ms(outage) + CONFIRM_AFTER_MS);
        due.filter(|outage| isolated_at_ms.is_none_or(|at| at < outage.start.uptime_ms)).collect()
    }
}

/// Returns when the previous holder became unreachable. Half a heartbeat timeout is enough, since the peers' votes can
/// move a VIP before this node suspects the holder.
fn contact_loss_of_holder(change: &HolderChange, config: &Config, cluster: &Cluster) -> Option<ContactLoss> {
    let ranks = cluster.followed()?.vips.get(&change.vip.to_string())?;
    let ahead = ranks.iter().take_while(|node| **node != config.node.id);
    let half_timeout_ms = cluster.node.controller().timeout().as_millis() as u64 / 2;
    last_contact_loss(change, ahead.map(|node| (*node, cluster.contact_loss(*node))), half_timeout_ms)
}

/// Returns the latest loss of contact among the nodes `ahead` of this one, if all were unreachable for `least_ms` at
/// the takeover.
fn last_contact_loss(
    change: &HolderChange,
    ahead: impl Iterator<Item = (NodeId, ContactLoss)>,
    least_ms: u64,
) -> Option<ContactLoss> {
    let unseen_ms = |contact_loss: &ContactLoss| change.at_ms.saturating_sub(contact_loss.last_heartbeat_ms);
    // A node without an agent replies, but takes no VIP over. Its agent may be back by now.
    let is_passed_over = |(node, contact_loss): &(NodeId, ContactLoss)| {
        change.without_agent.contains(node.0) && unseen_ms(contact_loss) < least_ms
    };
    let contact_losses = ahead.filter(|node| !is_passed_over(node)).map(|(_, contact_loss)| contact_loss);
    let last = contact_losses.max_by_key(|contact_loss| contact_loss.last_heartbeat_ms)?;
    (least_ms..=TAKEOVER_MAX_MS).contains(&unseen_ms(&last)).then_some(last)
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::tables::NodeSet;

    use super::*;

    #[test]
    fn takeover_ends_an_outage_if_all_better_nodes_are_unreachable_or_without_an_agent() {
        for (label, last_heartbeat_ms, inactive_agent, expected) in [
            ("both have died", [9000, 9400], None, Some(9400)),
            ("the second hands over", [9400, 10_020], None, None),
            ("the agent of the second has stalled", [9400, 10_020], Some(2), Some(9400)),
            ("the second has died without an agent", [9000, 9400], Some(2), Some(9400)),
        ] {
            let mut without_agent = NodeSet::default();
            inactive_agent.into_iter().for_each(|node| without_agent.set(node, true));
            let vip = IpAddr::from([192, 0, 2, 1]);
            let change = HolderChange {
                vip,
                is_source: false,
                is_held: true,
                is_temporary_holder: false,
                without_agent,
                at_ms: 10_000,
            };
            let contact_losses =
                last_heartbeat_ms.map(|last_heartbeat_ms| ContactLoss { last_heartbeat_ms, suspected_at_ms: 10_000 });
            let last = last_contact_loss(&change, [NodeId(1), NodeId(2)].into_iter().zip(contact_losses), 300);
            assert_eq!(last.map(|contact_loss| contact_loss.last_heartbeat_ms), expected, "{label}");
        }
    }
}
