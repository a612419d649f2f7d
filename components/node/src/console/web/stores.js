// Stores and placement members.

import { h } from "./dom.js";
import { NONE, ago, bytes, integer, plural } from "./format.js";
import { byId, card, diskMeter, empty, memberTable, storeLink, storeState, table } from "./widgets.js";

function storeTable({ stores, regions }, traffic) {
  const labels = (it) => Object.entries(it.labels).map(([name, value]) => h("span.tag", null, `${name}=${value}`));
  const disk = (it) => it.capacity
    ? h("div.disk", null, diskMeter(it), h("small.muted", null, `${bytes(it.available)} free of ${bytes(it.capacity)}`))
    : NONE;
  const ofLeader = (cell) => (it) => (regions ? cell(it) : NONE);
  const isWell = (it) => it.state === "up" && !it.is_full && !it.is_slow;
  return table([
    ["Store", (it) => storeLink(it.id)],
    ["Address", (it) => [h("div.mono.address", null, it.address), h("div.badges.labels", null, labels(it))], "grow"],
    ["State", storeState],
    ["Leaders", (it) => integer(it.leaders), "number wide"],
    ["Replicas", (it) => integer(it.replicas), "number wide"],
    ["Data", ofLeader((it) => bytes(it.data_bytes)), "number wide"],
    ["Requests/s", (it) => (traffic?.stores ? integer(traffic.stores[it.id] ?? 0) : NONE), "number wide"],
    ["Disk", disk, "wide"],
    ["Version", (it) => it.version, "wide"],
    ["Heartbeat", ofLeader((it) => ago(it.silent_ms)), "number wide"],
  ], stores.toSorted((one, other) => isWell(one) - isWell(other)), byId);
}

export default {
  title: "Stores",
  worksWithoutLeader: true,
  request: () => "traffic",
  render(traffic, status) {
    const { stores, members, regions } = status;
    const note = regions
      ? `${plural(stores.length, "store")}, those that need attention first`
      : "Only the stores on this node and on the members that respond";
    const responding = members.filter((it) => it.responds).length;
    return [
      card({ title: "Stores", note },
        stores.length ? storeTable(status, traffic) : empty("No store is known", "A store appears when it has opened and joined.")),
      card({ title: "Placement members", note: `${responding} of ${members.length} respond; a majority elects the leader` },
        memberTable(members)),
    ];
  },
};
