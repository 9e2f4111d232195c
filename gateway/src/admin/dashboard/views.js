// The views for routes, connections, sessions, rejections and dead letters.

import { h, compact, bytes, count, rate, time, humanize } from "./dom.js";
import { mirroredChart, chartPoints } from "./chart.js";
import { totalsTable } from "./overview.js";
import { brokerState, stateIcon } from "./topology.js";
import { store, droppedTotal, findNode, protocolName, routes } from "./store.js";

/** The search text of the lists, and the sort key of sessions. */
export const filter = { text: "", sort: "client" };

const actionButton = (name, subject, text, extra = {}) => h("button", { type: "button", "data-action": name, "data-name": subject, ...extra }, text);
const panel = (title, controls, ...content) => h("section", { class: "panel", "data-key": title }, h("header", {}, h("h2", {}, title), controls), content);

/** Draws a table that scrolls horizontally by itself, so that the page does not. */
function table(label, columns, rows, emptyText) {
  if (rows === null) return h("p", { class: "empty" }, "Loading…");
  if (rows.length === 0) return h("p", { class: "empty" }, emptyText);
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": label }, h("table", {},
    h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, rows.map(({ key, cells }) => h("tr", { "data-key": key }, cells.map((cell, index) => h("td", { "data-label": columns[index] }, h("span", {}, cell ?? "–"))))))));
}

const search = (placeholder) => h("label", { class: "search" }, h("span", {}, "Filter"), h("input", { type: "search", id: "filter", placeholder: placeholder, autocomplete: "off", spellcheck: "false" }));
const matches = (item) => filter.text === "" || JSON.stringify(item).toLowerCase().includes(filter.text.toLowerCase());
const clientId = (id) => id && h("span", { class: "client-id", title: "Chosen by the client and not authenticated" }, `“${id}”`);
const state = (name) => h("span", { class: `state ${name}` }, stateIcon(name), humanize(name));

export function routeList() {
  const rows = routes().filter(matches).map((route) => ({
    key: route.name,
    cells: [h("a", { href: `#routes/${encodeURIComponent(route.name)}` }, route.name), state(route.state), route.reason && humanize(route.reason), `${rate(route.received_per_second)} / ${rate(route.delivered_per_second)}`, compact(route.in_flight + route.queued), time(route.latency_p99_seconds), compact(droppedTotal(route)), route.delivery],
  }));
  return panel("Routes", search("Name, state or reason"), table("Routes", ["Name", "State", "Reason", "In / out (msg/s)", "Pending", "p99 latency", "Dropped", "Delivery guarantee"], rows, "No matching routes."));
}

function describeNode(id) {
  const node = findNode(id);
  return node && (node.kind === "weida" ? `weida ${node.label}` : `${node.kind} ${node.label} (${protocolName(node.protocol)})`);
}

/** Formats a JSON value as an inline TOML value. */
function toml(value) {
  if (Array.isArray(value)) return `[${value.map(toml).join(", ")}]`;
  return typeof value === "object" && value !== null ? `{ ${assignments(value).join(", ")} }` : JSON.stringify(value);
}
const assignments = (table) => Object.entries(table).map(([key, value]) => `${/^[\w-]+$/.test(key) ? key : JSON.stringify(key)} = ${toml(value)}`);

function definition({ name, from, to, ...rest }) {
  return panel("Definition", null, h("pre", {}, assignments({ name, from, to, ...rest }).join("\n")));
}

