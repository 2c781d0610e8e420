// Joins the views into the rows that the picture and the tables show. The agent decides all states.

import { groupBy, severity, sum } from "./dom.js";
import { feeds } from "./feeds.js";

/** The time span of the plots. */
export const WINDOW_MS = 300_000;

/** Samples by node, with the browser's time. Those of a node that died stay until they leave the plots. */
export const histories = new Map();

export function recordHistories() {
  const { data, trueAt } = feeds.rates;
  for (const { name, history } of data?.nodes ?? []) {
    const fresh = history.map((sample) => ({ ...sample, at: trueAt - sample.age_ms }));
    // A new agent has no samples from before its start.
    const isOlder = ({ at }) => at > trueAt - WINDOW_MS && at < (fresh[0]?.at ?? Infinity) - 1000;
    histories.set(name, [...(histories.get(name) ?? []).filter(isOlder), ...fresh]);
  }
}

const presentRates = () => (feeds.rates.error ? null : feeds.rates.data);

/** Returns a rate by name. Nodes report only their busiest objects, so a missing one may be unknown. */
function rateOf(kind, name) {
  const rates = presentRates();
  if (rates && Object.hasOwn(rates[kind], name)) return rates[kind][name];
  return rates?.is_complete ? { packets: 0, bytes: 0, connections: 0 } : { packets: null, bytes: null, connections: null };
}

const total = (rows) => (rows.some((row) => row.packets != null) ? sum(rows, (row) => row.packets) : null);
const worst = (rows) => rows.reduce((most, row) => Math.max(most, severity(row.state)), 0);

function nodes(reasonOf) {
  const rates = presentRates();
  const live = rates?.nodes.filter((node) => !rates.unanswered.includes(node.name));
  const answered = new Map(live?.map((node) => [node.name, node.history.at(-1)]));
  return (feeds.nodes.data ?? []).map((node) => ({
    ...node,
    isWitness: node.cluster_state?.state === "witness",
    packets: answered.get(node.name)?.served ?? null,
    reason: reasonOf(node.name),
  }));
}

/** Stateless UDP and ICMP have no connections to count. Their rate is unknown, and not 0. */
const UNCOUNTED = { connections: null };
const isUncounted = (service) => service.connections == null;

function backends(reasonOf) {
  const servicesOf = groupBy(feeds.services.data ?? [], (service) => service.pool);
  return (feeds.backends.data ?? []).map((backend) => {
    const id = `${backend.pool}/${backend.name}`;
    const reason = reasonOf(id) ?? backend.health?.reason;
    const rate = { ...rateOf("backends", id), ...(servicesOf.get(backend.pool)?.every(isUncounted) && UNCOUNTED) };
    return { ...backend, ...rate, id, reason };
  });
}

function services(reasonOf) {
  const years = new Map(feeds.availability.data?.services.map((service) => [service.name, service.year]));
  return (feeds.services.data ?? []).map((service) => ({
    ...service,
    ...rateOf("services", service.name),
    ...(isUncounted(service) && UNCOUNTED),
    state: feeds.status.data?.service_states[service.name] ?? "unknown",
    year: years.get(service.name),
    reason: reasonOf(service.name),
  }));
}

function vips(reasonOf, serviceRows) {
  const byVip = groupBy(serviceRows, (service) => service.vip);
  return (feeds.vips.data ?? []).filter((vip) => !vip.source_of).map((vip) => {
    const rows = byVip.get(vip.address) ?? [];
    const { state, holder } = feeds.status.data?.vip_states[vip.address] ?? { state: "unknown" };
    const packets = total([...groupBy(rows, (row) => row.name).values()].map((same) => same[0]));
    const rank = Math.max(severity(state), worst(rows));
    return { ...vip, services: rows, holder, state, packets, rank, reason: reasonOf(vip.address) };
  });
}

/** Returns all rows. */
export function build() {
  const problems = groupBy(feeds.status.data?.problems ?? [], (problem) => problem.subject);
  const reasonOf = (subject) => problems.get(subject)?.[0].cause;
  const model = { nodes: nodes(reasonOf), backends: backends(reasonOf), services: services(reasonOf) };
  model.vips = vips(reasonOf, model.services);
  model.pools = new Map();
  for (const [name, members] of groupBy(model.backends, (backend) => backend.pool)) {
    model.pools.set(name, { name, backends: members, packets: total(members), rank: worst(members) });
  }
  return model;
}

/** Returns the rows that match a search. A VIP or a service also matches by what is behind it. */
export function filter(model, search) {
  if (!search) return model;
  const has = (...texts) => texts.some((text) => text?.toLowerCase().includes(search));
  const backends = model.backends.filter((row) => has(row.id, row.address, row.state));
  const pools = new Set(backends.map((row) => row.pool));
  const services = model.services.filter((row) => has(row.name, row.vip, row.state) || pools.has(row.pool));
  const addresses = new Set(services.map((row) => row.vip));
  const matches = new Set(services);
  const vips = model.vips
    .filter((row) => has(row.address) || addresses.has(row.address))
    .map((row) => ({ ...row, services: row.services.filter((service) => matches.has(service)) }));
  return { ...model, backends, services, vips };
}
