// SVG charts: area charts over time, sparklines and stacked bars.

import { h, s, compact, duration, humanize } from "./dom.js";
import { addSeries, protocolClass, sum } from "./store.js";

/** The ways to combine several points into one. */
const COMBINE = {
  mean: (values) => sum(values) / values.length,
  max: (values) => Math.max(...values),
  sum,
};

/** Combines groups of `size` points. Groups are aligned to fixed times to avoid flicker. */
function downsample(values, size, sampleCount, combine = "mean") {
  if (size <= 1 || values.length === 0) return values;
  const first = (size - ((sampleCount - values.length) % size)) % size;
  const groups = first > 0 ? [values.slice(0, first)] : [];
  for (let index = first; index < values.length; index += size)
    groups.push(values.slice(index, index + size));
  return groups.map(COMBINE[combine]);
}

/**
 * Returns the highest value that the axis must show. That is the maximum, unless a few points are
 * so far above the rest that they would flatten it, as when a backlog drains.
 */
export function scaleTop(values) {
  const sorted = values.filter((value) => value > 0).sort((a, b) => b - a);
  const few = Math.min(Math.max(3, Math.ceil(sorted.length / 20)), Math.floor((sorted.length - 1) / 2));
  const highest = sorted[0] ?? 0;
  const usual = sorted[few] ?? 0;
  return highest > 4 * usual ? 2 * usual : highest;
}

/** Rounds up to a round number for the axis. */
function niceCeiling(value) {
  if (value <= 0) return 1;
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10]
    .map((step) => step * magnitude)
    .find((step) => step >= value);
}

/** Draws a small line chart without axes. */
export function sparkline(values, sampleCount, kind = "") {
  const samples = downsample(values, Math.ceil(values.length / 90), sampleCount);
  const max = Math.max(scaleTop(samples), 0.001);
  const point = (value, index) =>
    `${((index / Math.max(1, samples.length - 1)) * 100).toFixed(2)} ${(23 - Math.min(1, value / max) * 21).toFixed(2)}`;
  const line = samples.length > 1 ? samples.map(point).join("L") : "0 23L100 23";
  return s(
    "svg",
    {
      class: `spark ${kind}`,
      viewBox: "0 0 100 24",
      preserveAspectRatio: "none",
      "aria-hidden": "true",
    },
    s("path", { class: "spark-area", d: `M${line}L100 24L0 24Z` }),
    s("path", { class: "spark-line", d: `M${line}` }),
  );
}

/** Returns the number of points on the time axis, which grows with the available history. */
export const chartPoints = (available, isDay) =>
  (isDay ? [60, 360, 1440] : [120, 360, 900]).find((points) => points >= available) ?? available;

/**
 * Draws stacked areas. Each of the `sides` is `{title, series}`, and a second one is drawn below the
 * axis. A peak above the scale is cut off, and labeled with its value. Only the last `known` of the
 * `points` have been measured.
 */
