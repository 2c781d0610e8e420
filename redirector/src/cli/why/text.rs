//! Formats the explanation for people.

use crate::api::view::DeniedPackets;
use crate::api::why::{Explanation, KnownFlow, MaglevRow, NextHop, Rank};
use crate::cli::output::text_pairs;

impl Explanation {
    /// Formats the explanation, one line for each stage.
    pub(super) fn text(&self) -> String {
        let or_none = |text: &Option<String>| text.clone().unwrap_or_else(|| "none".to_owned());
        let with_reason = |what: String, why: &Option<String>| match why {
            Some(why) => format!("{what}: {why}"),
            None => what,
        };
        let mut lines = vec![
            ("flow", format!("{} {} → {}", self.protocol, self.source, self.destination)),
            (
                "asked",
                format!(
                    "at {}, as a packet of {}",
                    self.node,
                    match self.packet_kind.as_str() {
                        "new" => "a new connection",
                        "established" => "an established connection",
                        _ => "the flow",
                    }
                ),
            ),
        ];
        if let (Some(service), Some(stateful), Some(class)) = (&self.service, self.stateful, &self.priority) {
            let class = match &self.service_priority {
                Some(own) if own != class => format!("{class} by DSCP {}, {own} by the service", self.dscp),
                _ => class.to_owned(),
            };
            let kind = if stateful { "stateful" } else { "stateless" };
            lines.push(("service", format!("{service} ({kind}, {class}), pool {}", or_none(&self.pool))));
        }
        if let Some(MaglevRow {
            index,
            backend: current,
            previous_backend: previous,
            is_migrating: migrating,
            resets_old_flows: resets,
        }) = &self.maglev_entry
        {
            let migration = match (migrating, resets) {
                (_, true) => ", migrating, the previous backend is down",
                (true, false) => ", migrating",
                (false, false) => "",
            };
            let current = or_none(current);
            let previous = or_none(previous);
            lines.push(("maglev", format!("{index}: current {current}, previous {previous}{migration}")));
        }
        if self.service.is_some() {
            let rank = |rank: &Rank| format!("{} ({})", rank.node, if rank.alive { "alive" } else { "not alive" });
            let ranks: Vec<_> = self.ranks.iter().map(rank).collect();
            let version = self.version.map_or_else(|| "none".to_owned(), |version| version.to_string());
            let previous = self.previous_owner.as_ref().map_or_else(String::new, |node| format!(", previously {node}"));
            lines.push(("slot", format!("{}, version {version}: {}{previous}", self.slot, ranks.join(", "))));
            lines.push((
                "owner",
                with_reason(self.owner.clone().unwrap_or_else(|| "any".to_owned()), &self.owner_reason),
            ));
            lines.push((
                "flow table",
                match &self.flow {
                    Some(KnownFlow { state, assured, idle_s, backend, translated_source }) => format!(
                        "tracked here: {state}, {}{} on {}{}",
                        if *assured { "assured" } else { "not assured" },
                        idle_s.map_or_else(String::new, |idle| format!(", idle {idle}s,")),
                        or_none(backend),
                        translated_source.map_or_else(String::new, |source| format!(", from {source}"))
                    ),
                    None => "not tracked here".to_owned(),
                },
            ));
        }
        if let Some(backend) = &self.backend {
            let from = match (&self.redispatched_from, self.backend_from.as_deref()) {
                (Some(avoided), _) => format!("another Maglev entry, because no path to {avoided} is alive"),
                (None, Some("flow")) => "the flow table".to_owned(),
                (None, _) => "the Maglev entry".to_owned(),
            };
            lines.push(("backend", format!("{backend}: from {from}")));
            lines.push((
                "path",
                with_reason(self.path.map_or_else(|| "none".to_owned(), |rank| rank.to_string()), &self.path_reason),
            ));
        }
        if let Some(NextHop { mode, interface, vlan, address, mac, remote }) = &self.next_hop {
            let vlan = vlan.map_or_else(String::new, |vlan| format!(" VLAN {vlan}"));
            let remote = remote.map_or_else(String::new, |remote| format!(" to {remote}"));
            let mac = mac.as_deref().unwrap_or("MAC address not resolved");
            lines.push(("next hop", format!("{address} ({mac}) over {interface}{vlan}, {mode}{remote}")));
        }
        let why = self.denied_for.as_deref().filter(|why| *why != self.verdict);
        let why = why.map_or_else(String::new, |why| format!(" (denied: {why})"));
        lines.push(("verdict", format!("{}: {}{why}", self.verdict, self.meaning)));
        let denied = self.denied.iter();
        lines.extend(denied.map(|DeniedPackets { priority: class, reason, packets, .. }| {
            ("denied", format!("so far {packets} packets of this service with priority {class}: {reason}"))
        }));
        lines.extend(self.notes.iter().map(|note| ("note", note.clone())));
        text_pairs(lines)
    }
}
