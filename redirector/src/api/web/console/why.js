// The form for `redirector why`.

import { h, show } from "./dom.js";
import { get } from "./feeds.js";

const TARGETS_SUGGESTED = 200;

/** Returns the stages that the packet passes: title, result and reason. */
function stages(why) {
  const { maglev_entry: entry, next_hop: hop, flow } = why;
  const ranks = why.ranks.map((rank) => rank.node + (rank.alive ? "" : " (not alive)")).join(", ");
  const source = why.redispatched_from
    ? `no path to ${why.redispatched_from} is alive`
    : why.backend_from === "flow" ? "from the flow table" : `from Maglev entry ${entry?.index}`;
  return [
    why.service && ["Service", why.service, `${why.stateful ? "stateful" : "stateless"}, ${why.priority}, pool ${why.pool}`],
    why.service && ["Slot", why.slot, ranks],
    why.service && ["Owner", why.owner ?? "any node", why.owner_reason],
    flow && ["Flow", flow.state, `tracked on ${why.node}`],
    entry?.is_migrating && ["Migration", entry.backend, `old flows stay on ${entry.previous_backend}`],
    why.backend && ["Backend", why.backend, source],
    why.path && ["Path", why.path, why.path_reason],
    hop && ["Next hop", hop.address, `${hop.mode} over ${hop.interface}, ${hop.mac ?? "MAC address not resolved"}`],
    ["Verdict", why.verdict, why.meaning + (why.denied_for ? ` Denied: ${why.denied_for}.` : "")],
    ...why.notes.map((note) => ["Note", "", note]),
  ].filter(Boolean);
}

export async function explain(form) {
  const fields = [...new FormData(form)].map(([name, value]) => [name, value.trim()]);
  try {
    const { data } = await get(`why?${new URLSearchParams(fields)}`);
    const stage = ([title, result, reason]) => [h("dt", title), h("dd", h("b", result), " ", h("span.muted", reason))];
    show("explanation", h("dl", stages(data).map(stage)));
  } catch (error) {
    show("explanation", h("p.state.bad", error.message));
  }
}

export function suggestTargets(services) {
  const target = ({ vip, ports }) => (vip.includes(":") ? `[${vip}]` : vip) + (ports[0] ? `:${parseInt(ports[0])}` : "");
  const targets = new Set(services.slice(0, TARGETS_SUGGESTED).filter(({ vip }) => !vip.includes("/")).map(target));
  show("targets", [...targets].map((value) => h("option", { value })));
}
