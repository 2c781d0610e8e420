// Standby groups: the role and the lag of each instance. The card is there only if the cluster has a group.

import { badge, duration, h, short, show } from "./dom.js";
import { feeds } from "./feeds.js";

function lag({ lag_ms, lag_bytes, synced_percent }) {
  if (synced_percent != null) return `${synced_percent} % synced`;
  return lag_ms == null ? "–" : `${duration(lag_ms)}, ${short(lag_bytes, "B")}`;
}

export function showGroups() {
  const groups = feeds.status.data?.groups ?? [];
  const row = (group, instance) => h("tr",
    h("td", h("b", group.name)), h("td", instance.node), h("td", badge(instance.role)),
    h("td.number.extra", { "data-title": "Token" }, instance.role === "active" ? String(group.token) : "–"),
    h("td.number", lag(instance)), h("td.reason", instance.problem));
  document.getElementById("groups").hidden = !groups.length;
  show("groups",
    h("div.title", h("h2", "Groups"), h("span.muted", "one active instance of each application")),
    h("div.scroll", h("table",
      h("thead", h("tr", h("th", "Group"), h("th", "Node"), h("th", "Role"), h("th.number.extra", "Token"), h("th.number", "Lag"), h("th.reason", "Problem"))),
      h("tbody", groups.flatMap((group) => group.instances.map((instance) => row(group, instance)))))));
}
