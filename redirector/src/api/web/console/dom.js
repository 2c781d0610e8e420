// Builds elements, and formats values. Data only ever becomes text, never markup.

const SVG_TAGS = new Set(["svg", "path", "line", "rect", "circle", "text"]);

/** Creates an element: h("td.number", {title: "…"}, children). Children that are false or null are left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const namespace = SVG_TAGS.has(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
  const element = document.createElementNS(namespace, tag);
  element.classList.add(...classes.filter(Boolean));
  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) {
      if (value != null) element.setAttribute(name, value);
    }
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

/** Gives an element these children. It changes only what differs, so selections, focus and animations stay. */
export function show(id, ...children) {
  patch(document.getElementById(id), h("div", children));
}

function patch(old, next) {
  const children = [...next.childNodes];
  while (old.childNodes.length > children.length) old.lastChild.remove();
  children.forEach((child, index) => {
    const present = old.childNodes[index];
    if (!present) old.append(child);
    else if (present.nodeName !== child.nodeName) present.replaceWith(child);
    else if (child.nodeType !== Node.TEXT_NODE) patchElement(present, child);
    else if (present.data !== child.data) present.data = child.data;
  });
}

function patchElement(old, next) {
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patch(old, next);
}

const TONES = {
  good: ["alive", "active", "up", "held", "routed", "reached", "unwatched"],
  idle: ["standby", "draining", "drained", "removed", "joining", "slow-start", "syncing", "unknown"],
  bad: ["down", "not-ready", "suspect", "panic", "isolated", "link-faulty", "not-held", "absent"],
};

/** Returns the colour of a state: good, idle, warn or bad. */
export function tone(state) {
  return Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "warn";
}

/** Returns a number that is greater for worse states. */
export const severity = (state) => ["good", "idle", "warn", "bad"].indexOf(tone(state));

/** Compares rows for a sort: the best matches of a search come first, and among equal ones the worst states. */
export const byImportance = (a, b) => (b.match ?? 0) - (a.match ?? 0) || severity(b.state) - severity(a.state);

export const dot = (state, title = state) => h(`i.dot.${tone(state)}`, { title });
export const badge = (state) => h(`span.badge.${tone(state)}`, state);
export const count = (number) => number.toLocaleString("en");
export const plural = (number, word) => `${count(number)} ${word}${number === 1 ? "" : "s"}`;
export const sum = (list, of) => list.reduce((total, one) => total + (of(one) ?? 0), 0);
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");

/** Formats a number with three digits and a prefix: 12.3 k. An unknown one is a question mark. */
export function short(number, unit = "") {
  if (number == null) return "?";
  const power = Math.max(0, Math.min(4, Math.floor(Math.log10(number * 1.0005) / 3)));
  const scaled = number / 1000 ** power;
  const digits = power ? Number(scaled.toPrecision(3)) : Number(scaled.toFixed(scaled < 10 ? 1 : 0));
  return `${digits} ${["", "k", "M", "G", "T"][power]}${unit}`.trim();
}

/** As `short`. A partial sum lacks the share of some node, so it is only a lower bound, and 0 says nothing. */
export function atLeast(number, isPartial, unit) {
  if (!isPartial) return short(number, unit);
  return number > 0 ? `≥\u00a0${short(number, unit)}` : "?";
}

export function duration(ms) {
  if (ms == null) return "–";
  if (ms < 1000) return `${Math.round(ms)}ms`;
  if (ms < 10_000) return `${Number((ms / 1000).toFixed(1))}s`;
  if (ms < 120_000) return `${Math.round(ms / 1000)}s`;
  if (ms < 7_200_000) return `${Math.round(ms / 60_000)}m`;
  return ms < 172_800_000 ? `${Math.round(ms / 3_600_000)}h` : `${Math.round(ms / 86_400_000)}d`;
}

/** Joins the first names of a list, and counts the rest. */
export function some(names, most, total = names.length) {
  const shown = names.slice(0, most);
  return shown.join(", ") + (total > shown.length ? ` and ${count(total - shown.length)} more` : "");
}

/** Returns a map from each key to its elements. */
export function groupBy(list, key) {
  const groups = new Map();
  for (const one of list) {
    if (!groups.has(key(one))) groups.set(key(one), []);
    groups.get(key(one)).push(one);
  }
  return groups;
}
