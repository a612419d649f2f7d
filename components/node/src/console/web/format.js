// Numbers, sizes and times as text.

export const NONE = "–";

const digits = (value, count = 3) => String(Number(value.toPrecision(count)));

export const integer = (value) => Math.round(value).toLocaleString("en-US");

export const plural = (count, noun) => `${integer(count)} ${noun}${count === 1 ? "" : "s"}`;

export function compact(value) {
  if (value >= 999_500) return `${digits(value / 1e6)}M`;
  return value >= 999.5 ? `${digits(value / 1e3)}k` : digits(value);
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; value >= 1000 && unit < units.length - 1; unit++) value /= 1024;
  return `${digits(value, value < 1 ? 2 : 3)} ${units[unit]}`;
}

export const byteRate = (value) => `${bytes(value)}/s`;

export function latency(seconds) {
  if (seconds == null) return NONE;
  if (seconds === 0) return "0";
  if (seconds < 0.000_999_5) return `${digits(seconds * 1e6)} µs`;
  return seconds < 0.9995 ? `${digits(seconds * 1e3)} ms` : `${digits(seconds)} s`;
}

export function duration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const units = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1000, "s"]];
  const first = units.findIndex(([size]) => ms >= size);
  const [[size, name], smaller] = units.slice(first);
  const remainder = smaller && Math.floor((ms % size) / smaller[0]);
  return `${Math.floor(ms / size)} ${name}${remainder ? ` ${remainder} ${smaller[1]}` : ""}`;
}

export const ago = (ms) => (ms < 1000 ? "just now" : `${duration(ms)} ago`);

export function clock(ms, withSeconds = true) {
  const time = new Date(ms);
  const parts = [time.getHours(), time.getMinutes(), ...(withSeconds ? [time.getSeconds()] : [])];
  return parts.map((part) => String(part).padStart(2, "0")).join(":");
}

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** A range's bound as plain text. */
export function boundText({ kind, text }) {
  return { min: "(start)", max: "(end)", top: "(top)", txn: `${text} (txn)` }[kind] ?? text;
}

/** Round times between two others, about `count` of them, each with its label. */
export function timeTicks(from, to, count) {
  const steps = [10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200].map((seconds) => seconds * 1000);
  const step = steps.find((it) => (to - from) / it <= count) ?? steps.at(-1);
  const ticks = [];
  for (let at = Math.ceil(from / step) * step; at <= to; at += step) ticks.push([at, clock(at, step < 60_000)]);
  return ticks;
}
