// What placement is doing and why: operators, schedulers and settings.

import { h } from "./dom.js";
import { integer, plural, sentence } from "./format.js";
import { badge, card, empty, operatorTable, table } from "./widgets.js";

/** Operators that are shown before the others are asked for. */
const MAX_SHOWN = 8;

function operators(list) {
  const more = list.slice(MAX_SHOWN);
  return [
    operatorTable(list.slice(0, MAX_SHOWN)),
    more.length > 0 && h("details", null, h("summary", null, `${more.length} more`), operatorTable(more)),
  ];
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
  render({ running, running_count, finished, schedulers, settings }) {
    const changed = settings.filter((it) => it.value !== it.default);
    const shown = running_count > running.length ? `, of which ${running.length} are listed` : "";
    return [
      card({ title: "In progress", note: running_count > 0 && plural(running_count, "operator") + shown },
        running.length ? operators(running) : empty("Nothing to do", "No region is being repaired, moved, split or merged.")),
      card({ title: "Recently finished", note: finished.length > 0 && "The latest first" },
        finished.length ? operators(finished) : empty("No recent operator", "None has ended lately under this leader.")),
      card({ title: "Schedulers", note: "Repairs run whatever is paused" }, table([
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
