// Charts in plain SVG: what comes in above the line, what goes out below it, and small lines beside numbers.

import { h, s, rate, bytes, words } from "./dom.js";
import { protocolClass } from "./store.js";

const sum = (numbers) => numbers.reduce((all, one) => all + one, 0);

/** One point for each `size`, their mean. Groups begin at fixed points of time, so that the picture moves and does not flicker. */
function fewer(values, size, beats) {
  if (size <= 1) return values;
  const first = (size - ((beats - values.length) % size)) % size;
  const groups = first > 0 ? [values.slice(0, first)] : [];
  for (let at = first; at < values.length; at += size) groups.push(values.slice(at, at + size));
  return groups.map((group) => sum(group) / group.length);
}

/** The next number that is easy to read. */
function round(value) {
  if (value <= 0) return 1;
  const ten = 10 ** Math.floor(Math.log10(value));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map((step) => step * ten).find((step) => step >= value);
}

/** A line without axes. */
export function spark(values, beats, kind = "") {
  const few = fewer(values, Math.ceil(values.length / 90), beats);
  const most = Math.max(...few, 0.001);
  const at = (value, index) => `${((index / Math.max(1, few.length - 1)) * 100).toFixed(2)} ${(23 - (value / most) * 21).toFixed(2)}`;
  const line = few.length > 1 ? few.map(at).join("L") : "0 23L100 23";
  return s("svg", { class: `spark ${kind}`, viewBox: "0 0 100 24", preserveAspectRatio: "none", "aria-hidden": "true" },
    s("path", { class: "under", d: `M${line}L100 24L0 24Z` }), s("path", { class: "over", d: `M${line}` }));
}

/** How many points a chart has room for: a gateway that has just begun has not much to show yet. */
export const roomFor = (series, isDay) => {
  const longest = Math.max(0, ...series.map(({ values }) => values.length));
  return (isDay ? [60, 360, 1440] : [120, 360, 900]).find((points) => points >= longest) ?? longest;
};

/** Areas on top of each other, `up` above the line and `down` below it. */
export function mirror({ up, down, width, height, beats, unit, isBytes, step, points, label }) {
  const [left, right, bottom] = [3.6 * unit, 0.3 * unit, 1.5 * unit];
  const size = Math.ceil(points / Math.max(30, Math.floor((width - left) / 2)));
  const part = (series) => series.map((it) => ({ ...it, values: fewer(it.values, size, beats) }));
  const sides = [part(up), part(down)];
  const length = Math.ceil(points / size);
  const tops = sides.map((series) => {
    const totals = Array.from({ length }, (_, at) => sum(series.map(({ values }) => values[values.length - length + at] ?? 0)));
    return Math.max(0, ...totals);
  });
  // Headroom for the labels inside the chart.
  const top = round(Math.max(...tops) * 1.3);
  const middle = (height - bottom) / 2;
  const x = (index) => left + ((width - left - right) * index) / Math.max(1, length - 1);
  const y = (value, side) => middle + (side === 0 ? -1 : 1) * (value / top) * (middle - 0.6 * unit);
  const areas = sides.flatMap((series, side) => {
    const base = Array(length).fill(0);
    return series.map(({ name, values }) => {
      const under = base.map((value, index) => `${x(index).toFixed(1)} ${y(value, side).toFixed(1)}`).reverse();
      for (let index = 0; index < length; index += 1) base[index] += values[values.length - length + index] ?? 0;
      const over = base.map((value, index) => `${x(index).toFixed(1)} ${y(value, side).toFixed(1)}`);
      return s("path", { class: `area ${protocolClass(name)}`, "data-key": `${side} ${name}`, d: `M${over.join("L")}L${under.join("L")}Z` });
    });
  });
  const say = (value) => (isBytes ? bytes(value) : rate(value));
  const ticks = [[top, 0], [0, 0], [top, 1]].flatMap(([value, side]) => {
    const at = y(value, side);
    return [
      s("path", { class: value === 0 ? "axis" : "grid", d: `M${left} ${at.toFixed(1)}H${(width - right).toFixed(1)}` }),
      s("text", { class: "tick", x: left - 0.4 * unit, y: at + 0.3 * unit, "text-anchor": "end" }, say(value)),
    ];
  });
  const span = points * step;
  const times = (width < 28 * unit ? [0, 1] : span % 180 === 0 ? [0, 1 / 3, 2 / 3, 1] : [0, 0.5, 1]).map((share) => {
    const ago = Math.round((span * (1 - share)) / 60);
    const text = ago === 0 ? "now" : ago >= 120 ? `${Math.round(ago / 60)} h ago` : `${ago} min ago`;
    const anchor = share === 0 ? "start" : share === 1 ? "end" : "middle";
    return s("text", { class: "tick", x: left + (width - left - right) * share, y: height - 0.2 * unit, "text-anchor": anchor }, text);
  });
  return s("svg", { class: "chart", width, height, role: "img", "aria-label": label }, ticks, areas, times,
    s("text", { class: "side", x: left + 0.5 * unit, y: 1.5 * unit }, "received"),
    s("text", { class: "side", x: left + 0.5 * unit, y: height - bottom - 0.8 * unit }, "delivered"));
}

/** One bar of parts, as long as its sum beside the longest one. */
export function bar(parts, longest) {
  const all = sum(parts.map(([, value]) => value));
  return h("div", { class: "bar", style: { width: `${Math.max(1.5, (all / Math.max(1, longest)) * 100).toFixed(2)}%` } },
    parts.map(([name, value]) => h("span", { class: `part ${name}`, "data-key": name, title: `${name.replaceAll("_", " ")}: ${value}`, style: { "flex-grow": value } })));
}

export const legend = (names, label = words) => h("ul", { class: "legend" }, names.map((name) => h("li", { "data-key": name }, h("i", { class: protocolClass(name) }), label(name))));
