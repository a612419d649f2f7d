// The overview: the verdict and its remedies, throughput, latency and capacity.

import { chart } from "./chart.js";
import { h } from "./dom.js";
import { NONE, bytes, compact, integer, latency, plural, sentence } from "./format.js";
import { card, choice, command, diskMeter, empty, icon, memberTable, route, storeLink, tile, usedShare } from "./widgets.js";

const PERIODS = [["5", "5 min"], ["15", "15 min"], ["60", "1 hour"]];
/** The shortest time axis, for a cluster that has just started. */
const MIN_SPAN_MS = 60_000;
/** How many of the fullest disks are listed. */
const MAX_DISKS = 5;

export const TONES = { healthy: "good", degraded: "warning", unavailable: "critical" };

const period = (parameters) => PERIODS.find(([it]) => it === parameters.get("minutes"))?.[0] ?? "60";

function verdict(status) {
  const tone = TONES[status.verdict];
  const problem = (it) => h(`li.${it.severity}`, { "data-key": it.kind },
    icon(it.severity),
    h("div", null, h("b", null, sentence(it.message)), h("p.muted", null, it.remedy), it.command && command(it.command)));
  return h(`section.card.verdict.${tone}`, null,
    h("div.headline", null, icon(tone), h("h2", { id: "verdict" }, status.summary)),
    status.problems.length > 0 && h("ul.problems", null, status.problems.map(problem)));
}

function tiles({ regions, stores }, traffic) {
  const last = (name) => traffic?.[name].at(-1);
  const [reads, writes] = [last("reads"), last("writes")];
  const live = stores.filter((it) => it.state === "up" || it.state === "draining").length;
  const faults = regions && [
    regions.holes && "Not all have reported",
    regions.unavailable && `${integer(regions.unavailable)} unavailable`,
    regions.under_replicated && `${integer(regions.under_replicated)} under-replicated`,
  ].filter(Boolean).join(", ");
  const scope = traffic?.scope === "node" ? " on this node" : "";
  const replicas = plural(stores.reduce((sum, it) => sum + it.replicas, 0), "replica");
  const unknown = "Unknown without a leader";
  return h("div.tiles", null,
    tile("Requests a second", reads == null ? NONE : integer(reads + writes),
      reads == null ? "No sample yet" : `${compact(reads)} reads, ${compact(writes)} writes${scope}`),
    tile("Write latency, p99", latency(last("write_p99")),
      last("read_p99") == null ? "No reads" : `Reads: ${latency(last("read_p99"))}`),
    regions
      ? tile("Stores up", `${live} of ${stores.length}`, regions.holes ? `${replicas} reported` : replicas)
      : tile("Stores up", NONE, unknown),
    regions
      ? tile("Regions", integer(regions.total), faults || "All fully replicated")
      : tile("Regions", NONE, unknown));
}

function charts(traffic, minutes) {
  const step = traffic?.step_ms ?? 5000;
  const end = traffic?.end_ms ?? Date.now();
  const values = (name) => traffic?.[name].slice((-minutes * 60_000) / step) ?? [];
  const span = Math.max(MIN_SPAN_MS, (values("reads").length - 1) * step);
  const common = { from: end - span, end, step, empty: traffic ? "No requests in this period" : "Loading…" };
  const scope = traffic?.scope === "node" ? "of this node alone" : "of all stores";
  return h("div.pair", null,
    card({ title: "Throughput", note: `Requests a second, ${scope}` }, chart("Throughput", {
      ...common,
      format: compact,
      series: [
        { name: "Reads", style: "read", values: values("reads"), isFilled: true },
        { name: "Writes", style: "write", values: values("writes"), isFilled: true },
        { name: "Errors", style: "error", values: values("errors"), isQuiet: true },
      ],
    })),
    card({ title: "Latency", note: `Time in the server, ${scope}` }, chart("Latency", {
      ...common,
      format: latency,
      isLogarithmic: true,
      series: [
        { name: "Read p99", style: "read", values: values("read_p99") },
        { name: "Read p50", style: "read dashed", values: values("read_p50") },
        { name: "Write p99", style: "write", values: values("write_p99") },
        { name: "Write p50", style: "write dashed", values: values("write_p50") },
      ],
    })));
}

function capacity({ disks = [], stores, regions }) {
  if (!disks.length) return card({ title: "Capacity" }, empty("No disk is known", "Stores report theirs every five seconds."));
  const percent = (disk) => Math.round(100 * usedShare(disk));
  const fullest = disks.toSorted((one, other) => percent(other) - percent(one)).slice(0, MAX_DISKS);
  const sum = (name) => disks.reduce((total, it) => total + it[name], 0);
  const data = regions && !regions.holes ? `; ${bytes(regions.data_bytes)} of data before replication` : "";
  const disk = (it) => h("li", { "data-key": it.stores[0] },
    h("span", null, it.stores.length > 1 ? "Stores " : "Store ", it.stores.map((id, at) => [at > 0 && ", ", storeLink(id)])),
    diskMeter(it, stores.filter(({ id }) => it.stores.includes(id))),
    h("span.muted", null, `${bytes(it.available)} free`));
  const actions = disks.length > MAX_DISKS && h("a", { href: route("stores") }, "All stores");
  const note = `${bytes(sum("available"))} free of ${bytes(sum("capacity"))} on ${plural(disks.length, "disk")}${data}`;
  return card({ title: "Capacity", note, actions }, h("ul.disks", null, fullest.map(disk)));
}

export default {
  title: "Overview",
  worksWithoutLeader: true,
  request: () => "traffic",
  actions: (parameters) => choice("Period", PERIODS, period(parameters), (minutes) => route("", { minutes })),
  render: (traffic, status, parameters) => [
    verdict(status),
    tiles(status, traffic),
    charts(traffic, Number(period(parameters))),
    h("div.pair", null,
      capacity(status),
      card({ title: "Placement members" }, memberTable(status.members))),
  ],
};
