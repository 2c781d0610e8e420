// The search: it finds services, backends, VIPs and nodes, and adds what belongs to them.

import { isIn, parseEnd } from "./address.js";
import { groupBy } from "./dom.js";

/** How well a row fits. Rows that only belong to a match have 0. */
const [PARTLY, EXACTLY] = [1, 2];

export const poolsOf = (service) => [service.pool, service.canary?.pool].filter(Boolean);

/** Ports are texts such as 80 or 8000-8099. */
function hasPort(ports, port) {
  return ports.map((text) => text.split("-").map(Number)).some(([first, last = first]) => first <= port && port <= last);
}

/** Returns the function that gives a row its `match`, from its names and its address. A row without ports has any. */
function matcher(search) {
  const end = parseEnd(search);
  return (row, names, address) => {
    const texts = [...names, address, row.state].filter(Boolean).map((text) => text.toLowerCase());
    const hasEnd = end && address && isIn(end, address) && (end.port === null || !row.ports || hasPort(row.ports, end.port));
    // 192.0.2.1 is a whole address, and no search for 192.0.2.10.
    const isPart = !end && texts.some((text) => text.includes(search));
    return { ...row, match: hasEnd || texts.includes(search) ? EXACTLY : isPart ? PARTLY : 0 };
  };
}

/** Returns the rows that match a search, and those that belong to them. `bestTab` has the best match. */
export function filter(model, search) {
  if (!search) return model;
  const match = matcher(search);
  const all = {
    services: model.services.map((row) => match(row, [row.name], row.vip)),
    backends: model.backends.map((row) => match(row, [row.id, row.pool, row.name], row.address)),
    vips: model.vips.map((row) => match(row, [], row.address)),
    nodes: model.nodes.map((row) => match(row, [row.name], row.address)),
  };
  const matches = (rows) => rows.filter((row) => row.match);
  const best = (tab) => all[tab].reduce((most, row) => Math.max(most, row.match), 0);
  const [bestTab] = Object.keys(all).filter(best).toSorted((a, b) => best(b) - best(a));

  const holders = new Set(matches(all.nodes).map((row) => row.name));
  const held = new Set(all.vips.filter((row) => holders.has(row.holder)).map((row) => row.address));
  const isFound = (service) => service.match || held.has(service.vip);
  const poolsOfServices = new Set(all.services.filter(isFound).flatMap(poolsOf));
  const poolsOfBackends = new Set(matches(all.backends).map((row) => row.pool));

  const services = all.services.filter((row) => isFound(row) || poolsOf(row).some((pool) => poolsOfBackends.has(pool)));
  const backends = all.backends.filter((row) => row.match || poolsOfServices.has(row.pool));
  const servicesOf = groupBy(services, (row) => row.vip);
  const vips = all.vips
    .map((row) => ({ ...row, services: servicesOf.get(row.address) ?? [] }))
    .filter((row) => row.match || held.has(row.address) || row.services.length > 0);
  // Any node may serve a service, so all of them belong to one.
  const nodes = holders.size || !bestTab ? matches(all.nodes) : all.nodes;
  return { services, backends, vips, nodes, bestTab };
}
