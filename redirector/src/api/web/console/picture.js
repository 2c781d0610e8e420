// The topology diagram: VIPs → nodes → backends. A large site shows its failing and busiest VIPs; search finds others.

import { atLeast, badge, byImportance, count, dot, groupBy, h, plural, severity, short, show, some, sum, tone } from "./dom.js";
import { feeds } from "./feeds.js";
import { isPartial, total } from "./model.js";
import { poolsOf } from "./search.js";

const VIPS_SHOWN = 5;
const SERVICES_SHOWN = 3;
const POOLS_SHOWN = 6;
/** More nodes or backends than this become a grid. */
const NODES_LISTED = 6;
const BACKENDS_LISTED = 3;
const BACKENDS_IN_GRID = 48;

/** The VIPs that were shown last. They stay unless others are much busier, so that the picture does not jump. */
let shownBefore = new Set();

const bestMatch = (rows) => rows.reduce((most, row) => Math.max(most, row.match ?? 0), 0);

function chooseVips(vips, pools) {
  const match = (vip) => bestMatch([vip, ...vip.services]);
  const rank = (vip) => vip.rank * 2 + vip.services.some((service) => pools.get(service.pool)?.rank > 1);
  const weight = (vip) => (vip.packets ?? 0) * (shownBefore.has(vip.address) ? 2 : 1);
  const best = vips.toSorted((a, b) => match(b) - match(a) || rank(b) - rank(a) || weight(b) - weight(a)).slice(0, VIPS_SHOWN);
  shownBefore = new Set(best.map((vip) => vip.address));
  return vips.filter((vip) => shownBefore.has(vip.address));
}

/** Returns the pools of these VIPs, and those with backends that a search has found. */
function choosePools(vips, backends, pools) {
  const found = groupBy(backends.filter((row) => row.match), (row) => row.pool);
  const names = new Set([...vips.flatMap((vip) => vip.services.flatMap(poolsOf)), ...found.keys()]);
  const all = [...names].filter((name) => pools.has(name)).map((name) => ({ ...pools.get(name), found: found.get(name) ?? [] }));
  const best = all.toSorted((a, b) => bestMatch(b.found) - bestMatch(a.found) || b.rank - a.rank).slice(0, POOLS_SHOWN);
  return all.filter((pool) => best.includes(pool));
}

const sorted = (rows) => rows.toSorted(byImportance);
/** The rate of one node is known or not. Any other is a sum over the nodes. */
const ownRate = (packets) => h("span.rate", short(packets));
const rate = (packets) => h("span.rate", atLeast(packets, isPartial()));
const rankTone = (rank) => ["", "", "warn", "bad"][rank];

function line(row, ...details) {
  const state = tone(row.state) === "good" ? h("span.muted", details) : h(`span.state.${tone(row.state)}`, row.state);
  return h("div.line", { title: row.reason }, dot(row.state), h("span.name", row.name), state, rate(row.packets));
}

function vipBox(vip) {
  const where = vip.holder ? `held by ${vip.holder}` : vip.state.replace("-", " ");
  const rest = vip.services.length - SERVICES_SHOWN;
  return h(`div.box.${rankTone(vip.rank)}`, { "data-key": `vip ${vip.address}` },
    h("div.line.head", h("span.name", vip.address), h("span.muted", where), rate(vip.packets)),
    sorted(vip.services).slice(0, SERVICES_SHOWN).map((row) => line(row, `${row.protocol} ${row.ports.join(",")}`)),
    rest > 0 && h("div.muted", `and ${plural(rest, "more service")}`));
}

function nodeBox(node) {
  const facts = node.isWitness ? ["only votes"] : [`health ${node.health ?? "?"}`, `load ${node.load ?? "?"} %`];
  return h(`div.box.node.${rankTone(severity(node.state))}`, { "data-key": `node ${node.name}`, title: node.reason },
    h("div.line.head", h("span.name", node.name), h("span", badge(node.state)), !node.isWitness && ownRate(node.packets)),
    h("div.muted", node.alive ? [...facts, node.is_leader && "leader"].filter(Boolean).join(" · ") : "gets no traffic from here"));
}

function nodeGrid(nodes) {
  const cell = (node) =>
    h(`span.cell.${tone(node.state)}`, { title: `${node.name}: ${node.state}, ${short(node.packets)} packets/s` }, node.name.split(".")[0].slice(-2));
  const unhealthy = sorted(nodes).filter((node) => tone(node.state) !== "good");
  return h("div.box", { "data-key": "nodes" },
    h("div.line.head", h("span.name", plural(nodes.length, "node")), h("span"), rate(total(nodes))),
    h("div.cells", nodes.map(cell)),
    unhealthy.slice(0, 4).map((node) => line(node)),
    unhealthy.length > 4 && h("div.muted", `and ${some(unhealthy.slice(4).map((node) => node.name), 3)}`));
}

