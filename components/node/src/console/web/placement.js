// What placement is doing and why: operators, schedulers and settings.

import { h } from "./dom.js";
import { integer, plural, sentence } from "./format.js";
import { badge, card, empty, operatorTable, route, table } from "./widgets.js";

/** How many operators are shown until the user asks for the rest. */
const MAX_SHOWN = 8;
/** The problems that mean that placement still has work, even if no operator runs. */
const UNFINISHED_WORK = [
  "regions_unavailable", "ranges_unknown", "learning", "repairs_off", "drain_blocked", "under_replicated", "rule_unmet", "shared_host", "draining",
];

function operators(list) {
  const more = list.slice(MAX_SHOWN);
  return [
    operatorTable(list.slice(0, MAX_SHOWN)),
    more.length > 0 && h("details", null, h("summary", null, `${more.length} more`), operatorTable(more)),
  ];
}

function withoutOperators({ problems }) {
  const waiting = problems.find((it) => UNFINISHED_WORK.includes(it.kind));
  return waiting
    ? empty("No operator runs", `${sentence(waiting.message)}. `, h("a", { href: route("") }, "See what to do"))
    : empty("Nothing to do", "No region is being repaired, moved, split or merged.");
}

function settingTable(settings) {
  return table([
    ["Setting", (it) => h("span.mono", null, it.name)],
    ["Value", (it) => (it.value === it.default ? integer(it.value) : h("b", null, integer(it.value))), "number"],
    ["Default", (it) => integer(it.default), "number wide"],
    ["Meaning", (it) => h("span.muted", null, sentence(it.description)), "grow wide"],
  ], settings);
}

export default {
  title: "Placement",
  request: () => "placement",
  render({ running, running_count, finished, schedulers, settings }, status) {
    const changed = settings.filter((it) => it.value !== it.default);
    const shown = running_count > running.length ? `, of which ${running.length} are listed` : "";
    return [
      card({ title: "In progress", note: running_count > 0 && plural(running_count, "operator") + shown },
        running.length ? operators(running) : withoutOperators(status)),
      card({ title: "Recently finished", note: finished.length > 0 && "The latest first" },
        finished.length ? operators(finished) : empty("No recent operator", "No operator has finished recently under this leader.")),
      card({ title: "Schedulers", note: "Repairs run even while schedulers are paused" }, table([
        ["Scheduler", (it) => h("span.mono", null, it.name)],
        ["State", (it) => (it.is_paused ? badge("warning", "Paused") : badge("good", "Running"))],
        ["Purpose", (it) => h("span.muted", null, sentence(it.purpose)), "grow wide"],
      ], schedulers)),
      card({ title: "Cluster settings", note: changed.length ? "Those that differ from their defaults" : "All have their defaults" },
        changed.length > 0 && settingTable(changed),
        h("details", null, h("summary", null, `All ${settings.length} settings`), settingTable(settings))),
    ];
  },
};
