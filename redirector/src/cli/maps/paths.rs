//! Decodes the maps of path monitors and passive checks.

use redirector_base::clock::now;
use redirector_dataplane::maps::MapsError;
use redirector_dataplane::maps::paths::{Counts, PathMaps};
use redirector_ebpf::abi::PATHS;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path_monitor::{MONITORS, NO_MONITOR};
use serde_json::json;

use super::entry::{Entry, entry};
use crate::api::view::names::Names;

/// Returns the entries of one of these maps. Hides the heartbeat key, which is secret.
pub(super) fn entries(maps: &PathMaps, names: &Names, name: &str) -> Result<Vec<Entry>, MapsError> {
    let ago = |time: &SharedU64| now().saturating_sub(time.load()) / 1000;
    let monitors = || (0..MONITORS as u16).filter(|monitor| maps.sent(*monitor).sequence.load() != 0);
    Ok(match name {
        "MONITOR_CONF" => {
            let rules = maps.rules()?;
            vec![entry(0, json!({"paths": rules.paths, "key": "hidden", "key_number": rules.key_id}))]
        }
        "MONITOR_TX" => monitors()
            .map(|monitor| (monitor, maps.sent(monitor)))
            .map(|(monitor, sent)| {
                let value = json!({
                    "requests": sent.sequence.load(),
                    "interval_us": sent.interval.load() / 1000, "reply_timeout_us": sent.reply_timeout_ns.load() / 1000,
                    "multiplier": sent.multiplier.load(),
                });
                entry(monitor, value)
            })
            .collect(),
        "MONITOR_RX" => monitors()
            .map(|monitor| (monitor, maps.heard(monitor)))
            .filter(|(_, heard)| heard.at.load() != 0)
            .map(|(monitor, heard)| {
                entry(monitor, json!({"answered": heard.answered.load(), "us_ago": ago(&heard.at)}))
            })
            .collect(),
        "TRACKED_PATHS" => (0..maps.rows())
            .map(|row| (row, maps.tracked_path(row)))
            .filter(|(_, tracked)| tracked.path != 0)
            .map(|(row, tracked)| {
                let monitor = (tracked.monitor != NO_MONITOR).then_some(tracked.monitor);
                let path = names.path(tracked.path);
                let carrier = !tracked.has_no_carrier;
                entry(
                    row,
                    json!({"path": path, "monitor": monitor, "carrier": carrier, "alive_epoch": tracked.alive_epoch}),
                )
            })
            .collect(),
        "PATH_LATCHES" => {
            let paths = names.registry.of(kind::PATH).into_iter().map(|(id, name)| (id as u16, name));
            paths
                .filter(|(id, _)| maps.latch(*id).alive_epoch.load() != 0)
                .map(|(id, name)| {
                    let latch = maps.latch(id);
                    entry(name, json!({"alive_epoch": latch.alive_epoch.load(), "us_ago": ago(&latch.at)}))
                })
                .collect()
        }
        "PATH_TCP_STATS" => {
            let ranks = |id: u16| (0..PATHS as u8).map(move |rank| (id, rank));
            let places = names.registry.backends.keys().flat_map(|id| ranks(*id));
            places
                .map(|(id, rank)| (id, rank, maps.signals(id, rank)))
                .filter(|(.., counts)| *counts != Counts::default())
                .map(|(id, rank, counts)| entry(names.path_of(id, rank), json!(counts)))
                .collect()
        }
        "RECENT_SYNS" => maps
            .syn_records()
            .filter(|syn_record| syn_record.as_ref().map_or(true, |(_, syn_record)| syn_record.word() != 0))
            .map(|syn_record| {
                let (cell, syn_record) = syn_record?;
                let (tag, place, ago) = syn_record.parts(now() / 1_000_000);
                Ok(entry(cell, json!({"tag": tag, "path": names.path_of(place >> 2, place as u8 & 3), "ms_ago": ago})))
            })
            .collect::<Result<_, MapsError>>()?,
        _ => Vec::new(),
    })
}
