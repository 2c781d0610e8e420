//! Decodes the maps of node liveness.

use redirector_base::clock::now;
use redirector_base::node::NodeId;
use redirector_dataplane::maps::MapsError;
use redirector_dataplane::maps::peers::{LivenessMaps, LivenessTables as _};
use redirector_ebpf::abi::{INTERFACES_MAX, NODES};
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{NodeStatus, TrackedPeer};
use serde_json::{Value, json};

use super::entry::{Entry, entry};
use crate::api::view::names::Names;

/// Returns the entries of one of these maps. Hides the heartbeat keys, which are secret. The map of the timer has no
/// readable content.
pub(super) fn entries(maps: &LivenessMaps, names: &Names, name: &str) -> Result<Vec<Entry>, MapsError> {
    let ago = |time: &SharedU64| now().saturating_sub(time.load()) / 1000;
    let links = || NodeId::all().flat_map(|node| (0..INTERFACES_MAX as u8).map(move |interface| (node, interface)));
    let key = |node: NodeId, interface: u8| format!("{}/{}", names.node(node), names.interface(interface));
    Ok(match name {
        "HEARTBEAT_CONF" => {
            let watch = maps.watch()?;
            let value = json!({
                "interval_us": watch.interval / 1000, "multiplier": watch.multiplier, "reply_timeout_us": watch.reply_timeout_ns / 1000,
                "incarnation": watch.incarnation, "boot_id": watch.boot_id, "peers": watch.peers,
                "keys": "hidden", "key_numbers": watch.key_ids,
            });
            vec![entry(0, value)]
        }
        "LOCAL_STATUS" => {
            let status = maps.condition();
            let value = json!({
                "node_status": node_status(&status.node_status), "applied": status.applied.load(),
                "slots_digest": status.slots.load(),
                "pools_digest": status.pools.load(), "agent_us_ago": ago(&status.agent),
                "sent_us_ago": ago(&status.sender), "synced_us_ago": ago(&status.synced_at),
            });
            vec![entry(0, value)]
        }
        "LINK_TX" => links()
            .map(|(node, interface)| (key(node, interface), maps.sent(node, interface)))
            .filter(|(_, sent)| sent.sequence.load() != 0)
            .map(|(key, sent)| entry(key, json!({"requests": sent.sequence.load(), "carrier": sent.down.load() == 0})))
            .collect(),
        "LINK_RX" => links()
            .map(|(node, interface)| (key(node, interface), maps.heard(node, interface)))
            .filter(|(_, heard)| heard.at.load() != 0)
            .map(|(key, heard)| {
                let view = NodeSet { words: std::array::from_fn(|at| heard.view[at].load()) };
                let sees: Vec<_> = NodeId::all().filter(|id| view.is_alive(id.0)).map(|id| names.node(id)).collect();
                let value = json!({
                    "incarnation": heard.incarnation.load(), "asked": heard.last_peer_request.load(),
                    "answered": heard.last_reply.load(), "us_ago": ago(&heard.at),
                    "node_status": node_status(&heard.node_status),
                    "applied": heard.applied.load(), "slots_digest": heard.slots.load(),
                    "pools_digest": heard.pools.load(), "sees": sees,
                });
                entry(key, value)
            })
            .collect(),
        "TRACKED_PEERS" => (0..NODES)
            .map(|row| (row, TrackedPeer::of(maps.watched(row).word.load()), maps.watched(row)))
            .filter(|(_, peer, _)| peer.node != 0)
            .map(|(row, peer, watched)| {
                let used = (0..INTERFACES_MAX as u8).filter(|interface| peer.ports >> interface & 1 == 1);
                let interfaces: Vec<_> = used.map(|interface| names.interface(interface)).collect();
                let value = json!({
                    "node": names.node(NodeId(peer.node)), "interfaces": interfaces, "alive_epoch": peer.alive_epoch,
                    "incarnation": watched.incarnation.load(),
                });
                entry(row, value)
            })
            .collect(),
        "PEER_LATCHES" => NodeId::all()
            .filter(|node| maps.latch(*node).alive_epoch.load() != 0)
            .map(|node| {
                let latch = maps.latch(node);
                entry(names.node(node), json!({"alive_epoch": latch.alive_epoch.load(), "us_ago": ago(&latch.at)}))
            })
            .collect(),
        "TIMER_STATE" => {
            let pulse = maps.pulse();
            let value = json!({
                "us_ago": ago(&pulse.last), "rounds": pulse.rounds.load(), "late": pulse.late.load(),
                "frozen": pulse.frozen.load(), "gap_max_us": pulse.gap_max.load() / 1000,
            });
            vec![entry(0, value)]
        }
        _ => Vec::new(),
    })
}

fn node_status(word: &SharedU64) -> Value {
    let NodeStatus { state, health, load, shed, requests_headless, link_grade, agent_age } =
        NodeStatus::of(word.load());
    json!({
        "state": state, "health": health, "load": load, "shed": shed, "requests_headless": requests_headless,
        "link_grade": link_grade, "agent_age_ms": agent_age,
    })
}
