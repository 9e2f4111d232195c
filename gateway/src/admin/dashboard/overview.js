// The overview: problems, totals, routes, throughput and drops.

import { h, compact, bytes, count, percent, rate, time } from "./dom.js";
import { bar, legend, mirroredChart, chartPoints, sparkline } from "./chart.js";
import { routesPanel } from "./flow.js";
import { problemsPanel } from "./problems.js";
import { paged, routeLink } from "./widgets.js";
import {
  ratesByProtocol,
  store,
  droppedTotal,
  fillLevel,
  outerRoutes,
  protocolName,
  routes,
  sum,
} from "./store.js";

const DROPS_PER_PAGE = 7;

/** The selected time range and unit of the charts. */
export const chartOptions = { past: "recent", unit: "messages" };

const total = (name) => {
  const end = name.startsWith("received") ? "from" : "to";
  const counted = name === "dropped" ? routes() : outerRoutes(end);
  const all = counted.map((route) => store.histories.get(route.name)?.[name] ?? []);
  const length = Math.max(0, ...all.map((values) => values.length));
  return Array.from({ length }, (_, index) =>
    sum(all.map((values) => values[index - length + values.length] ?? 0)),
  );
};

const card = (name, value, unit, detail, line) =>
  h(
    "div",
    { class: "card", "data-key": name },
    h("dt", {}, name),
    h(
      "dd",
      {},
      h("b", {}, value),
      unit && h("span", {}, ` ${unit}`),
      detail && h("small", {}, detail),
      line,
    ),
  );

function storeCard(level) {
  const { fill_ratio: ratio, full_in_seconds: seconds } = level;
  const size =
    level.limit === "store.max_bytes"
      ? `${bytes(level.bytes)} of ${bytes(level.max_bytes)}`
      : `${bytes(level.bytes)}, limited by the disk`;
  const meter = { value: ratio, low: 0.8, high: 0.91, optimum: 0, "aria-label": "Store usage" };
  const forecast = seconds != null && `· full in ${time(seconds)}`;
  return card("Store", percent(ratio), forecast, size, h("meter", meter));
}

function cards() {
  const level = fillLevel("store");
  const all = routes();
  const [received, delivered, dropped] = ["received", "delivered", "dropped"].map(total);
  const minute = [...store.histories.values()]
    .flatMap((track) => track.lost)
    .filter((lost) => lost.ago < 60);
  const lost = sum(minute.map((drop) => drop.messages));
  // The messages that a writer has in flight are counted at its readers.
  const inFlight = sum(outerRoutes("to").map((route) => route.in_flight));
  const pending = sum(all.map((route) => route.queued)) + inFlight;
  const oldest = Math.max(0, ...all.map((route) => route.oldest_age_seconds));
  const deadLetters = sum(all.map((route) => route.dead_letters));
  const now = (name) => bytes(total(name).at(-1) ?? 0);
  return h(
    "dl",
    { class: "cards" },
    card(
      "Received",
      rate(received.at(-1)),
      "msg/s",
      `${now("received_bytes")}/s`,
      sparkline(received, store.sampleCount),
    ),
    card(
      "Delivered",
      rate(delivered.at(-1)),
      "msg/s",
      `${now("delivered_bytes")}/s`,
      sparkline(delivered, store.sampleCount),
    ),
    card(
      "Dropped in the last minute",
      compact(lost),
      "",
      `${compact(sum(all.map(droppedTotal)))} since startup`,
      dropped.some(Boolean) && sparkline(dropped, store.sampleCount, "bad"),
    ),
    card("Queued or in flight", compact(pending), "", pending > 0 ? `oldest: ${time(oldest)}` : "none"),
    card(
      "Dead letters",
      compact(deadLetters),
      "",
      deadLetters > 0 ? h("a", { href: "#deadletters" }, "View dead letters") : "none",
    ),
    level && storeCard(level),
  );
}