export function areaChart({
  sides,
  width,
  height,
  sampleCount,
  unit,
  step,
  points,
  known,
  label,
  format = compact,
  combine = "mean",
}) {
  const [left, right, bottom] = [3.6 * unit, 0.3 * unit, 1.5 * unit];
  const size = Math.ceil(points / Math.max(30, Math.floor((width - left) / 2)));
  const length = Math.ceil(points / size);
  // Each layer of a stack includes those below it.
  const stacks = sides.map(({ series }) => {
    let top = Array(length).fill(0);
    return series.map(({ name, values }) => {
      const base = top;
      top = addSeries(base, downsample(values, size, sampleCount, combine).slice(-length));
      return { name, base, top };
    });
  });
  const totals = stacks.map((layers) => layers.at(-1)?.top ?? []);
  // Headroom for the labels inside the chart. On the axis of a count, one message must look small.
  const least = combine === "mean" ? 0 : 10;
  const top = niceCeiling(Math.max(least, Math.max(...totals.map(scaleTop)) * 1.3));
  const axis = (height - bottom) / sides.length;
  const x = (index) => left + ((width - left - right) * index) / length;
  const y = (value, side) =>
    axis + (side === 0 ? -1 : 1) * Math.min(1, value / top) * (axis - 0.6 * unit);
  const corners = (values, side) =>
    values.flatMap((value, index) =>
      [index, index + 1].map((edge) => `${x(edge).toFixed(1)} ${y(value, side).toFixed(1)}`),
    );
  const areas = stacks.flatMap((layers, side) =>
    layers.map((layer) =>
      s("path", {
        class: `area ${protocolClass(layer.name)}`,
        "data-key": `${side} ${layer.name}`,
        d: `M${[...corners(layer.top, side), ...corners(layer.base, side).reverse()].join("L")}Z`,
      }),
    ),
  );
  const peaks = totals.map((values, side) => {
    const peak = Math.max(0, ...values);
    if (peak <= top) return null;
    const index = values.indexOf(peak);
    // The label stays clear of the side's title, and within the chart.
    const isLeft = index > length * 0.6;
    const place = {
      x: isLeft ? x(index) - 0.3 * unit : Math.max(x(index + 1) + 0.3 * unit, left + 5.5 * unit),
      y: y(top, side) + (side === 0 ? 0.9 : -0.3) * unit,
      "text-anchor": isLeft ? "end" : "start",
    };
    return s("text", { class: "peak", ...place }, `peak ${format(peak)}`);
  });
  const levels = [[0, 0], ...sides.map((_, side) => [top, side])];
  const ticks = levels.flatMap(([value, side]) => {
    const level = y(value, side);
    return [
      s("path", {
        class: value === 0 ? "axis" : "grid",
        d: `M${left} ${level.toFixed(1)}H${(width - right).toFixed(1)}`,
      }),
      s(
        "text",
        { class: "tick", x: left - 0.4 * unit, y: level + 0.3 * unit, "text-anchor": "end" },
        format(value),
      ),
    ];
  });
  const titles = sides.map(({ title }, side) =>
    s(
      "text",
      { class: "side", x: left + 0.5 * unit, y: side === 0 ? 1.5 * unit : height - bottom - 0.9 * unit },
      combine === "sum" ? `per ${duration(size * step)}` : (title ?? ""),
    ),
  );
  // The history is kept in memory, so an empty stretch before the start does not mean zero.
  const unknownWidth = (width - left - right) * Math.max(0, 1 - known / points);
  const unknown = s(
    "g",
    { class: "unknown" },
    s("rect", { x: left, y: 0, width: unknownWidth, height: height - bottom }),
    unknownWidth > 4.5 * unit &&
      s("text", { x: left + unknownWidth / 2, y: (height - bottom) * 0.35, "text-anchor": "middle" }, "no data"),
  );
  const span = points * step;
  const times = (
    width < 20 * unit ? [0, 1] : span % 180 === 0 ? [0, 1 / 3, 2 / 3, 1] : [0, 0.5, 1]
  ).map((share) => {
    const ago = Math.round((span * (1 - share)) / 60);
    const text =
      ago === 0 ? "now" : ago >= 120 ? `${Math.round(ago / 60)} h ago` : `${ago} min ago`;
    const anchor = share === 0 ? "start" : share === 1 ? "end" : "middle";
    return s(
      "text",
      {
        class: "tick",
        x: left + (width - left - right) * share,
        y: height - 0.2 * unit,
        "text-anchor": anchor,
      },
      text,
    );
  });
  return s(
    "svg",
    { class: "chart", width, height, role: "img", "aria-label": label },
    ticks,
    unknown,
    areas,
    times,
    titles,
    peaks,
  );
}

/** Draws a stacked bar whose length is its total relative to `longest`. */
export function bar(parts, longest) {
  const all = sum(parts.map(([, value]) => value));
  return h(
    "div",
    {
      class: "bar",
      style: { width: `${Math.max(1.5, (all / Math.max(1, longest)) * 100).toFixed(2)}%` },
    },
    parts.map(([name, value]) =>
      h("span", {
        class: `part ${name}`,
        "data-key": name,
        title: `${name.replaceAll("_", " ")}: ${value}`,
        style: { "flex-grow": value },
      }),
    ),
  );
}

export const legend = (names, label = humanize) =>
  h(
    "ul",
    { class: "legend" },
    names.map((name) =>
      h("li", { "data-key": name }, h("i", { class: protocolClass(name) }), label(name)),
    ),
  );
