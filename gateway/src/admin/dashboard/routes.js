// The table of all routes, and the page of one route.

import { h, bytes, compact, count, fullness, humanize, rate, time } from "./dom.js";
import { routeDiagram, routeEnd, selectRoutes } from "./flow.js";
import { chartsPanel, historyPanel, moment } from "./history.js";
import { routeProblem, routeRemedies } from "./problems.js";
import { condition, fillLevel, isProblem, lostTotal, routes, store, unmatchedHint } from "./store.js";
import { tapPanel, testPanel } from "./tap.js";
import { button, card, code, details, empty, loss, note, panel, routeLink, stateLabel, table } from "./widgets.js";

const pending = (route) => route.in_flight + route.queued;

/** A message that a route has put into a queue can still expire there. */
const delivered = (route) => [
  compact(route.delivered),
  (route.paths.to?.kind === "queue" || route.lost_in_queues > 0) && note("into queues"),
];

const lost = (route) => [
  loss(lostTotal(route)),
  route.lost_in_queues > 0 && note(`${compact(route.lost_in_queues)} in queues`),
];

export function routeList() {
  const [selected, controls] = selectRoutes();
  return panel(
    "Routes",
    controls,
    table(
      "Routes",
      selected,
      (route) => route.name,
      [
        ["Route", (route) => routeLink(route.name), "words"],
        ["Source", (route) => routeEnd(route, "from").name, "words"],
        ["Destination", (route) => routeEnd(route, "to").name, "words"],
        ["State", (route) => h("span", { title: route.reason }, stateLabel(condition(route)))],
        ["msg/s", (route) => rate(route.delivered_per_second), "number"],
        ["Received", (route) => compact(route.received), "number"],
        ["Delivered", delivered, "number"],
        ["Filtered", (route) => compact(route.filtered), "number"],
        ["Lost", lost, "number"],
        ["Dead-lettered", (route) => loss(route.dead_lettered), "number"],
        ["Queued", (route) => compact(route.queued), "number"],
        ["p99 latency", (route) => time(route.latency_p99_seconds), "number"],
      ],
      "No routes.",
    ),
  );
}

/** The keys that hold expressions. */
const EXPRESSION_KEYS = ["when", "split", "on_change", "compute", "transform", "outcome"];

