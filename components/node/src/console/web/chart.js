// A line chart over time. Its model is `{ series, format, from, end, step, empty, isLogarithmic }`.
// The last value of each series is that of the time `end`.

import { Figure, clamp, h, svg, update } from "./dom.js";
import { NONE, clock, timeTicks } from "./format.js";

const MARGIN = { left: 54, right: 8, top: 10, bottom: 24 };

/** Round values from 0 up to at least `max`. */
function valueTicks(max) {
  const magnitude = 10 ** Math.floor(Math.log10(max / 4));
  const step = magnitude * [1, 2, 2.5, 5, 10].find((factor) => magnitude * factor * 4 >= max * 0.999);
  return Array.from({ length: Math.ceil(max / step - 1e-9) + 1 }, (_, at) => at * step);
}

/** The powers of ten around these values, at least three. */
function decadeTicks(values) {
  const exponents = values.filter(Boolean).map(Math.log10);
  const high = Math.ceil(Math.max(...exponents));
  const low = Math.min(Math.floor(Math.min(...exponents)), high - 2);
  return Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at));
}

/** The runs of points between missing values. */
function runs(points) {
  const found = [[]];
  for (const point of points) point ? found.at(-1).push(point) : found.push([]);
  return found.filter((run) => run.length);
}

class Chart extends Figure {
  /** The cursor is a time that has values. */
  #snap(time) {
    const { series, end, step } = this.model;
    const count = series[0].values.length;
    return count ? end - clamp(Math.round((end - time) / step), 0, count - 1) * step : null;
  }

  cursorAt(x) {
    const { from, end } = this.model;
    return this.#snap(from + ((x - MARGIN.left) / (this.clientWidth - MARGIN.left - MARGIN.right)) * (end - from));
  }

  cursorAfter(by) {
    return this.#snap(this.cursor == null ? this.model.end : this.cursor + by * this.model.step);
  }

  draw(width, height) {
    const { series, format, from, end, step, empty, isLogarithmic } = this.model;
    const [right, bottom] = [width - MARGIN.right, height - MARGIN.bottom];
    const all = series.flatMap(({ values }) => values);
    const max = Math.max(0, ...all);
    const ticks = max === 0 ? [0] : isLogarithmic ? decadeTicks(all) : valueTicks(max);
    const share = (value) => isLogarithmic && max > 0
      ? Math.max(0, Math.log10(value / ticks[0]) / (ticks.length - 1))
      : value / (ticks.at(-1) || 1);
    const x = (time) => MARGIN.left + ((time - from) / (end - from)) * (right - MARGIN.left);
    const y = (value) => bottom - share(value) * (bottom - MARGIN.top);

    const grid = ticks.map((value, at) => [
      svg("line", { class: at ? "grid" : "axis", x1: MARGIN.left, x2: right, y1: y(value), y2: y(value) }),
      svg("text", { x: MARGIN.left - 8, y: y(value) + 4, "text-anchor": "end" }, format(value)),
    ]);
    const times = timeTicks(from, end, (right - MARGIN.left) / 80).filter(([time]) => x(time) < width - 24);
    const axis = times.map(([time, label]) => [
      svg("line", { class: "axis", x1: x(time), x2: x(time), y1: bottom, y2: bottom + 4 }),
      svg("text", { x: x(time), y: height - 5, "text-anchor": "middle" }, label),
    ]);
    const lines = series.map(({ values, style, isFilled, isQuiet }) => {
      const point = (value, at) => value != null && [x(end - (values.length - 1 - at) * step), y(value)];
      const parts = max > 0 && !(isQuiet && !values.some(Boolean)) ? runs(values.map(point)) : [];
      // A run of one point is drawn as a dot, by the round cap of a line without length.
      const path = (run) => `M${run.map((it) => it.map((n) => n.toFixed(1))).join("L")}h0`;
      const area = (run) => `${path(run)}V${bottom}H${run[0][0].toFixed(1)}Z`;
      return svg("g", { class: style },
        isFilled && svg("path", { class: "area", d: parts.map(area).join("") }),
        svg("path", { class: "line", d: parts.map(path).join("") }));
    });

    const cursor = max > 0 && this.cursor != null ? this.#snap(this.cursor) : null;
    const valueOf = ({ values }) => values.at(-1 - (end - cursor) / step);
    const marks = cursor && [
      svg("line", { class: "cursor", x1: x(cursor), x2: x(cursor), y1: MARGIN.top, y2: bottom }),
      series.map((it) => valueOf(it) > 0 && svg("circle", { class: it.style, cx: x(cursor), cy: y(valueOf(it)), r: 3.5 })),
    ];
    const row = (it) => h("div.row", null, swatch(it), h("b", null, valueOf(it) == null ? NONE : format(valueOf(it))));
    update(this,
      svg("svg", { width, height, "aria-hidden": "true" }, svg("g", null, grid, axis), svg("g", null, lines), marks),
      max === 0 && h("p.blank", null, empty),
      cursor && this.tooltip(x(cursor), MARGIN.top, h("div.muted", null, clock(cursor)), series.map(row)));
  }
}

customElements.define("esker-chart", Chart);

const swatch = ({ name, style }) => h("span.swatch", null, h(`i.${style.replace(" ", ".")}`), name);

export function chart(label, model) {
  const description = `${label}. The arrow keys read the values.`;
  return [
    h("esker-chart", { model, tabindex: 0, role: "group", "aria-label": description }),
    h("div.legend", null, model.series.map(swatch)),
  ];
}
