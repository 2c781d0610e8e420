// Plots of the last minutes. Each node keeps its own samples, so the plots are full as soon as the page opens.

import { clock, h, short, show, some, sum } from "./dom.js";
import { feeds } from "./feeds.js";
import { WINDOW_MS, histories } from "./model.js";

const STEP_MS = 2_000;
/** A sample stands for this long, at most. A longer gap is time without an agent. */
const SAMPLE_REACH_MS = 4_500;
/** More nodes than this are plotted as one. */
const NODES_APART = 6;
const [WIDTH, HEIGHT] = [300, 100];

const PLOTS = [
  { field: "served", title: "Served", unit: "packets/s", least: 10 },
  { field: "connections", title: "New connections", unit: "per s", least: 10 },
  { field: "dropped", title: "Dropped", unit: "packets/s", least: 10 },
  { field: "load", title: "Load", unit: "%, busiest node", least: 100, isLevel: true },
];

/** Returns a node's sample at each time, or nothing. */
function resample(samples, times) {
  let index = 0;
  return times.map((time) => {
    while (index < samples.length - 1 && samples[index].at < time) index++;
    return Math.abs(samples[index]?.at - time) <= SAMPLE_REACH_MS ? samples[index] : undefined;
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

function plot({ field, title, unit, least, isLevel }, nodes, times, pointer) {
  const byNode = nodes.map(({ samples }) => samples.map((sample) => sample?.[field]));
  const totals = times.map((_, index) => {
    const known = byNode.map((values) => values[index]).filter((value) => value != null);
    if (!known.length) return undefined;
    return isLevel ? Math.max(...known) : sum(known, (value) => value);
  });
  const top = roundUp(Math.max(least, ...totals.map((value) => value ?? 0)));
  const x = (index) => ((index * WIDTH) / (times.length - 1)).toFixed(1);
  const point = (index, value) => `${x(index)} ${(HEIGHT * (1 - value / top)).toFixed(1)}`;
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
    h("div.reading", h("b", short(totals[at])), h("span.muted", ` ${unit}`)),
    h("div.axis", h("span", short(top)), h("span", pointer == null ? "" : clock(times[at]))),
    h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": title },
      [0, HEIGHT / 2, HEIGHT].map((y) => h("line.grid", { x2: WIDTH, y1: y, y2: y })),
      layers.toReversed(),
      pointer != null && h("line.pointer", { x1: x(at), x2: x(at), y2: HEIGHT })),
    h("div.axis", h("span", `${WINDOW_MS / 60_000}m ago`), h("span", "now")));
}

/** Returns the nodes to plot. The index selects the colour, so dead members stay in the list to keep it stable. */
function plottedNames() {
  const members = (feeds.nodes.data ?? []).filter((node) => node.cluster_state?.state !== "witness");
  return [...new Set([...members.map((node) => node.name), ...histories.keys()])];
}

/** `pointer` is the place of the mouse in a plot, from 0 to 1. */
export function showPlots(pointer) {
  const end = feeds.rates.trueAt ?? Date.now();
  const times = Array.from({ length: WINDOW_MS / STEP_MS + 1 }, (_, index) => end - WINDOW_MS + index * STEP_MS);
  const nodes = plottedNames().map((name) => ({ name, samples: resample(histories.get(name) ?? [], times) }));
  const legend = nodes.length > NODES_APART
    ? h("span", h("i.swatch.series-0"), `${nodes.length} nodes`)
    : nodes.map(({ name }, number) => h("span", h(`i.swatch.series-${number}`), name));
  const missing = feeds.rates.data?.unanswered ?? [];
  show("plots",
    PLOTS.map((one) => plot(one, nodes, times, pointer)),
    h("div.legend.muted", legend, feeds.rates.error?.message, missing.length > 0 && h("span", `No new samples from ${some(missing, 5)}`)));
}