export function routeDetail(name, width, unit) {
  const route = routes().find((candidate) => candidate.name === name);
  if (!route) return panel("Route not found", null, h("p", { class: "empty" }, "The active configuration has no route with this name. ", h("a", { href: "#routes" }, "All routes")));
  const edge = store.topology.edges.find((candidate) => candidate.route === name);
  const track = store.histories.get(name);
  const details = [
    ["Source", describeNode(edge?.from)], ["Destination", describeNode(edge?.to)], ["Delivery guarantee", route.delivery], ["Acknowledge on", humanize(route.ack_on)], ["Loss allowed by configuration", route.loss.map(humanize).join(", ") || "none"],
    ["p50 latency", time(route.latency_p50_seconds)], ["p99 latency", time(route.latency_p99_seconds)], ["Oldest in-flight message", route.in_flight + route.queued > 0 ? time(route.oldest_age_seconds) : "none"],
    ["Spooled to disk", bytes(route.spooled_bytes)], ["Circuit breaker", humanize(route.breaker)], ["Possible duplicates", count(route.duplicates_possible)], ["Unconfirmed", count(route.indeterminate)], ["Reconnects", count(route.redials)],
  ];
  const causes = Object.entries(route.dropped);
  return [
    h("section", { class: "panel", "data-key": `one ${name}` },
      h("header", {}, h("h2", {}, name), state(route.state), h("div", { class: "choices" },
        route.state === "paused" ? actionButton("resume", name, "Resume") : route.state !== "disabled" && actionButton("pause", name, "Pause"), route.dead_letters > 0 && h("a", { class: "button", href: "#deadletters" }, `Dead letters: ${compact(route.dead_letters)}`))),
      route.reason && h("p", { class: "reason" }, humanize(route.reason)),
      mirroredChart({ up: [{ name: "received", values: track?.received ?? [] }], down: [{ name: "delivered", values: track?.delivered ?? [] }], width: width - 2 * unit, height: 13 * unit, sampleCount: store.sampleCount, unit, isBytes: false, step: 1, points: chartPoints([{ values: track?.received ?? [] }], false),
        label: `Messages per second: ${rate(route.received_per_second)} received, ${rate(route.delivered_per_second)} delivered` }),
      h("dl", { class: "details" }, details.map(([title, value]) => h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value ?? "–"))))),
    definition(route.definition),
    panel("Message totals", null, totalsTable([route]),
      causes.length > 0 && h("dl", { class: "details" }, causes.map(([cause, messages]) => h("div", { "data-key": cause }, h("dt", {}, `Dropped: ${humanize(cause)}`), h("dd", {}, count(messages)))))),
    route.copies_dropped.length > 0 && panel("Messages not delivered to individual subscribers", null, table("Undelivered messages by topic", ["Topic", "Slow subscriber", "Queue full", "No connection", "Not authorized"],
      route.copies_dropped.map((drops) => ({ key: drops.topic, cells: [drops.topic, count(drops.subscriber_budget), count(drops.subscriber_queue), count(drops.no_parked_connection), count(drops.declined)] })), "")),
  ];
}

const BROKER_ICONS = { running: "flowing", connecting: "retrying", blocked: "blocked", broken: "broken" };

export function connections() {
  const brokers = store.status.brokers.map((broker) => ({
    key: broker.name,
    cells: [broker.name, [protocolName(broker.protocol), broker.version && `(${broker.version})`].filter(Boolean).join(" "), h("span", { class: "state" }, stateIcon(BROKER_ICONS[broker.state] ?? "idle"), brokerState(broker.state)), time(broker.for_seconds), broker.reason && humanize(broker.reason), count(broker.connects), count(broker.in_flight), time(broker.rtt_seconds), actionButton("reconnect", broker.name, "Reconnect")],
  }));
  const now = Date.now() / 1000;
  const listeners = store.lists.listeners?.map((listener) => ({
    key: listener.name,
    cells: [listener.name, protocolName(listener.protocol), h("code", {}, listener.address), count(listener.sessions), count(listener.accepted), Object.entries(listener.refused).map(([key, total]) => `${humanize(key.replace("/", ": "))} ${count(total)}`).join(", ") || "none", listener.certificate_ends ? `${Math.floor((listener.certificate_ends - now) / 86_400)} days` : null],
  })) ?? null;
  // All anonymous peers share one row.
  const peers = store.lists.peers?.map((peer) => ({
    key: peer.peer,
    cells: [h("code", { title: peer.peer }, peer.peer.replace(/^(sha256:.{12}).*/, "$1…")), count(peer.accepted), count(peer.dialled), time(peer.for_seconds), bytes(peer.bytes_received), bytes(peer.bytes_sent), time(peer.rtt_seconds), count(peer.lost_packets)],
  })) ?? null;
  return [
    panel("Brokers", null, table("Brokers", ["Name", "Protocol", "State", "Time in state", "Reason", "Connections opened", "In flight", "Round-trip time", "Actions"], brokers, "No brokers are configured.")),
    panel("Listeners", null, table("Listeners", ["Name", "Protocol", "Address", "Connections", "Accepted", "Rejected", "Certificate expires in"], listeners, "No listeners are configured.")),
    panel("weida peers", null, table("weida peers", ["Principal", "Inbound connections", "Outbound connections", "Connected for", "Received", "Sent", "Round-trip time", "Packets lost"], peers, "No weida peers are connected.")),
  ];
}

