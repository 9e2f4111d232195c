// The overview: problems, totals, routes, charts and past alarms.

import { sparkline } from "./chart.js";
import { h, compact, bytes, percent, rate, time } from "./dom.js";
import { routesPanel } from "./flow.js";
import { chartsPanel, historyPanel } from "./history.js";
import { problemsPanel } from "./problems.js";
import { addSeries, fillLevel, outerRoutes, routes, store, sum } from "./store.js";
import { card } from "./widgets.js";

/** Sums a series over the routes at which messages enter or leave the gateway. */
function total(name) {
  const outer = outerRoutes(name.startsWith("received") ? "from" : "to");
  return outer.map((route) => store.histories.get(route.name)?.[name] ?? []).reduce(addSeries, []);
}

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

function memoryCard({ memory_bytes: used, memory_high_bytes: high }) {
  if (high === null) return card("Memory", bytes(used), "", "no limit");
  const meter = { value: used / high, low: 0.8, high: 0.99, optimum: 0, "aria-label": "Memory usage" };
  return card("Memory", bytes(used), "", `of ${bytes(high)}`, h("meter", meter));
}

function cards() {
  const level = fillLevel("store");
  const all = routes();
  const [received, delivered] = ["received", "delivered"].map(total);
  const tracks = [...store.histories.values()];
  const minute = tracks.flatMap((track) => track.lost).filter((lost) => lost.ago < 60);
  const lost = sum(minute.map((drop) => drop.messages));
  // The status is polled, so it can be behind the events.
  const lostInAll = Math.max(store.status.lost, lost);
  // The messages that a writer has in flight are counted at its readers.
  const inFlight = sum(outerRoutes("to").map((route) => route.in_flight));
  const inRoutes = sum(all.map((route) => route.queued)) + inFlight;
  const inQueues = store.histories.get(null)?.backlog.at(-1) ?? 0;
  const oldest = Math.max(0, ...all.map((route) => route.oldest_age_seconds));
  const deadLetters = sum(all.map((route) => route.dead_letters));
  const current = (series) => rate(store.online ? series.at(-1) : null);
  const now = (name) => (store.online ? bytes(total(name).at(-1)) : "–");
  return h(
    "dl",
    { class: "cards" },
    card(
      "Received",
      current(received),
      "msg/s",
      `${now("received_bytes")}/s`,
      sparkline(received, store.sampleCount),
    ),
    card(
      "Delivered",
      current(delivered),
      "msg/s",
      `${now("delivered_bytes")}/s`,
      sparkline(delivered, store.sampleCount),
    ),
    card(
      "Backlog",
      compact(inRoutes + inQueues),
      "",
      inRoutes > 0 ? `oldest: ${time(oldest)}` : inQueues > 0 ? "in queues" : "none",
    ),
    card("Lost since startup", compact(lostInAll), "", `${compact(lost)} in the last minute`),
    card(
      "Dead letters",
      compact(deadLetters),
      "",
      deadLetters > 0 ? h("a", { href: "#deadletters" }, "View dead letters") : "none",
    ),
    level && storeCard(level),
    store.status.memory_bytes !== null && memoryCard(store.status),
  );
}

export function overview(width, unit) {
  // On a very wide screen, the charts are beside the routes instead of below them.
  const isWide = width > 120 * unit;
  const charts = chartsPanel(isWide ? (width - unit) * 0.42 : width, unit);
  const layout = isWide
    ? [h("div", { class: "stack" }, routesPanel(), historyPanel()), charts]
    : [routesPanel(), charts, historyPanel()];
  const attributes = { class: isWide ? "wide" : "stack", "data-key": "layout" };
  return [problemsPanel(), cards(), h("div", attributes, layout)];
}
