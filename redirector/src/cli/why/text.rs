//! Formats the explanation for people.

use crate::api::inspect::MissingNodes;
use crate::api::view::DeniedPackets;
use crate::api::why::{Explanation, KnownFlow, MaglevRow, NextHop, Rank};
use crate::cli::output::{Output, text_pairs};

impl Explanation {
    /// Formats the answer in two lines, and then one line for each stage. Only the wide form has slots and Maglev entries.
    pub(super) fn text(&self, output: Output) -> String {
        let missing = missing_text(&self.missing_nodes);
        format!("{}\n{}{missing}\n\n{}", self.outcome_text(), self.node_text(), self.stages_text(output))
    }

    /// Says what happens to the flow.
    fn outcome_text(&self) -> String {
        let flow = format!("{} {} → {}", self.protocol, self.source, self.destination);
        if let Some(why) = &self.failure {
            return format!("{flow} fails: {why}.");
        }
        if let Some(node) = &self.forwarded_to {
            return format!("{flow} is forwarded to {node}.");
        }
        match (&self.service, &self.backend) {
            (Some(service), Some(backend)) => format!("{flow} goes to backend {backend} of service {service}."),
            (Some(service), None) => format!("{flow} goes to a backend of service {service}."),
            (None, _) => format!("{flow} has no service. {}", self.meaning),
        }
    }

    /// Says which node decides that, and how the packets get there.
    fn node_text(&self) -> String {
        let node = &self.node;
        if let Some(flow) = self.flow.as_ref().filter(|_| self.packet_kind != "new") {
            return format!("{node} tracks this flow, in state {}.", flow.state);
        }
        if self.packet_kind == "established" && self.stateful == Some(true) {
            return "No node tracks this connection: add --syn to ask about a new one.".to_owned();
        }

        let arrival = self.route.first().unwrap_or(node);
        let arrives = match &self.vip_holder {
            Some(holder) => format!("It arrives at {holder}, which holds the VIP"),
            None => format!("This assumes that it arrives at {arrival}"),
        };
        if arrival == node { format!("{arrives}.") } else { format!("{arrives}, and is forwarded to {node}.") }
    }

    fn stages_text(&self, output: Output) -> String {
        let mut lines = Vec::new();
        lines.extend(self.service_text().map(|text| ("service", text)));
        if output.is_wide() && self.service.is_some() {
            lines.extend(self.maglev_entry.as_ref().map(|entry| ("maglev", maglev_text(entry))));
            lines.push(("slot", self.slot_text()));
            lines.push(("owner", with_reason(self.owner.as_deref().unwrap_or("any"), &self.owner_reason)));
        }
        lines.extend(self.flow.as_ref().map(|flow| ("flow", flow_text(flow))));
        if let Some(backend) = &self.backend {
            lines.push(("backend", format!("{backend}: {}", self.backend_origin())));
            lines.push(("path", with_reason(&or_none(&self.path), &self.path_reason)));
        }
        lines.extend(self.next_hop.as_ref().map(|next_hop| ("next hop", next_hop_text(next_hop))));
        lines.push(("verdict", self.verdict_text()));
        for DeniedPackets { priority, reason, packets, .. } in &self.denied {
            lines.push((
                "denied",
                format!("so far {packets} packets of this service with priority {priority}: {reason}"),
            ));
        }
        lines.extend(self.notes.iter().map(|note| ("note", note.clone())));
        text_pairs(lines)
    }

    fn service_text(&self) -> Option<String> {
        let tracking = if self.stateful? { "stateful" } else { "stateless" };
        let mut priority = self.priority.clone()?;
        if let Some(own) = self.service_priority.as_ref().filter(|own| **own != priority) {
            priority += &format!(" by DSCP {}, {own} by the service", self.dscp);
        }
        Some(format!("{} ({tracking}, {priority}), pool {}", self.service.as_ref()?, or_none(&self.pool)))
    }

    fn slot_text(&self) -> String {
        let ranks: Vec<_> = self.ranks.iter().map(rank_text).collect();
        let previous = self.previous_owner.as_ref().map_or_else(String::new, |node| format!(", previously {node}"));
        format!("{}, version {}: {}{previous}", self.slot, or_none(&self.version), ranks.join(", "))
    }

    fn backend_origin(&self) -> String {
        match (&self.redispatched_from, self.backend_from.as_deref()) {
            (Some(original), _) => format!("instead of {original}, which fails its checks"),
            (None, Some("flow")) => "from the flow table".to_owned(),
            (None, _) => "by the flow's hash".to_owned(),
        }
    }

    fn verdict_text(&self) -> String {
        match &self.denied_for {
            Some(reason) if *reason != self.verdict => format!("{}: {} (denied: {reason})", self.verdict, self.meaning),
            _ => format!("{}: {}", self.verdict, self.meaning),
        }
    }
}

/// Returns a sentence, with a space before it, that names the nodes that have not responded.
pub(super) fn missing_text(nodes: &MissingNodes) -> String {
    if nodes.is_empty() {
        return String::new();
    }
    format!(" No response from {}.", nodes.keys().map(String::as_str).collect::<Vec<_>>().join(", "))
}

fn rank_text(Rank { node, alive }: &Rank) -> String {
    format!("{node} ({})", if *alive { "alive" } else { "not alive" })
}

fn maglev_text(MaglevRow { index, backend, previous_backend, is_migrating, resets_old_flows }: &MaglevRow) -> String {
    let migration = match (is_migrating, resets_old_flows) {
        (_, true) => ", migrating, the previous backend is down",
        (true, false) => ", migrating",
        (false, false) => "",
    };
    format!("{index}: current {}, previous {}{migration}", or_none(backend), or_none(previous_backend))
}

fn flow_text(KnownFlow { state, assured, idle_s, backend, translated_source }: &KnownFlow) -> String {
    let assured = if *assured { "assured" } else { "not assured" };
    let idle = idle_s.map_or_else(String::new, |idle| format!(", idle {idle}s,"));
    let source = translated_source.map_or_else(String::new, |source| format!(", from {source}"));
    format!("{state}, {assured}{idle} on {}{source}", or_none(backend))
}

fn next_hop_text(NextHop { mode, interface, vlan, address, mac, remote }: &NextHop) -> String {
    let vlan = vlan.map_or_else(String::new, |vlan| format!(" VLAN {vlan}"));
    let remote = remote.map_or_else(String::new, |remote| format!(" to {remote}"));
    let mac = mac.as_deref().unwrap_or("MAC address not resolved");
    format!("{address} ({mac}) over {interface}{vlan}, {mode}{remote}")
}

fn or_none(value: &Option<impl ToString>) -> String {
    value.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string)
}

fn with_reason(text: &str, reason: &Option<String>) -> String {
    reason.as_ref().map_or_else(|| text.to_owned(), |reason| format!("{text}: {reason}"))
}
