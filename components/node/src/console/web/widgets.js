// The parts that the views share.

import { h, svg } from "./dom.js";
import { NONE, ago, boundText, duration, sentence } from "./format.js";

/** Icons, as SVG paths on a 24 by 24 grid. */
const CIRCLE = "M12 3a9 9 0 1 0 0 18a9 9 0 0 0 0-18z";
const ICONS = {
  overview: "M3 12h4l3-8l4 16l3-8h4",
  stores: "M4 5h16v6H4zM4 13h16v6H4zM8 8h0M8 16h0",
  regions: "M3 7h18v10H3zM9 7v10M14 7v10",
  heat: "M4 4h16v16H4zM4 9.3h16M4 14.7h16M9.3 4v16M14.7 4v16",
  placement: "M4 8h15M15 4l4 4l-4 4M20 16H5M9 12l-4 4l4 4",
  transactions: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  good: `${CIRCLE}M8 12.3l2.8 2.7L16 9.5`,
  warning: "M12 3.5L2.5 20h19zM12 10v4.5M12 17.3h0",
  critical: `${CIRCLE}M9 9l6 6M15 9l-6 6`,
  notice: `${CIRCLE}M12 11v5M12 8h0`,
  search: "M11 4a7 7 0 1 0 0 14a7 7 0 0 0 0-14zM16 16l5 5",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  theme: `${CIRCLE}M12 3v18M12 8l6-2.5M12 13l8.5-3.5M12 18l8.7-3.6`,
};

export const icon = (name) => svg("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: ICONS[name] }));

/** The address of a view, after `#`. Parameters without a value are left out. */
export function route(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value != null && value !== ""));
  return `#/${view}${query.size ? `?${query}` : ""}`;
}

export const badge = (tone, text) => h(`span.badge.${tone}`, null, text);

export function card({ title, note, actions }, ...content) {
  const heading = h("div", null, h("h2", null, title), note && h("p.muted", null, note));
  return h("section.card", { "data-key": title }, h("header", null, heading, actions), content);
}

export function tile(label, value, detail, tone = "") {
  return h(`div.card.tile.${tone}`, null, h("div.label", null, label), h("div.value", null, value), h("div.muted", null, detail));
}

export const empty = (title, ...detail) => h("div.empty", null, h("b", null, title), h("p", null, detail));

/**
 * `columns` are `[heading, cell of a row, classes]`. Class `number` aligns right, and `wide` goes to a second line
 * where the table is too narrow. `keyOf` identifies a row across refreshes.
 */
export function table(columns, rows, keyOf) {
  const classes = (column) => (column[2] ?? "").replaceAll(" ", ".");
  const head = columns.map((column) => h(`th.${classes(column)}`, { scope: "col" }, column[0]));
  const cell = (row) => (column) => h(`td.${classes(column)}`, { "data-label": column[0] }, column[1](row));
  const body = rows.map((row) => h("tr", { "data-key": keyOf?.(row) }, columns.map(cell(row))));
  return h("div.scroll", null, h("table", null, h("thead", null, h("tr", null, head)), h("tbody", null, body)));
}

export const byId = ({ id }) => id;

export function meter(share, tone = "") {
  const percent = Math.round(Math.min(1, share || 0) * 1000) / 10;
  return h(`span.meter.${tone}`, { role: "img", "aria-label": `${percent} %` }, h("span", { style: `width:${percent}%` }));
}

/** A row of links, one of which is selected. `options` are `[value, label]`. */
export function choice(label, options, current, href) {
  const link = ([value, text]) => h("a", { href: href(value), "aria-current": value === current && "true" }, text);
  return h("div.choice", { role: "group", "aria-label": label }, options.map(link));
}

export function command(text) {
  const copy = async ({ currentTarget: button }) => {
    getSelection().selectAllChildren(button.previousSibling);
    // Browsers offer the clipboard only on loopback and over TLS. Elsewhere the selection remains.
    await navigator.clipboard?.writeText(text).catch(() => {});
  };
  const button = h("button.plain", { onclick: copy, title: "Copy", "aria-label": "Copy the command" }, icon("copy"));
  // A line may break between words, but not after the dashes of a flag.
  const words = text.split(" ").map((word, at) => [at > 0 && " ", h("span", null, word)]);
  return h("div.command", null, h("code", null, words), button);
}

export function bound(it) {
  if (it.kind !== "raw" && it.kind !== "txn") return h("span.key.muted", null, boundText(it));
  return h("span.key", { title: boundText(it) }, h("bdi", null, it.text), it.kind === "txn" && h("small", null, "txn"));
}

export const keyRange = (start, end) => h("span.range", null, bound(start), h("span.muted", null, "→"), bound(end));

export const regionLink = (id) => h("a.id", { href: route("region", { id }) }, String(id));

export const storeLink = (id) => h("a.id", { href: route("regions", { store: id }), title: `The regions of store ${id}` }, String(id));

export const usedShare = ({ capacity, available }) => (capacity ? 1 - available / capacity : 0);

/** `stores` lists the stores that share the disk. */
export function diskMeter(disk, stores = [disk]) {
  const share = usedShare(disk);
  const isLow = share > 0.9 || stores.some((it) => it.is_low_on_space);
  return meter(share, stores.some((it) => it.is_full) ? "critical" : isLow ? "warning" : "");
}

export function storeState(store) {
  const tone = { up: "good", draining: "notice", unreachable: "warning", disconnected: "warning" }[store.state];
  return h("span.badges", null,
    badge(tone ?? "critical", sentence(store.state)),
    store.is_leaving && store.stranded_region != null && badge("warning", "Removal blocked"),
    store.is_full && badge("critical", "Disk full"),
    store.is_slow && badge("warning", "Slow"),
    store.is_evicted && badge("notice", "No leaders"));
}

export function memberTable(members) {
  const state = (it) => {
    if (it.leads) return badge("accent", "Leader");
    if (!it.responds) return badge("warning", "Silent");
    return it.is_waiting ? badge("notice", "Waiting") : badge("good", "Up");
  };
  return table([
    ["Member", (it) => h("b", null, it.name || NONE)],
    ["Address", (it) => h("span.mono.address", null, it.address)],
    ["State", state],
  ], members);
}

export function operatorTable(operators) {
  const step = (it) => (text, at) => h(`li.${at < it.done ? "done" : at === it.done && !it.outcome ? "current" : ""}`, null, text);
  const why = (it) => [
    h("div", null, sentence(it.reason.replace(`region ${it.region}: `, ""))),
    h("ol.steps", null, it.steps.map(step(it))),
    it.why && h("div.muted", null, `Cancelled: ${it.why}`),
  ];
  const state = (it) => it.outcome
    ? badge({ success: "good", timeout: "warning" }[it.outcome] ?? "neutral", sentence(it.outcome))
    : badge("accent", `Step ${Math.min(it.done + 1, it.steps.length)} of ${it.steps.length}`);
  return table([
    ["Region", (it) => regionLink(it.region)],
    ["Kind", (it) => h("span.tag", null, it.kind), "wide"],
    ["Reason and steps", why, "grow"],
    ["State", state],
    ["Duration", (it) => duration(it.age_ms), "number wide"],
    ["Ended", (it) => (it.outcome ? ago(it.ended_ms) : NONE), "number wide"],
  ], operators, (it) => it.region);
}
