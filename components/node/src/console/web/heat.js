// The heat map: time to the right, keys downwards, and colour for traffic.
//
// A cell is `[first row, row after its last, rate]`. A column has cells only where there was traffic.

import { Figure, clamp, h, svg, update } from "./dom.js";
import { boundText, byteRate, clock, compact, timeTicks } from "./format.js";
import { bound, card, choice, empty, keyRange, route, table } from "./widgets.js";

const perSecond = (value) => `${compact(value)}/s`;
const METRICS = [
  ["requests", "Requests", perSecond],
  ["read_bytes", "Bytes read", byteRate],
  ["written_bytes", "Bytes written", byteRate],
  ["read_keys", "Keys read", perSecond],
  ["written_keys", "Keys written", perSecond],
];
const PERIODS = [["15", "15 min"], ["60", "1 hour"], ["360", "6 hours"]];
/** The period that the first column covers. */
const SAMPLE_MS = 10_000;
const AXIS_HEIGHT = 24;
const LABEL_HEIGHT = 26;
const CHARACTER_WIDTH = 6.7;
/** The colours `--heat-0` and so on of the style sheet. */
const RAMP_STOPS = 6;
const MAX_HOTTEST = 5;

const selected = (options, value, fallback) => options.find(([it]) => it === value) ?? options[fallback];
const selection = (parameters) => [selected(METRICS, parameters.get("metric"), 0), selected(PERIODS, parameters.get("minutes"), 1)];
const label = (row) => row.text || boundText(row);
const boundAt = (rows, row) => rows[row] ?? { kind: "max" };
const hottestFirst = (cells) => cells.toSorted((one, other) => other[2] - one[2]);

/** The address of the region that has a cell's keys now, or of the list of its parts if it has been split. */
function regionRoute({ regions }, [first, end]) {
  if (!regions[first]) return route("regions");
  const [id, regionEnd] = regions[first];
  return end <= regionEnd ? route("region", { id }) : route("regions", { from: id });
}

/** Keeps both ends of a text, because neighbouring keys often differ only in the last characters. */
function shorten(text, length) {
  const head = Math.floor(length / 3);
  return text.length <= length ? text : `${text.slice(0, head)}…${text.slice(head + 1 - length)}`;
}

class HeatMap extends Figure {
  #canvas = h("canvas");
  #overlay = h("div");
  #painted = [];

  constructor() {
    super();
    const open = (cursor) => {
      if (cursor) location.hash = regionRoute(this.model, this.#locate(cursor).cell);
    };
    this.addEventListener("click", (event) => open(this.cursorOf(event)));
    this.addEventListener("keydown", (event) => event.key === "Enter" && open(this.cursor ?? this.cursorAfter(0, 0)));
  }

  #layout() {
    const { times_ms: times, rows } = this.model;
    const longest = Math.max(...rows.map((row) => label(row).length));
    const left = Math.min(Math.ceil(longest * CHARACTER_WIDTH) + 24, this.clientWidth < 560 ? 96 : 200);
    const [width, height] = [this.clientWidth - left, this.clientHeight - AXIS_HEIGHT];
    const [from, to] = [times[0] - SAMPLE_MS, times.at(-1)];
    const x = (time) => Math.round(((time - from) / (to - from)) * width);
    return { left, width, height, from, to, x, edge: (column) => x(times[column - 1] ?? from), y: (row) => Math.round((row / rows.length) * height) };
  }

  /** The cursor is a time and a row. A column's number would change as old columns are dropped. */
  cursorAt(pointerX, pointerY) {
    const { left, height, x } = this.#layout();
    if (pointerX < left || pointerY < 0 || pointerY >= height) return null;
    const time = this.model.times_ms.find((it) => x(it) >= pointerX - left);
    return time == null ? null : [time, Math.floor((pointerY / height) * this.model.rows.length)];
  }

  /** The cursor begins at the hottest cell of the latest column that has traffic. */
  cursorAfter(right, down) {
    const { cells, times_ms: times, rows } = this.model;
    if (!this.cursor) {
      const column = cells.findLastIndex((it) => it.length);
      return [times[column], hottestFirst(cells[column])[0][0]];
    }
    const { column, cell: [first, end] } = this.#locate(this.cursor);
    const row = down > 0 ? end - 1 + down : down < 0 ? first + down : this.cursor[1];
    return [times[clamp(column + right, 0, times.length - 1)], clamp(row, 0, rows.length - 1)];
  }

