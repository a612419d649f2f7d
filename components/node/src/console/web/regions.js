// The list of regions with its search, and one region with its replicas.

import { h } from "./dom.js";
import { NONE, ago, byteRate, bytes, duration, integer, plural, sentence } from "./format.js";
import { badge, bound, byId, card, empty, icon, keyRange, meter, operatorTable, regionLink, route, storeLink, table, tile } from "./widgets.js";

/** The request rate per second from which a region is hot, as in placement's HTTP API. */
const HOT_REQUESTS = 1000;
/** The longest search text. It fits the longest key with every byte written as `\xNN`. */
const MAX_SEARCH_CHARACTERS = 40_000;
/** A longer search is truncated to this many bytes, which is more than any stored key has. */
const MAX_SEARCH_BYTES = 10_000;

const FAULTS = {
  unavailable: ["critical", "Unavailable"],
  under_replicated: ["warning", "Under-replicated"],
  lagging: ["notice", "Catching up"],
};

/** The bytes that a key stands for, percent-encoded. `\xNN` is a byte, and `\\` a backslash. */
function encodeKey(text) {
  const bytesOf = (part) => /^\\x[0-9a-f]{2}$/i.test(part)
    ? [parseInt(part.slice(2), 16)]
    : [...new TextEncoder().encode(part === "\\\\" ? "\\" : part)];
  const key = text.split(/(\\x[0-9a-fA-F]{2}|\\\\)/).flatMap(bytesOf).slice(0, MAX_SEARCH_BYTES);
  return key.map((byte) => `%${byte.toString(16).padStart(2, "0")}`).join("");
}

/** Sizes are estimates, which mean little for a nearly empty region. */
const size = (estimate) => (estimate < 1024 ? "< 1 KiB" : bytes(estimate));

function state(region) {
  if (region.fault) return badge(...FAULTS[region.fault]);
  if (region.requests >= HOT_REQUESTS) return badge("hot", "Hot");
  return region.is_quiescent ? badge("neutral", "Quiescent") : badge("good", "Active");
}

function replicaChips({ replicas }) {
  const chip = ({ store, role, state }) => {
    const label = `Store ${store}: ${role}, ${state}`;
    return h(`span.chip.${role}.${state}`, { title: label, role: "img", "aria-label": label }, String(store));
  };
  return h("span.chips", null, replicas.map(chip));
}

/** `tags` gives what is shown below a region's keys. */
function regionTable(regions, tags) {
  const rate = (name, format) => (it) => (it[name] ? format(it[name]) : h("span.muted", null, NONE));
  return table([
    ["Region", (it) => regionLink(it.id), "narrow"],
    ["Keys", (it) => [keyRange(it.start, it.end), tags?.(it)], "grow"],
    ["State", state, "state wide"],
    ["Stores", replicaChips, "wide"],
    ["Size", (it) => size(it.bytes), "number wide fixed"],
    ["Requests/s", rate("requests", integer), "number fixed"],
    ["Read", rate("read_bytes", byteRate), "number wide fixed"],
    ["Written", rate("written_bytes", byteRate), "number wide fixed"],
  ], regions, byId);
}

/** The time that a region's rates cover. */
function measuredInterval(measured) {
  if (!measured) return "None reported lately";
  return `Average over ${duration(Math.round(measured.interval_ms / 1000) * 1000)}, reported ${ago(measured.age_ms)}`;
}

function search(parameters) {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = route("regions", { key: event.target.elements.key.value });
  };
  return h("form.search", { onsubmit, role: "search" },
    icon("search"),
    h("input", {
      id: "search", name: "key", type: "search", value: parameters.get("key"), maxlength: MAX_SEARCH_CHARACTERS,
      placeholder: "Find a key or a region id", "aria-label": "Find a key or a region id; \\xNN is a byte",
      autocomplete: "off", autocapitalize: "off", spellcheck: "false",
    }),
    h("kbd", null, "/"));
}

function matches(list) {
  const names = { id: "region id", raw: "raw key", txn: "transactional key" };
  const regions = list.matches.filter((it, at) => list.matches.findIndex(({ id }) => id === it.id) === at);
  const how = ({ id }) => list.matched_as.filter((_, at) => list.matches[at].id === id).map((it) => h("span.tag", null, names[it]));
  return card({ title: "Matches" }, regions.length
    ? regionTable(regions, (it) => h("div.badges.labels.found", null, h("small.muted", null, "Found as"), how(it)))
    : empty("No region has this key", "No leader has reported its range to placement."));
}