const choice = (name, value, text) =>
  h(
    "button",
    {
      type: "button",
      "data-action": "choose",
      "data-name": name,
      "data-value": value,
      "aria-pressed": String(chartOptions[name] === value),
    },
    text,
  );

function rates(width, unit) {
  const isDay = chartOptions.past === "day";
  const isBytes = chartOptions.unit === "bytes";
  const histories = isDay ? (store.day ?? new Map()) : store.histories;
  const suffix = isBytes ? "_bytes" : "";
  const [up, down] = [
    ratesByProtocol(histories, `received${suffix}`),
    ratesByProtocol(histories, `delivered${suffix}`),
  ];
  const now = (series) =>
    series
      .map(
        ({ name, values }) =>
          `${protocolName(name)} ${isBytes ? bytes(values.at(-1)) : rate(values.at(-1))}`,
      )
      .join(", ") || "none";
  const label = `${isBytes ? "Bytes" : "Messages"} per second by protocol. Received: ${now(up)}. Delivered: ${now(down)}.`;
  const names = [...new Set([...up, ...down].map(({ name }) => name))];
  return h(
    "section",
    { class: "panel", "data-key": "rates" },
    h(
      "header",
      {},
      h("h2", {}, "Throughput by protocol"),
      h(
        "div",
        { class: "choices", role: "group", "aria-label": "Chart options" },
        choice("unit", "messages", "msg/s"),
        choice("unit", "bytes", "bytes/s"),
        choice("past", "recent", "15 min"),
        choice("past", "day", "24 h"),
      ),
    ),
    mirroredChart({
      up,
      down,
      width,
      height: 13 * unit,
      sampleCount: isDay ? 0 : store.sampleCount,
      unit,
      isBytes,
      step: isDay ? 60 : 1,
      points: chartPoints([...up, ...down], isDay),
      label,
    }),
    legend(names, protocolName),
  );
}

function drops() {
  const histories = chartOptions.past === "day" ? (store.day ?? new Map()) : store.histories;
  const rows = routes()
    .map((route) => {
      const causes = new Map();
      for (const { cause, messages } of histories.get(route.name)?.lost ?? [])
        causes.set(cause, (causes.get(cause) ?? 0) + messages);
      return { name: route.name, causes: [...causes].sort((a, b) => b[1] - a[1]) };
    })
    .filter((row) => row.causes.length > 0);
  if (rows.length === 0) return null;
  const rowTotal = (row) => sum(row.causes.map(([, messages]) => messages));
  const longest = Math.max(...rows.map(rowTotal));
  const causes = [...new Set(rows.flatMap((row) => row.causes.map(([cause]) => cause)))];
  const [shown, pager] = paged(
    "drops",
    rows.sort((a, b) => rowTotal(b) - rowTotal(a)),
    DROPS_PER_PAGE,
  );
  return h(
    "section",
    { class: "panel", "data-key": "drops" },
    h(
      "header",
      {},
      h("h2", {}, "Dropped messages by cause"),
      h("small", {}, chartOptions.past === "day" ? "last 24 hours" : "last 15 minutes"),
    ),
    h(
      "ul",
      { class: "bars" },
      shown.map((row) =>
        h(
          "li",
          { "data-key": row.name, "data-drops": row.name },
          routeLink(row.name),
          bar(row.causes, longest),
          h("span", { class: "number" }, count(rowTotal(row))),
        ),
      ),
    ),
    legend(causes),
    pager,
  );
}

export function overview(width, unit) {
  // On a very wide screen, the charts are beside the routes instead of below them.
  const isWide = width > 120 * unit;
  const dropped = drops();
  const share = isWide ? 0.42 : dropped && width > 69 * unit ? 0.5 : 1;
  const charts = h(
    "div",
    { class: "pair", "data-key": "pair" },
    rates(width * share - (share < 1 ? 3 : 2) * unit, unit),
    dropped,
  );
  const layout = { class: isWide ? "wide" : "stack", "data-key": "layout" };
  return [problemsPanel(), cards(), h("div", layout, routesPanel(), charts)];
}
