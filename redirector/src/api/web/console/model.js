// Joins the views into the rows that the picture and the tables show. The agent decides all states.

import { groupBy, severity, sum } from "./dom.js";
import { feeds } from "./feeds.js";

/** The time span of the plots. */
export const WINDOW_MS = 300_000;

/** Samples come every two seconds. A longer gap than this is time without an agent. */
export const SAMPLE_GAP_MS = 3_500;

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

const presentRates = () => (feeds.rates.error || feeds.rates.isOverdue ? null : feeds.rates.data);

/** Returns the present sample of each node that has one. */
export function presentSamples() {
  const rates = presentRates();
  const answered = rates?.nodes.filter(({ name }) => !rates.unanswered.includes(name)) ?? [];
  // The history of a new agent ends with the samples of the one before it.
  return new Map(answered.map(({ name, history }) => [name, history.at(-1)]).filter(([, last]) => last?.age_ms <= SAMPLE_GAP_MS));
}

/** Returns whether a node may serve without reporting it. All sums then lack its share. */
export function isPartial() {
  const rates = presentRates();
  return rates?.unanswered.length > 0 && !rates.is_complete;
}

/** Returns a rate by name. Nodes report only their busiest objects, so a missing one may be unknown. */
function rateOf(kind, name) {
  const rates = presentRates();
  if (rates && Object.hasOwn(rates[kind], name)) return rates[kind][name];
  return rates?.is_complete ? { packets: 0, bytes: 0, connections: 0 } : { packets: null, bytes: null, connections: null };
}

/** Returns the packets of some rows, or null if none is known. */
export const total = (rows) => (rows.some((row) => row.packets != null) ? sum(rows, (row) => row.packets) : null);
const worst = (rows) => rows.reduce((most, row) => Math.max(most, severity(row.state)), 0);

function nodes(reasonOf) {
  const samples = presentSamples();
  return (feeds.nodes.data ?? []).map((node) => ({
    ...node,
    isWitness: node.cluster_state?.state === "witness",
    packets: samples.get(node.name)?.served ?? null,
    // Heartbeats repeat the last values of an agent that has stopped.
    ...((!node.alive || node.state === "agent-down") && { health: null, load: null }),
    reason: reasonOf(node.name),
  }));
}

/** Stateless UDP and ICMP have no connections to count. */
const isUncounted = (service) => service.connections == null;

function backends(reasonOf) {
  const servicesOf = groupBy(feeds.services.data ?? [], (service) => service.pool);
  return (feeds.backends.data ?? []).map((backend) => {
    const id = `${backend.pool}/${backend.name}`;
    const reason = reasonOf(id) ?? backend.health?.reason;
    return { ...backend, ...rateOf("backends", id), id, reason, isUncounted: servicesOf.get(backend.pool)?.every(isUncounted) };
  });
}

function services(reasonOf) {
  const years = new Map(feeds.availability.data?.services.map((service) => [service.name, service.year]));
  return (feeds.services.data ?? []).map((service) => ({
    ...service,
    ...rateOf("services", service.name),
    isUncounted: isUncounted(service),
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