  /** The column and the cell at a cursor. */
  #locate([time, wantedRow]) {
    const { cells, times_ms: times, rows } = this.model;
    const [column, row] = [times.findIndex((it) => it >= Math.min(time, times.at(-1))), Math.min(wantedRow, rows.length - 1)];
    return { column, cell: cells[column].find(([first, end]) => first <= row && row < end) ?? [row, row + 1, 0] };
  }

  /** The colour of a share of the highest value. The square root keeps lesser traffic visible. */
  #ramp() {
    const stops = Array.from({ length: RAMP_STOPS }, (_, stop) => {
      this.#canvas.style.color = `var(--heat-${stop})`;
      return getComputedStyle(this.#canvas).color.match(/[\d.]+/g).map(Number);
    });
    return (share) => {
      const position = Math.sqrt(share) * (RAMP_STOPS - 1);
      const low = Math.min(Math.floor(position), RAMP_STOPS - 2);
      return `rgb(${stops[low].map((part, at) => Math.round(part + (stops[low + 1][at] - part) * (position - low)))})`;
    };
  }

  #paint({ left, width, height, edge, y }) {
    const [canvas, colour, scale] = [this.#canvas, this.#ramp(), Math.ceil(devicePixelRatio)];
    const inputs = [this.model, width, height, colour(0)];
    if (inputs.every((input, at) => input === this.#painted[at])) return;
    this.#painted = inputs;
    Object.assign(canvas, { width: width * scale, height: height * scale });
    Object.assign(canvas.style, { left: `${left}px`, width: `${width}px`, height: `${height}px` });
    const context = canvas.getContext("2d");
    context.scale(scale, scale);
    context.fillStyle = colour(0);
    context.fillRect(0, 0, width, height);
    this.model.cells.forEach((cells, column) => cells.forEach(([first, end, rate]) => {
      context.fillStyle = colour(rate / this.model.max);
      context.fillRect(edge(column), y(first), edge(column + 1) - edge(column), y(end) - y(first));
    }));
  }

  draw(fullWidth, fullHeight) {
    if (!this.firstChild) this.append(this.#canvas, this.#overlay);
    const { rows, times_ms: times, format } = this.model;
    const layout = this.#layout();
    const { left, width, height, from, to, x, y, edge } = layout;
    this.#paint(layout);
    const every = Math.ceil(LABEL_HEIGHT / (height / rows.length));
    const keys = rows.map((row, at) => at % every === 0 && y(at) < height - 12 && [
      svg("line", { class: "axis", x1: left - 5, x2: left, y1: y(at) + 0.5, y2: y(at) + 0.5 }),
      svg("text", { class: "mono", x: left - 9, y: y(at) + 4, "text-anchor": "end" },
        shorten(label(row), Math.floor((left - 12) / CHARACTER_WIDTH))),
    ]);
    const axis = timeTicks(from, to, width / 90).filter(([time]) => x(time) < width - 24).map(([time, text]) => [
      svg("line", { class: "axis", x1: left + x(time), x2: left + x(time), y1: height, y2: height + 4 }),
      svg("text", { x: left + x(time), y: fullHeight - 5, "text-anchor": "middle" }, text),
    ]);
    let [frame, tooltip] = [null, null];
    if (this.cursor) {
      const { column, cell: [first, end, rate] } = this.#locate(this.cursor);
      const [cellX, cellWidth] = [left + edge(column), edge(column + 1) - edge(column)];
      frame = svg("rect", { class: "frame", x: cellX, y: y(first), width: cellWidth, height: y(end) - y(first) });
      tooltip = this.tooltip(cellX + (cellX > fullWidth / 2 ? 0 : cellWidth), Math.min(y(first), height - 96),
        h("div.row", null, h("b", null, format(rate)), h("span.muted", null, clock(times[column]))),
        h("div.row", null, h("span.muted", null, "From"), bound(rows[first])),
        h("div.row", null, h("span.muted", null, "Up to"), bound(boundAt(rows, end))));
    }
    update(this.#overlay, svg("svg", { width: fullWidth, height: fullHeight, "aria-hidden": "true" }, svg("g", null, keys, axis), frame), tooltip);
  }
}

customElements.define("esker-heat", HeatMap);

function hottest(heat, name, format) {
  const { rows, cells, times_ms: times } = heat;
  const total = cells.at(-1).reduce((sum, cell) => sum + cell[2], 0);
  const top = hottestFirst(cells.at(-1)).slice(0, MAX_HOTTEST);
  return top.length > 0 && card({ title: "Hottest ranges", note: `In the latest column, of ${clock(times.at(-1))}` }, table([
    ["Keys", ([first, end]) => keyRange(rows[first], boundAt(rows, end)), "grow"],
    [name, (cell) => format(cell[2]), "number"],
    ["Share", (cell) => `${Math.round((100 * cell[2]) / total)} %`, "number fixed"],
    ["Region", (cell) => h("a", { href: regionRoute(heat, cell) }, "Show"), "number"],
  ], top, (cell) => regionRoute(heat, cell)));
}

export default {
  title: "Heat map",
  request(parameters) {
    const [[metric], [minutes]] = selection(parameters);
    return `heat?metric=${metric}&minutes=${minutes}`;
  },
  actions(parameters) {
    const [[metric], [minutes]] = selection(parameters);
    return [
      choice("Figure", METRICS, metric, (it) => route("heat", { metric: it, minutes })),
      choice("Period", PERIODS, minutes, (it) => route("heat", { metric, minutes: it })),
    ];
  },
  render(heat, _, parameters) {
    const [[, name, format]] = selection(parameters);
    const max = Math.max(0, ...heat.cells.map((cells) => Math.max(0, ...cells.map((cell) => cell[2]))));
    const title = `${name} by key range`;
    const note = "A line is a hot range; a diagonal is access in key order. A cell leads to its region. The history starts anew with each placement leader.";
    if (!max) {
      return card({ title, note }, empty("No traffic in this period",
        "A column is sampled every ten seconds. ", h("code", null, "esker ycsb all --workload a"), " makes some load."));
    }
    const scale = h("div.scale", null, h("span.ramp"), h("div", null, [0, max / 4, max].map((it) => h("span", null, format(it)))));
    const description = `${title}. The arrow keys read the cells, and Enter opens the region.`;
    return [
      card({ title, note, actions: scale }, h("esker-heat", { model: { ...heat, max, format }, tabindex: 0, role: "group", "aria-label": description })),
      hottest(heat, name, format),
    ];
  },
};