function poolBox(pool) {
  const { backends, found } = pool;
  const good = backends.filter((backend) => tone(backend.state) === "good").length;
  const chip = (row) => h(`i.chip.${tone(row.state)}`, { title: `${row.name}: ${row.state}, ${atLeast(row.packets, isPartial())} packets/s` });
  const rest = backends.length - BACKENDS_IN_GRID;
  const member = (row) => line(row, `${Math.round(row.share)} %`);
  const members = backends.length <= BACKENDS_LISTED ? backends.map(member) : [
    h("div.chips", sorted(backends).slice(0, BACKENDS_IN_GRID).map(chip), rest > 0 && h("span.muted", `+${count(rest)}`)),
    sorted(found).slice(0, BACKENDS_LISTED).map(member),
    found.length > BACKENDS_LISTED && h("div.muted", `and ${count(found.length - BACKENDS_LISTED)} more found`),
  ];
  return h(`div.box.${good === 0 ? "bad" : pool.rank > 1 ? "warn" : ""}`, { "data-key": `pool ${pool.name}` },
    h("div.line.head", h("span.name", pool.name), h("span.muted", `${count(good)} of ${count(backends.length)} up`), rate(pool.packets)),
    members);
}

/** Returns the lines between the boxes. Their widths are estimates from each node's part of all served packets. */
function edges(vips, nodes, pools) {
  const serving = nodes.filter((node) => node.alive && !node.isWitness);
  const served = sum(serving, (node) => node.packets);
  const hubs = nodes.length > NODES_LISTED
    ? [{ key: "nodes", part: 1 }]
    : serving.map((node) => ({ key: `node ${node.name}`, part: served ? node.packets / served : 0 }));
  const entries = (vip) => {
    const holder = hubs.find((hub) => hub.key === `node ${vip.holder}`);
    return holder ? [{ ...holder, part: 1 }] : hubs;
  };
  const lines = new Map();
  const add = (from, to, packets, isDown) => {
    const key = `${from} ${to}`;
    lines.set(key, { from, to, isDown, packets: packets + (lines.get(key)?.packets ?? 0) });
  };
  for (const vip of vips.filter((vip) => vip.state !== "not-held")) {
    entries(vip).forEach(({ key, part }) => add(`vip ${vip.address}`, key, vip.packets * part, false));
    for (const service of vip.services) {
      const pool = pools.find((pool) => pool.name === service.pool);
      if (!pool) continue;
      // Packets are served where they enter.
      entries(vip).forEach(({ key, part }) => add(key, `pool ${pool.name}`, service.packets * part, service.state === "down"));
    }
  }
  return [...lines.values()];
}

function drawEdges(all) {
  const frame = document.getElementById("picture").getBoundingClientRect();
  const boxes = new Map([...document.querySelectorAll("#columns [data-key]")].map((box) => [box.dataset.key, box.getBoundingClientRect()]));
  const most = Math.max(1, ...all.map((edge) => edge.packets));
  const middle = (box) => Math.round(box.top + box.height / 2 - frame.top);
  show("edges", all.map(({ from, to, packets, isDown }) => {
    const [start, end] = [boxes.get(from), boxes.get(to)];
    const [x0, x1] = [start.right - frame.left, end.left - frame.left];
    const d = `M${x0} ${middle(start)}C${(x0 + x1) / 2} ${middle(start)} ${(x0 + x1) / 2} ${middle(end)} ${x1} ${middle(end)}`;
    const width = (1.5 + 7 * (packets / most)).toFixed(1);
    return [
      h(`path.edge.${isDown ? "bad" : packets > 0 ? "used" : isPartial() ? "unknown" : ""}`, { d, "stroke-width": width }),
      packets > 0 && !isDown && h("path.packets", { d }),
    ];
  }));
}

/** Says what the rates lack. */
function coverage() {
  if (!isPartial()) return h("span.muted", "packets per second, all nodes together");
  return h("span.state.warn", `packets per second, without ${some(feeds.rates.data.unanswered, 3)}: ? is unknown, ≥ is a lower bound`);
}

/** `rows` are those that a search has left of the model. */
export function showPicture(model, rows) {
  const vips = chooseVips(rows.vips, model.pools);
  const pools = choosePools(vips, rows.backends, model.pools);
  show("coverage", coverage());
  const column = (title, shown, all, boxes) =>
    h("div.column",
      h("h3", title, shown < all && h("span", ` · ${shown} of ${count(all)}`)),
      h("div.boxes", boxes.length ? boxes : h("div.empty", feeds.vips.data && feeds.backends.data ? "None" : "Loading…")));
  const { nodes } = model;
  show("columns",
    column("VIPs", vips.length, rows.vips.length, vips.map(vipBox)),
    column("Nodes", 0, 0, nodes.length > NODES_LISTED ? [nodeGrid(nodes)] : nodes.map(nodeBox)),
    column("Pools and backends", pools.length, model.pools.size, pools.map(poolBox)));
  drawEdges(edges(vips, nodes, pools));
}
