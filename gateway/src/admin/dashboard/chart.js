// SVG charts: a mirrored area chart of received and delivered traffic, sparklines and stacked bars.

import { h, s, rate, bytes, humanize } from "./dom.js";
import { protocolClass } from "./store.js";

const sum = (numbers) => numbers.reduce((all, number) => all + number, 0);

/** Averages groups of `size` points. Groups are aligned to fixed times to avoid flicker. */
function downsample(values, size, sampleCount) {
  if (size <= 1) return values;
  const first = (size - ((sampleCount - values.length) % size)) % size;
  const groups = first > 0 ? [values.slice(0, first)] : [];
  for (let index = first; index < values.length; index += size)
    groups.push(values.slice(index, index + size));
  return groups.map((group) => sum(group) / group.length);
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
  const max = Math.max(...samples, 0.001);
  const point = (value, index) =>
    `${((index / Math.max(1, samples.length - 1)) * 100).toFixed(2)} ${(23 - (value / max) * 21).toFixed(2)}`;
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
export const chartPoints = (series, isDay) => {
  const longest = Math.max(0, ...series.map(({ values }) => values.length));
  return (isDay ? [60, 360, 1440] : [120, 360, 900]).find((points) => points >= longest) ?? longest;
};

/** Draws stacked areas, with the `up` series above the axis and the `down` series below it. */
export function mirroredChart({
  up,
  down,
  width,
  height,
  sampleCount,
  unit,
  isBytes,
  step,
  points,
  label,
}) {
  const [left, right, bottom] = [3.6 * unit, 0.3 * unit, 1.5 * unit];
  const size = Math.ceil(points / Math.max(30, Math.floor((width - left) / 2)));
  const reduce = (series) =>
    series.map((entry) => ({ ...entry, values: downsample(entry.values, size, sampleCount) }));
  const sides = [reduce(up), reduce(down)];
  const length = Math.ceil(points / size);
  const tops = sides.map((series) => {
    const totals = Array.from({ length }, (_, index) =>
      sum(series.map(({ values }) => values[values.length - length + index] ?? 0)),
    );
    return Math.max(0, ...totals);
  });
  // Headroom for the labels inside the chart.
  const top = niceCeiling(Math.max(...tops) * 1.3);
  const middle = (height - bottom) / 2;
  const x = (index) => left + ((width - left - right) * index) / Math.max(1, length - 1);
  const y = (value, side) => middle + (side === 0 ? -1 : 1) * (value / top) * (middle - 0.6 * unit);
  const areas = sides.flatMap((series, side) => {
    const base = Array(length).fill(0);
    return series.map(({ name, values }) => {
      const under = base
        .map((value, index) => `${x(index).toFixed(1)} ${y(value, side).toFixed(1)}`)
        .reverse();
      for (let index = 0; index < length; index += 1)
        base[index] += values[values.length - length + index] ?? 0;
      const over = base.map(
        (value, index) => `${x(index).toFixed(1)} ${y(value, side).toFixed(1)}`,
      );
      return s("path", {
        class: `area ${protocolClass(name)}`,
        "data-key": `${side} ${name}`,
        d: `M${over.join("L")}L${under.join("L")}Z`,
      });
    });
  });
  const format = (value) => (isBytes ? bytes(value) : rate(value));
  const ticks = [
    [top, 0],
    [0, 0],
    [top, 1],
  ].flatMap(([value, side]) => {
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
  const span = points * step;
  const times = (
    width < 28 * unit ? [0, 1] : span % 180 === 0 ? [0, 1 / 3, 2 / 3, 1] : [0, 0.5, 1]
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
    areas,
    times,
    s("text", { class: "side", x: left + 0.5 * unit, y: 1.5 * unit }, "received"),
    s(
      "text",
      { class: "side", x: left + 0.5 * unit, y: height - bottom - 0.8 * unit },
      "delivered",
    ),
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