/** Formats text as a TOML string. An expression gets no escapes, so it reads as it was written. */
function tomlString(text, isExpression) {
  const needsEscapes = /[^\P{Cc}\r\n\t]|'''/u.test(text);
  if (needsEscapes || !(isExpression || /["\\\n]/.test(text))) return JSON.stringify(text);
  if (text.includes("\n")) return `'''\n${text}'''`;
  return text.includes("'") ? `'''${text}'''` : `'${text}'`;
}

/** Formats a JSON value as an inline TOML value. */
function toml(value, isExpression) {
  if (Array.isArray(value)) return `[${value.map((item) => toml(item)).join(", ")}]`;
  if (typeof value === "string") return tomlString(value, isExpression);
  return typeof value === "object" && value !== null
    ? `{ ${assignments(value, isExpression).join(", ")} }`
    : JSON.stringify(value);
}

const assignments = (entries, areExpressions) =>
  Object.entries(entries).map(([key, value]) => {
    const name = /^[\w-]+$/.test(key) ? key : JSON.stringify(key);
    return `${name} = ${toml(value, areExpressions || EXPRESSION_KEYS.includes(key))}`;
  });

function definition({ name, from, when, split, report, transform, to, ...rest }) {
  const inOrder = Object.entries({ name, from, when, split, report, transform, to, ...rest });
  const present = Object.fromEntries(inOrder.filter(([, value]) => value !== undefined));
  const lines = ["[[route]]", ...assignments(present)];
  return panel("Definition", null, h("pre", { tabindex: "0" }, lines.join("\n")));
}

function backlogCards(route) {
  const waiting = pending(route);
  return h(
    "dl",
    { class: "cards" },
    card("Backlog", compact(waiting), "", `${count(route.in_flight)} in flight`),
    card("Oldest message", waiting > 0 ? time(route.oldest_age_seconds) : "none"),
    card("Spooled to disk", bytes(route.spooled_bytes)),
    route.lag != null && card("Lag at the source", compact(route.lag)),
    card("Lost since startup", compact(lostTotal(route))),
  );
}

function summary(route) {
  const { name, last_error: error } = route;
  const toggle =
    route.state === "paused"
      ? button("resume", name, "Resume")
      : route.state !== "disabled" && button("pause", name, "Pause");
  const deadLetters =
    route.dead_letters > 0 &&
    h(
      "a",
      { class: "button", "data-key": "dead", href: `#deadletters/${encodeURIComponent(name)}` },
      `Dead letters: ${compact(route.dead_letters)}`,
    );
  const reason = isProblem(route) ? routeProblem(route) : route.reason;
  const since = route.waiting_seconds >= 1 ? ` (for ${time(route.waiting_seconds)})` : "";
  const lastError = error
    ? [
        error.message === route.reason && "since ",
        moment(error.at, Date.now()),
        " ",
        error.message,
      ]
    : "none in the last minute";
  return h(
    "section",
    { class: "panel", "data-key": "summary" },
    h(
      "header",
      {},
      h("h2", {}, name),
      stateLabel(condition(route)),
      h("div", { class: "choices" }, deadLetters, toggle),
    ),
    reason && !error?.message.includes(reason) && h("p", { class: "reason" }, reason, since),
    route.unmatched && h("p", { class: "reason" }, "This route ", unmatchedHint(route)),
    route.state !== "disabled" && backlogCards(route),
    routeDiagram([route]),
    !store.status.anonymous &&
      h(
        "dl",
        { class: error ? "last-error error" : "last-error" },
        h("dt", {}, "Last error"),
        h("dd", {}, lastError),
      ),
    routeRemedies(route),
  );
}

function totals(route) {
  return panel(
    "Totals",
    h("small", {}, "since startup"),
    details([
      ["Received", count(route.received)],
      ["Delivered", count(route.delivered)],
      ["Filtered", count(route.filtered)],
      ...Object.entries(route.lost).map(([cause, messages]) => [
        `Lost: ${humanize(cause)}`,
        loss(messages),
      ]),
      ...(route.lost_in_queues > 0 ? [["Lost in its queues", loss(route.lost_in_queues)]] : []),
      ["Dead-lettered", loss(route.dead_lettered)],
      ["Requeued", count(route.requeued)],
      ["Queued", count(route.queued)],
      ["In flight", count(route.in_flight)],
      ["Unaccounted", count(route.difference)],
      ["Possible duplicates", count(route.duplicates_possible)],
      ["Unconfirmed", count(route.indeterminate)],
      ["p50 latency", time(route.latency_p50_seconds)],
      ["p99 latency", time(route.latency_p99_seconds)],
      ...[
        ["Store", route.spooled_bytes > 0 && fillLevel("store")],
        ["Dead-letter queue", fillLevel("dead_letters", route.name)],
      ].flatMap(([title, level]) => (level ? [[title, fullness(level)]] : [])),
      ["Reconnects", count(route.redials)],
      ["Delivery guarantee", route.delivery],
      ["Acknowledge on", route.ack_on && humanize(route.ack_on)],
    ]),
    route.loss.length > 0 &&
      h(
        "dl",
        { class: "losses" },
        h("dt", {}, "Loss allowed by configuration"),
        route.loss.map((text) => h("dd", {}, text)),
      ),
  );
}

const undelivered = (topics) =>
  panel(
    "Messages not delivered to individual subscribers",
    null,
    table("Dropped copies by topic", topics, (drops) => drops.topic, [
      ["Topic", (drops) => code(drops.topic)],
      ["Slow subscriber", (drops) => count(drops.subscriber_budget)],
      ["Queue full", (drops) => count(drops.subscriber_queue)],
      ["No connection", (drops) => count(drops.no_parked_connection)],
      ["Not authorized", (drops) => count(drops.declined)],
    ]),
  );

export function routeDetail(name, width, unit) {
  const route = routes().find((candidate) => candidate.name === name);
  if (!route)
    return panel(
      "Route not found",
      null,
      empty(
        "The active configuration has no route with this name. ",
        h("a", { href: "#routes" }, "All routes"),
      ),
    );
  if (store.status.anonymous) return [summary(route), chartsPanel(width, unit, route), totals(route)];
  if (route.state === "disabled") return [summary(route), definition(route.definition)];
  return [
    summary(route),
    chartsPanel(width, unit, route),
    h(
      "div",
      { class: "columns", "data-key": `tools ${name}` },
      tapPanel(name),
      h("div", { class: "stack" }, definition(route.definition), testPanel(name)),
    ),
    totals(route),
    historyPanel(route),
    route.copies_dropped.length > 0 && undelivered(route.copies_dropped),
  ];
}
