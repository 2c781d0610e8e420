// The console: feeds.js polls the views, model.js joins them, and each other file shows one part of the page.

import { feeds } from "./feeds.js";
import { showGroups } from "./groups.js";
import { showIncidents } from "./incidents.js";
import { build, recordHistories } from "./model.js";
import { showPicture } from "./picture.js";
import { showPlots } from "./plots.js";
import { filter } from "./search.js";
import { showFreshness, showStatus } from "./status.js";
import { ROWS_AT_FIRST, showStates } from "./tables.js";
import { explain, suggestTargets } from "./why.js";

const TICK_MS = 250;

/** What the user has chosen. Without a tab, the table shows the best match of the search. */
const choice = { search: "", tab: null, rows: ROWS_AT_FIRST, opened: new Set(), pointer: null };

let model = build();
let hasNews = false;
let lastStates = null;

function render() {
  const rows = filter(model, choice.search);
  const isWitness = model.nodes.some((node) => node.self && node.isWitness);
  document.body.classList.toggle("is-witness", isWitness);
  showStatus(choice.opened);
  showGroups();
  showPicture(model, rows);
  showPlots(choice.pointer);
  showStates(rows, { ...choice, tab: isWitness ? "nodes" : choice.tab ?? rows.bestTab ?? "services" });
  showIncidents(choice.opened);
  suggestTargets(rows.services);
}

/** The slow feeds follow at once when the status changes. */
function followStatus({ services, vips, nodes, backends, version }) {
  const states = JSON.stringify([services, vips, nodes, backends, version]);
  if (lastStates !== null && states !== lastStates) Object.values(feeds).forEach((feed) => feed !== feeds.status && feed.hurry());
  lastStates = states;
}

async function poll(feed) {
  if (!(await feed.poll())) return;
  if (feed === feeds.rates) recordHistories();
  if (feed === feeds.status && feed.data) followStatus(feed.data);
  hasNews = true;
}

function tick() {
  // A hidden page only keeps its title and icon up to date.
  (document.hidden ? [feeds.status] : Object.values(feeds)).forEach(poll);
  if (hasNews && !document.hidden) {
    hasNews = false;
    model = build();
    render();
  }
  showFreshness();
}

document.addEventListener("click", ({ target }) => {
  const { toggle, tab, more } = target.closest("button")?.dataset ?? {};
  if (toggle && !choice.opened.delete(toggle)) choice.opened.add(toggle);
  if (tab) Object.assign(choice, { tab, rows: ROWS_AT_FIRST });
  if (more !== undefined) choice.rows += 100;
  if (toggle || tab || more !== undefined) render();
});

document.getElementById("filter").addEventListener("input", ({ target }) => {
  choice.search = target.value.trim().toLowerCase();
  choice.tab = null;
  render();
});

document.addEventListener("pointermove", ({ target, clientX }) => {
  const frame = target.closest?.(".plot svg")?.getBoundingClientRect();
  const pointer = frame ? Math.min(1, Math.max(0, (clientX - frame.left) / frame.width)) : null;
  if (pointer !== choice.pointer) showPlots((choice.pointer = pointer));
});

document.getElementById("why").addEventListener("submit", (event) => {
  event.preventDefault();
  explain(event.target);
});

document.getElementById("why").addEventListener("change", ({ currentTarget: form }) => {
  // Other protocols have no packet that opens a flow.
  form.syn.disabled = form.protocol.value !== "tcp";
});

addEventListener("resize", render);
render();
tick();
setInterval(tick, TICK_MS);