export const regions = {
  title: "Regions",
  actions: search,
  request(parameters) {
    const numbers = ["from", "store"].filter((name) => parameters.has(name));
    const query = numbers.map((name) => `${name}=${encodeURIComponent(parameters.get(name))}`);
    if (parameters.get("key")) query.push(`key=${encodeKey(parameters.get("key"))}`);
    return `regions?${query.join("&")}`;
  },
  render(list, status, parameters) {
    const [key, store, from] = ["key", "store", "from"].map((name) => parameters.get(name));
    const link = (text, target) => h("a.button", { href: route("regions", target) }, text);
    const actions = h("div.buttons", null,
      from ? link("First", { store }) : (key || store) && link("All regions"),
      list.next && link(`Next ${list.limit}`, { store, from: list.next }));
    const title = store ? `Regions on store ${store}` : from ? `Regions from region ${from} on` : key ? "Regions from this key on" : "All regions";
    const part = list.regions.length < list.total ? `${integer(list.regions.length)} of ` : "";
    const unknown = status.regions.holes ? "; not all have reported" : "";
    const note = `${part}${plural(list.total, "region")}, in the order of their ${store ? "ids" : "keys"}${unknown}`;
    const shown = list.faulty_count > list.faulty.length ? `, of which ${list.faulty.length} are shown` : "";
    return [
      key && matches(list),
      list.faulty.length > 0 && card({ title: "Need attention", note: plural(list.faulty_count, "region") + shown }, regionTable(list.faulty)),
      list.busiest.length > 0 && card({ title: "Busiest", note: "Averages between a region's last two reports, usually 10 s apart" }, regionTable(list.busiest)),
      card({ title, note, actions }, list.regions.length ? regionTable(list.regions) : empty("No regions", "No leader has reported one here.")),
    ];
  },
};

function replicaTable(replicas) {
  const newest = Math.max(0, ...replicas.map((it) => it.log?.last ?? 0));
  const index = (name) => (it) => (it.log ? integer(it.log[name]) : NONE);
  const progress = ({ progress, log }) => {
    if (progress?.snapshot_total) {
      const { snapshot_sent: sent, snapshot_total: total } = progress;
      return h("div.disk", null, meter(sent / total, "warning"), h("small.muted", null, `Snapshot: ${bytes(sent)} of ${bytes(total)}`));
    }
    // A new leader has no match index for a replica until that replica responds.
    const has = log?.last ?? progress?.matched;
    if (!has || !newest) return h("span.muted", null, "Unknown");
    const behind = Math.max(0, newest - has);
    const text = behind ? `${integer(behind)} ${behind === 1 ? "entry" : "entries"} behind` : "Has all entries";
    return h("div.disk", null, meter(has / newest, log ? "" : "warning"), h("small.muted", null, text));
  };
  const health = (it) => badge({ up: "good", pending: "notice", down: "warning" }[it.state], sentence(it.state));
  return table([
    ["Store", (it) => storeLink(it.store)],
    ["Address", (it) => h("span.mono.address", null, it.address), "wide"],
    ["Role", (it) => (it.role === "leader" ? badge("accent", "Leader") : sentence(it.role))],
    ["State", health],
    ["Progress", progress, "wide"],
    ["Flow", (it) => it.progress?.flow ?? NONE, "wide"],
    ["Term", index("term"), "number wide"],
    ["Last", index("last"), "number wide"],
    ["Committed", index("committed"), "number wide"],
    ["Applied", index("applied"), "number wide"],
  ], replicas, byId);
}

export const region = {
  title: (parameters) => `Region ${(parameters.get("id") ?? "").slice(0, 20)}`,
  parent: "regions",
  request: (parameters) => `region?id=${encodeURIComponent(parameters.get("id"))}`,
  render({ region, previous, next, reported_ms, operator, last_operator }) {
    const neighbour = (text, id) => id && h("a.button", { href: route("region", { id }) }, text);
    const actions = h("div.buttons", null, state(region), neighbour("Previous", previous), neighbour("Next", next));
    const operators = [operator, last_operator].filter(Boolean);
    return [
      card({ title: "Key range", note: `Epoch ${region.epoch}, reported ${ago(reported_ms)}`, actions },
        h("dl.bounds", null,
          h("dt", null, "From"), h("dd", null, bound(region.start)),
          h("dt", null, "Up to"), h("dd", null, bound(region.end)))),
      h("div.tiles", null,
        tile("Size", size(region.bytes), region.keys ? `About ${plural(region.keys, "key")}` : "As its leader estimates it"),
        tile("Requests a second", integer(region.requests), measuredInterval(region.measured)),
        tile("Read", byteRate(region.read_bytes), "From its leader"),
        tile("Written", byteRate(region.written_bytes), "To each replica")),
      card({ title: "Replicas", note: "Positions in the Raft log, as each store reports them" }, replicaTable(region.replicas)),
      card({ title: "Operators" }, operators.length
        ? operatorTable(operators)
        : empty("No recent operator", "Placement has not changed this region lately.")),
    ];
  },
};
