// The top of the page: the cluster's health, its problems, and a warning if the page shows stale data.

import { clock, count, dot, duration, groupBy, h, severity, show, some, sum, tone } from "./dom.js";
import { feeds } from "./feeds.js";

/** Problems of one kind that are shown at first. */
const PROBLEMS_SHOWN = 2;

const ICONS = { good: "M7 12.5l3.5 3.5 6.5-7.5", warn: "M12 6.5v7M12 17.4v.1", bad: "M8 8l8 8M16 8l-8 8", idle: "M7 12h10" };
const ICON_COLOURS = { good: "#1a9a5c", warn: "#d98a00", bad: "#dc3d43", idle: "#888" };

const COLOURS = { well: "good", degraded: "warn", down: "bad", unknown: "idle" };

const capitalised = (text) => text && text[0].toUpperCase() + text.slice(1);
/** The agent evaluates the problems, so that this page says the same as `redirector status`. */
const verdict = ({ state, headline }) => [COLOURS[state], capitalised(headline)];

function tile(title, counts) {
  const all = sum(counts, (one) => one.count);
  const sorted = counts.toSorted((a, b) => severity(b.state) - severity(a.state));
  let start = 0;
  const bar = sorted.toReversed().map((one) => {
    // One failure among thousands must stay visible.
    const x = Math.min(start, 97);
    start += (100 * one.count) / all;
    return h(`rect.${tone(one.state)}`, { x, width: 100 - x, height: 1 });
  });
  const line = (one) => h("span", { title: some(one.names, 10, one.count) }, dot(one.state), `${count(one.count)} ${one.state}`);
  return h("div.tile",
    h("div.tile-head", h("span.muted", title), h("b", count(all))),
    h("svg.bar", { viewBox: "0 0 100 1", preserveAspectRatio: "none" }, bar),
    h("div.counts", sorted.map(line)));
}

function problemGroup(kind, problems, opened) {
  const key = `problems:${kind}`;
  const shown = opened.has(key) ? problems : problems.slice(0, PROBLEMS_SHOWN);
  const toggle = opened.has(key) ? "show fewer" : `show ${count(problems.length - shown.length)} more`;
  const row = ({ subject, cause, next, seen_by }) =>
    h("div.problem",
      h("div", { title: `seen by ${some(seen_by, 8)}` }, h("b", subject), " ", cause),
      h("code", { title: "The command to run next" }, next));
  return h("li",
    h("span", h(`span.badge.${feeds.status.data.affecting_clients.includes(kind) ? "bad" : "warn"}`, { title: `Runbook: troubleshooting.md#${kind}` }, kind)),
    h("div", shown.map(row), problems.length > PROBLEMS_SHOWN && h("button.link", { "data-toggle": key }, toggle)));
}

export function showStatus(opened) {
  const status = feeds.status.data;
  if (!status) return show("status", h("div.card.empty", feeds.status.error?.message ?? "Asking the agent…"));
  const [colour, headline] = verdict(status);
  const facts = [
    capitalised(status.redundancy),
    status.leader ? `leader ${status.leader}` : "no leader",
    status.version && `version ${status.version}`,
  ];
  const tiles = { Services: status.services, VIPs: status.vips, Nodes: status.nodes, Backends: status.backends };
  const groups = [...groupBy(status.problems, (problem) => problem.kind)];
  show("origin", `as seen from ${status.node}`);
  show("status", h(`div.card.summary.${colour}`,
    h("div.overview",
      h("div.verdict",
        h("svg", { viewBox: "0 0 24 24" }, h("circle", { cx: 12, cy: 12, r: 12 }), h("path", { d: ICONS[colour] })),
        h("div", h("h1", headline), h("div.muted", facts.filter(Boolean).join(" · ")))),
      h("div.tiles", Object.entries(tiles).map(([title, counts]) => tile(title, counts)))),
    groups.length > 0 && h("ul.problems", groups.map(([kind, problems]) => problemGroup(kind, problems, opened)))));
}

/** Returns why the page may be wrong, if it may. */
function staleReason() {
  const { error, isOverdue, isBusy, data } = feeds.status;
  const agent = data ? `The agent of ${data.node}` : "The agent";
  if (error?.status) return `${agent} says: ${error.message}.`;
  if (error || isOverdue) return `${agent} does not respond. Try the console of another node.`;
  return isBusy ? `${agent} is busy.` : null;
}

export function showFreshness() {
  const { trueAt, data } = feeds.status;
  const reason = staleReason();
  const age = trueAt && `This is the state of ${clock(trueAt)}, ${duration(Math.max(1000, Date.now() - trueAt))} ago.`;
  document.body.classList.toggle("is-stale", Boolean(reason && data));
  show("stale", reason && data && h("p", h("b", "Stale data. "), age, " ", reason));
  show("freshness", data && (reason ? [dot("down"), "stale"] : [dot("up"), `live · ${clock(trueAt)}`]));
  const [colour, headline] = reason || !data ? ["idle", "Stale data"] : verdict(data);
  document.title = data ? `${headline} · ${data.node} · Redirector` : "Redirector";
  const icon = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 2 2"><circle cx="1" cy="1" r=".9" fill="${ICON_COLOURS[colour]}"/></svg>`;
  const [link, href] = [document.getElementById("icon"), `data:image/svg+xml,${encodeURIComponent(icon)}`];
  if (link.href !== href) link.href = href;
}
