//! Measures how long a VIP had no holder. The node that takes it over knows both ends of that time.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_base::event_log::{Fact, FactKind, Kind};
use redirector_base::moment::Moment;

use super::ledger::{OutageCause, RecordedOutage};
use crate::agent::events::EventRecorder;
use crate::agent::member::Cluster;
use crate::agent::member::heartbeats::Silence;
use crate::config::{Config, Prefix};
use crate::health::heartbeat::PeerState;
use crate::vip::HolderChange;
use crate::vip::watch::SILENT_AFTER;

/// A takeover later than this after the holder's last heartbeat has another cause, in ms.
const TAKEOVER_MAX_MS: u64 = 30_000;

/// After this time, a node knows whether it was the one that was cut off when it took a VIP over, in ms.
const DOUBT_MS: u64 = 3000;

#[derive(Default)]
pub(super) struct Takeovers {
    /// Outages that this node has ended, and is not sure about yet.
    pub(super) in_doubt: Vec<RecordedOutage>,
    /// VIPs that it took since their holder did not answer for them.
    pub(super) stood_in: BTreeSet<IpAddr>,
}

impl Takeovers {
    /// Notes the outage that a change has ended, if there was one. A planned handover has none.
    pub(super) fn observe(
        &mut self,
        HolderChange { vip, is_held, is_stand_in, at_ms }: HolderChange,
        now: Moment,
        config: &Config,
        cluster: &Cluster,
        events: &mut EventRecorder,
    ) {
        if !is_held {
            if self.stood_in.remove(&vip) {
                let fact = Fact::new(FactKind::VipBack, [vip.to_string()]);
                events.event_log.note_fact(
                    Kind::Takeover,
                    None,
                    format!("this node no longer stands in for {vip}"),
                    fact,
                );
            }
            return;
        }
        let unanswered =
            Silence { heard_at_ms: at_ms.saturating_sub(SILENT_AFTER.as_millis() as u64), suspected_at_ms: at_ms };
        let Some(silence) = silence_of_holder(vip, at_ms, config, cluster).or(is_stand_in.then_some(unanswered)) else {
            return;
        };
        let services = config.services.iter().filter(|service| service.vip == Prefix::from(vip));
        let services: Vec<String> = services.map(|service| service.name.clone()).collect();
        let length_ms = at_ms - silence.heard_at_ms;
        events.failover_times.vip_acquired.record(length_ms);
        self.in_doubt.push(RecordedOutage {
            start: now.at_uptime(silence.heard_at_ms),
            length_ms,
            detect_ms: silence.detect_ms().min(length_ms),
            is_open: false,
            cause: OutageCause::NoHolder,
            services: services.iter().cloned().collect(),
        });
        if is_stand_in {
            self.stood_in.insert(vip);
            // The suspicion comes before the takeover in a timeline.
            let delay_ms = now.uptime_ms.saturating_sub(at_ms) + 1;
            let fact = Fact::new(FactKind::VipSilent, [vip.to_string()]);
            let fact = Fact { services, silent_ms: length_ms + delay_ms, delay_ms, ..fact };
            events.event_log.note_fact(
                Kind::Takeover,
                None,
                format!("the holder of {vip} does not answer for it"),
                fact,
            );
        }
    }

    /// Returns the outages that are sure now. If this node has reached no backend since, the fault was its own, and the
    /// holder has kept serving.
    pub(super) fn confirm(&mut self, now: Moment, cut_off_at_ms: Option<u64>) -> Vec<RecordedOutage> {
        let due = self.in_doubt.extract_if(.., |one| now.uptime_ms >= one.start.uptime_ms + one.length_ms + DOUBT_MS);
        due.filter(|outage| cut_off_at_ms.is_none_or(|at| at < outage.start.uptime_ms)).collect()
    }
}

/// Returns how the last holder fell silent, if the nodes ahead of this one were silent at the takeover. The votes of the
/// others may move a VIP before this node suspects its holder, so half a timeout is enough.
fn silence_of_holder(vip: IpAddr, at_ms: u64, config: &Config, cluster: &Cluster) -> Option<Silence> {
    let (ranks, controller) = (cluster.followed()?.vips.get(&vip.to_string())?, &cluster.liveness.controller);
    // Those reply, but take no VIP over.
    let passed_over: Vec<_> = controller.peers_in(&[PeerState::AgentSilent]).collect();
    let ahead = ranks.iter().take_while(|node| **node != config.node.id).filter(|node| !passed_over.contains(node));
    let silence = ahead.map(|node| cluster.liveness.silence(*node)).max_by_key(|silence| silence.heard_at_ms)?;
    let half_timeout_ms = controller.timeout().as_millis() as u64 / 2;
    (half_timeout_ms..=TAKEOVER_MAX_MS).contains(&at_ms.checked_sub(silence.heard_at_ms)?).then_some(silence)
}
