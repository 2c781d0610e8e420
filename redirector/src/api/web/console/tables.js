// The tabbed tables of services, VIPs, nodes and backends, with the state of each and its reason. The worst come first.

import { atLeast, badge, byImportance, clock, count, duration, h, short, show, tone } from "./dom.js";
import { feeds } from "./feeds.js";
import { isPartial } from "./model.js";

export const ROWS_AT_FIRST = 10;

const name = (text) => h("b", text);
const state = ["State", (row) => badge(row.state)];
const reason = ["Reason", (row) => row.reason, "reason"];
const packets = ["Packets/s", (row) => atLeast(row.packets, isPartial()), "number"];
const extraPackets = packets.with(2, "number extra");
const connections = ["Connections/s", (row) => (row.isUncounted ? "–" : atLeast(row.connections, isPartial())), "number"];
const bits = ["Traffic", (row) => atLeast(row.bytes == null ? null : row.bytes * 8, isPartial(), "bit/s"), "number extra"];
const number = (title, of) => [title, (row) => of(row) ?? "–", "number extra"];

function availability({ year }) {
  if (year?.up_percent == null) return null;
  const title = `${duration(year.down_ms)} down in ${year.name}, of a budget of ${duration(year.budget_ms)}`;
  const percent = Math.floor(year.up_percent * 1000) / 1000;
  return h(`span.${year.down_ms > year.budget_ms ? "state.bad" : ""}`, { title }, `${percent} %`);
}

function openConnections({ open_connections: open, max_connections: limit }) {
  if (open == null) return null;
  return limit ? `${count(open)} of ${count(limit)}` : count(open);
}

function roundTrip({ links, alive }) {
  const times = links.map((link) => link.round_trip_us).filter((time) => time != null);
  return alive && times.length ? `${Math.round(Math.min(...times))}us` : null;
}

/** Each column has a title, a function that makes its cell, and classes. Narrow screens put `extra` on a line of its own. */
const TABLES = {
  services: ["Services", [
    ["Service", (row) => name(row.name)], state,
    ["Address", (row) => `${row.vip} ${row.protocol} ${row.ports.join(",")}`, "extra"],
    ["Pool", (row) => row.pool, "extra"], connections, extraPackets, bits, number("Up this year", availability), reason,
  ]],
  vips: ["VIPs", [
    ["VIP", (row) => name(row.address)], state, ["Holder", (row) => row.holder ?? "–", "extra"],
    number("Services", (row) => row.services.length), packets, reason,
  ]],
  nodes: ["Nodes", [
    ["Node", (row) => name(row.name)], state,
    ["Address", (row) => row.address, "extra"],
    ["Role", (row) => (row.is_leader ? "leader" : row.cluster_state?.raft_role), "extra"],
    number("Health", (row) => (row.isWitness ? null : row.health ?? "?")),
    number("Load %", (row) => (row.isWitness ? null : row.load ?? "?")),
    number("Round trip", roundTrip), packets.with(1, (row) => (row.isWitness ? "–" : short(row.packets))), reason,
  ]],
  backends: ["Backends", [
    ["Backend", (row) => name(row.id)], state, ["Address", (row) => row.address, "extra"],
    number("Share", (row) => `${row.share} %`), number("Paths", (row) => `${row.paths_alive} of ${row.paths}`),
    number("Open", openConnections), connections, extraPackets, bits, reason,
  ]],
};

/** Says how old a list is, if its last request failed or it is polled slowly. */
function ageNote({ error, trueAt }) {
  if (error) return `${trueAt ? `As of ${clock(trueAt)}: ` : ""}${error.message}`;
  return trueAt && Date.now() - trueAt > 15_000 ? `As of ${clock(trueAt)}` : "";
}

export function showStates(model, { tab, search, rows: most }) {
  const [, columns] = TABLES[tab];
  const rows = model[tab].toSorted(byImportance);
  const cell = (row, [title, of, classes]) => h("td", { class: classes, "data-title": title }, of(row));
  const tabs = Object.entries(TABLES).map(([key, [title]]) => {
    const failing = model[key].filter((row) => ["warn", "bad"].includes(tone(row.state))).length;
    return h("button", { role: "tab", "data-tab": key, "aria-selected": key === tab },
      title, h(`span.pill.${failing ? "bad" : ""}`, count(failing || model[key].length)));
  });
  show("states",
    h("div.title",
      h("h2", "States"),
      h("span.muted", search && `“${search}”, and what belongs to it `, ageNote(feeds[tab])),
      h("div.tabs", { role: "tablist" }, tabs)),
    h("div.scroll", h("table",
      h("thead", h("tr", columns.map(([title, , classes]) => h("th", { class: classes }, title)))),
      h("tbody", rows.slice(0, most).map((row) => h("tr", columns.map((column) => cell(row, column))))))),
    !rows.length && h("div.empty", feeds[tab].data ? "None" : "Loading…"),
    rows.length > most && h("button.link.more", { "data-more": "" }, `${count(most)} of ${count(rows.length)} · show more`));
}