const SORTS = { client: (session) => session.unproved_id, principal: (session) => session.principal, queued: (session) => -session.queued };

export function sessions() {
  const key = SORTS[filter.sort];
  const all = store.lists.sessions?.filter(matches).sort((a, b) => (key(a) < key(b) ? -1 : 1));
  const rows = all?.map((session) => ({
    key: session.number,
    cells: [clientId(session.unproved_id), session.principal, protocolName(session.protocol), session.listener, session.address && h("code", {}, session.address), session.connected ? "yes" : "no", count(session.filters), `${count(session.queued)} · ${bytes(session.queued_bytes)}`,
      session.for_seconds != null ? actionButton("end", String(session.number), "Disconnect", { "aria-label": `Disconnect ${session.unproved_id}` }) : ""],
  })) ?? null;
  const sorts = h("div", { class: "choices", role: "group", "aria-label": "Sort by" }, Object.keys(SORTS).map((name) => h("button", { type: "button", "data-action": "sort", "data-name": name, "aria-pressed": String(filter.sort === name) }, `Sort by ${name}`)));
  return panel("Sessions", [sorts, search("Client ID, principal or listener")], table("Sessions", ["Client ID", "Principal", "Protocol", "Listener", "Address", "Connected", "Subscriptions", "Queued", "Actions"], rows, "No sessions."));
}

export function rejections() {
  const rows = store.lists.refusals?.filter(matches).map((rejection) => ({
    key: rejection.id,
    cells: [h("time", { datetime: rejection.at }, new Date(rejection.at).toLocaleTimeString()), `${rejection.op}${rejection.count > 1 ? ` ×${count(rejection.count)}` : ""}`, humanize(rejection.cause), rejection.name && h("code", {}, rejection.name), rejection.answer, clientId(rejection.unproved_id), rejection.principal ?? "unauthenticated", rejection.listener, rejection.address && h("code", {}, rejection.address)],
  })) ?? null;
  return panel("Rejections", search("Cause, client ID or topic"), table("Rejections", ["Time", "Operation", "Cause", "Topic or address", "Reason code", "Client ID", "Principal", "Listener", "Client address"], rows, "No rejected operations."));
}

export function deadLetters() {
  const rows = store.lists.deadletters?.filter(matches).map((deadLetter) => ({
    key: deadLetter.id,
    cells: [new Date(deadLetter.dead_at_ms).toLocaleString(), h("a", { href: `#routes/${encodeURIComponent(deadLetter.route)}` }, deadLetter.route), h("code", { title: deadLetter.topic }, deadLetter.topic), humanize(deadLetter.cause), deadLetter.error, count(deadLetter.attempts), bytes(deadLetter.payload_bytes),
      h("span", { class: "actions" }, actionButton("replay", deadLetter.id, "Replay"), actionButton("payload", deadLetter.id, "View"), actionButton("discard", deadLetter.id, "Discard", { class: "danger" }))],
  })) ?? null;
  const withDeadLetters = routes().filter((route) => route.dead_letters > 0);
  const all = h("div", { class: "choices" }, withDeadLetters.map((route) => actionButton("replay-all", route.name, `Replay all from ${route.name} (${compact(route.dead_letters)})`)));
  return panel("Dead letters", [all, search("Route, topic or cause")], table("Dead letters", ["Dead-lettered at", "Route", "Topic", "Cause", "Last error", "Attempts", "Size", "Actions"], rows, "No dead letters."));
}
