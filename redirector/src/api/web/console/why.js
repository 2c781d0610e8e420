// The form for `redirector why`.

import { parseEnd } from "./address.js";
import { clock, h, show } from "./dom.js";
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
    why.failure && ["Not served", why.failure, ""],
    ["Route", why.route.join(" → "), why.vip_holder && `${why.vip_holder} holds the VIP`],
    why.service && ["Service", why.service, `${why.stateful ? "stateful" : "stateless"}, ${why.priority}, pool ${why.pool}`],
    why.service && ["Slot", why.slot, ranks],
    why.service && ["Owner", why.owner ?? "any node", why.owner_reason],
    flow && ["Flow", flow.state, `tracked on ${why.node}`],
    entry?.is_migrating && ["Migration", entry.backend, `old flows stay on ${entry.previous_backend}`],
    why.backend && ["Backend", why.backend, source],
    why.path && ["Path", why.path, why.path_reason],
    hop && ["Next hop", hop.address, `${hop.mode} over ${hop.interface}, ${hop.mac ?? "MAC address not resolved"}`],
    ["Verdict", why.verdict, why.meaning + (why.denied_for ? ` Denied: ${why.denied_for}.` : "")],
    ...Object.entries(why.missing_nodes).map(([node, reason]) => ["Missing", node, reason]),
    ...why.notes.map((note) => ["Note", "", note]),
  ].filter(Boolean);
}

/** Returns what is wrong with the form, in the words of its labels. */
function mistake({ protocol, client, vip }) {
  const example = "Write it as 192.0.2.10:80 or [2001:db8::10]:80.";
  const ends = Object.entries({ Client: client, VIP: vip }).map(([label, text]) => ({ label, text, end: parseEnd(text) }));
  for (const { label, text, end } of ends) {
    if (!end) return `${label}: “${text}” is no address. ${example}`;
    if (end.port === null && protocol !== "icmp") return `${label}: “${text}” has no port. ${example}`;
  }
  return ends[0].end.bits.length === ends[1].end.bits.length ? null : "Client and VIP must both be IPv4, or both IPv6.";
}

/** The request whose response the panel shows, or waits for. */
let latest = null;

export async function explain(form) {
  const request = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]));
  latest = request;
  const wrong = mistake(request);
  if (wrong) return show("explanation", h("p.state.bad", wrong));

  const flow = `${request.syn ? "new " : ""}${request.protocol} ${request.client} → ${request.vip}`;
  const answer = (when, ...content) => latest === request && show("explanation", h("p", h("b", flow), " ", h("span.muted", when)), content);
  answer(`asked at ${clock(Date.now())}, waiting for the agent…`);
  try {
    const { data, ageMs } = await get(`why?${new URLSearchParams(request)}`);
    const stage = ([title, result, reason]) => [h("dt", title), h("dd", h("b", result), " ", h("span.muted", reason))];
    answer(`as of ${clock(Date.now() - ageMs)}`, h("dl", stages(data).map(stage)));
  } catch (error) {
    answer(`failed at ${clock(Date.now())}`, h("p.state.bad", error.message));
  }
}

export function suggestTargets(services) {
  const target = ({ vip, ports }) => (vip.includes(":") ? `[${vip}]` : vip) + (ports[0] ? `:${parseInt(ports[0])}` : "");
  const targets = new Set(services.slice(0, TARGETS_SUGGESTED).filter(({ vip }) => !vip.includes("/")).map(target));
  show("targets", [...targets].map((value) => h("option", { value })));
}
