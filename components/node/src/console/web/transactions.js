// Transactions: the safe point, what holds it back, and the oldest locks.

import { h } from "./dom.js";
import { NONE, ago, clock, duration, integer, plural, sentence } from "./format.js";
import { bound, card, command, empty, icon, table, tile } from "./widgets.js";

/** A lock older than this gets a hint on how to resolve it. */
const OLD_LOCK_MS = 60_000;

const key = (text) => bound({ kind: "raw", text });
const timestamp = ({ ts }) => h("span.mono", null, ts);

function collection({ life_time_ms: lifeTime, safe_point: point, held_by: holder }) {
  if (!lifeTime) return "Automatic collection is off";
  if (holder) return "Collection is held back";
  return point ? "Collected automatically" : "Collection has not begun";
}

/** The text to show when the list of locks is empty. */
const noLocks = ({ stores_missing }) => (stores_missing ? "None on the stores that respond" : "No key is locked");

function lockCard(view, { members }) {
  const { locks, stores_missing, max_listed } = view;
  const more = locks.length >= max_listed ? `; only the ${max_listed} oldest are listed` : "";
  const missing = stores_missing ? `; ${plural(stores_missing, "store")} did not respond` : "";
  const leader = members.find((it) => it.leads)?.address;
  const hint = leader && locks[0]?.start.age_ms > OLD_LOCK_MS && h("div.hint", null,
    h("p.muted", null, "Readers resolve the locks of dead transactions. To resolve all that have expired now:"),
    command(`esker txn locks --resolve --placement ${leader}`));
  return card({ title: "Oldest locks", note: `Of transactions that have not finished${more}${missing}` }, hint, locks.length
    ? table([
      ["Key", (it) => key(it.key), "grow"],
      ["Primary", (it) => key(it.primary), "wide"],
      ["Start timestamp", (it) => timestamp(it.start), "wide"],
      ["Time to live", (it) => duration(it.ttl_ms), "number wide fixed"],
      ["Age", (it) => duration(it.start.age_ms), "number fixed"],
    ], locks)
    : empty("No locks", `${noLocks(view)}.`));
}

export default {
  title: "Transactions",
  request: () => "transactions",
  render(view, status) {
    const { safe_point: point, life_time_ms: lifeTime, held_by: holder, barriers, barrier_count, locks } = view;
    const oldest = locks[0]?.start.age_ms;
    return [
      h("div.tiles", null,
        tile("Safe point", point ? ago(point.age_ms) : NONE, point ? timestamp(point) : "Nothing was collected yet"),
        tile("Versions are kept for", lifeTime ? duration(lifeTime) : "Ever", collection(view)),
        tile("Barriers", integer(barrier_count), barriers.length ? `The oldest: ${ago(barriers[0].point.age_ms)}` : "None holds collection back"),
        tile("Oldest lock", oldest == null ? NONE : duration(oldest), locks.length ? `Since ${clock(locks[0].start.at_ms)}` : noLocks(view))),
      holder && h("p.banner.notice", null, icon("notice"), h("span", null, h("b", null, "The safe point is held back. "), `${sentence(holder)}.`)),
      card({ title: "Barriers", note: "Points that garbage collection does not pass, set by backups and long reads" }, barriers.length
        ? table([
          ["Name", (it) => key(it.name), "grow"],
          ["Timestamp", (it) => timestamp(it.point), "wide"],
          ["Expires", (it) => (it.ttl_s == null ? "Never" : `in ${duration(it.ttl_s * 1000)}`), "number fixed"],
          ["Age", (it) => duration(it.point.age_ms), "number fixed"],
        ], barriers)
        : empty("No barriers", "No service has set one.")),
      lockCard(view, status),
    ];
  },
};
