// Plots of the last minutes. Each node keeps its own samples, so the plots are full as soon as the page opens.

import { atLeast, clock, h, short, show, some, sum } from "./dom.js";
import { feeds } from "./feeds.js";
import { SAMPLE_GAP_MS, WINDOW_MS, histories, isPartial, presentSamples } from "./model.js";

const STEP_MS = 2_000;
/** More nodes than this are plotted as one. */
const NODES_APART = 6;
const [WIDTH, HEIGHT] = [300, 100];

const PLOTS = [
  { field: "served", title: "Served", unit: "packets/s", least: 10 },
  { field: "connections", title: "New connections", unit: "per s", least: 10 },
  { field: "dropped", title: "Dropped", unit: "packets/s", least: 10 },
  { field: "load", title: "Load", unit: "%, busiest node", least: 100, isLevel: true },
];

/**
 * Returns for each time the sample that has measured it, or nothing. The last one before a gap is left out: the peers'
 * samples of that time may already have the traffic that they took over, which would count twice.
 */
function resample(samples, times, isReporting) {
  const follows = (index) => samples[index]?.at - samples[index - 1]?.at <= SAMPLE_GAP_MS;
  let index = 0;
  return times.map((time) => {
    while (samples[index]?.at < time) index++;
    const hasMeasured = follows(index) || samples[index]?.at - time <= STEP_MS;
    const goesOn = follows(index + 1) || (isReporting && index === samples.length - 1);
    return hasMeasured && goesOn ? samples[index] : undefined;
  });
}

/** Returns the least of 1, 2, 5, 10, … that is not less than a number. */
function roundUp(number) {
  const unit = 10 ** Math.floor(Math.log10(number));
  return [1, 2, 5, 10].find((factor) => factor * unit >= number) * unit;
}

/** Returns the runs of indices that have a value. */
function runs(values) {
  const all = [];
  values.forEach((value, index) => {
    if (value == null) return;
    if (values[index - 1] == null) all.push([]);
    all.at(-1).push(index);
  });
  return all;
}

/** Returns whether the total of a time lacks the share of a node. */
function isGap(nodes, index) {
  return nodes.some(({ samples }) => samples[index]) && nodes.some(({ samples, mayServe }) => mayServe && !samples[index]);
}

function plot({ field, title, unit, least, isLevel }, nodes, times, pointer) {
  const byNode = nodes.map(({ samples }) => samples.map((sample) => sample?.[field]));
  const totals = times.map((_, index) => {
    const known = byNode.map((values) => values[index]).filter((value) => value != null);
    if (!known.length) return undefined;
    return isLevel ? Math.max(...known) : sum(known, (value) => value);
  });
  const gaps = runs(times.map((_, index) => isGap(nodes, index) || null));
  const top = roundUp(Math.max(least, ...totals.map((value) => value ?? 0)));
  const x = (index) => ((index * WIDTH) / (times.length - 1)).toFixed(1);
  const point = (index, value) => `${x(index)} ${(HEIGHT * (1 - value / top)).toFixed(1)}`;
  const shade = (run) => `M${x(Math.max(0, run[0] - 1))} 0H${x(run.at(-1))}V${HEIGHT}H${x(Math.max(0, run[0] - 1))}Z`;
  const floor = times.map(() => 0);
  const layers = (nodes.length > NODES_APART ? [totals] : byNode).map((values, number) => {
    const [line, area] = [[], []];
    for (const run of runs(values)) {
      const upper = run.map((index) => point(index, floor[index] + values[index])).join("L");
      line.push(`M${upper}`);
      area.push(`M${upper}L${run.toReversed().map((index) => point(index, floor[index])).join("L")}Z`);
      if (!isLevel) run.forEach((index) => (floor[index] += values[index]));
    }
    return [!isLevel && h(`path.area.series-${number}`, { d: area.join("") }), h(`path.curve.series-${number}`, { d: line.join("") })];
  });
  const at = pointer == null ? times.length - 1 : Math.round(pointer * (times.length - 1));
  return h("div.card.plot",
    h("h3", title),
    h("div.reading", h("b", atLeast(totals[at], isGap(nodes, at))), h("span.muted", ` ${unit}`)),
    h("div.axis", h("span", short(top)), h("span", pointer == null ? "" : clock(times[at]))),
    h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": title },
      h("path.gap", { d: gaps.map(shade).join("") }),
      [0, HEIGHT / 2, HEIGHT].map((y) => h("line.grid", { x2: WIDTH, y1: y, y2: y })),
      layers.toReversed(),
      pointer != null && h("line.pointer", { x1: x(at), x2: x(at), y2: HEIGHT })),
    h("div.axis", h("span", `${WINDOW_MS / 60_000}m ago`), h("time", { datetime: new Date(times.at(-1)).toISOString() }, "now")));
}

/** Returns the nodes to plot. The index selects the colour, so dead members stay in the list to keep it stable. */
function plottedNodes() {
  const members = (feeds.nodes.data ?? []).filter((node) => node.cluster_state?.state !== "witness");
  const names = new Set(members.map((node) => node.name));
  return [...new Set([...names, ...histories.keys()])].map((name) => ({ name, isMember: names.has(name) }));
}

/** `pointer` is the place of the mouse in a plot, from 0 to 1. */
export function showPlots(pointer) {
  const present = presentSamples();
  // The plots end at the last time that all reporting nodes have measured.
  const end = present.size ? feeds.rates.trueAt - Math.max(...[...present.values()].map((sample) => sample.age_ms)) : Date.now();
  const times = Array.from({ length: WINDOW_MS / STEP_MS + 1 }, (_, index) => end - WINDOW_MS + index * STEP_MS);
  const missing = feeds.rates.data?.unanswered ?? [];
  const nodes = plottedNodes().map(({ name, isMember }) => {
    const samples = resample(histories.get(name) ?? [], times, present.has(name));
    return { name, samples, mayServe: isMember && (samples.some(Boolean) || !missing.includes(name) || isPartial()) };
  });
  const legend = nodes.length > NODES_APART
    ? h("span", h("i.swatch.series-0"), `${nodes.length} nodes`)
    : nodes.map(({ name }, number) => h("span", h(`i.swatch.series-${number}`), name));
  show("plots",
    PLOTS.map((one) => plot(one, nodes, times, pointer)),
    h("div.legend.muted", legend,
      missing.length > 0 && h("span", `No new samples from ${some(missing, 5)}`),
      times.some((_, index) => isGap(nodes, index)) && h("span", h("i.swatch.gap"), "a node's share is unknown"),
      feeds.rates.error?.message));
}
