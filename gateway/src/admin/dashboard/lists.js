// The other views: one route, connections, sessions, refusals, dead letters.

import { h, brief, bytes, count, rate, time, words } from "./dom.js";
import { mirror, roomFor } from "./chart.js";
import { conservation } from "./overview.js";
import { brokerState, sign } from "./picture.js";
import { known, lostOf, nodeOf, protocolName, routes } from "./store.js";

/** What the lists are narrowed to, and how sessions are sorted. */
export const filter = { text: "", sort: "client" };

const act = (name, subject, text, extra = {}) => h("button", { type: "button", "data-act": name, "data-name": subject, ...extra }, text);
const panel = (title, more, ...content) => h("section", { class: "panel", "data-key": title }, h("header", {}, h("h2", {}, title), more), content);

/** A table that can be scrolled by itself: the page never can sideways. */
function table(label, columns, rows, none) {
  if (rows === null) return h("p", { class: "empty" }, "Loading…");
  if (rows.length === 0) return h("p", { class: "empty" }, none);
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": label }, h("table", {},
    h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, rows.map(({ key, cells }) => h("tr", { "data-key": key }, cells.map((cell, at) => h("td", { "data-label": columns[at] }, h("span", {}, cell ?? "–"))))))));
}

const search = (what) => h("label", { class: "search" }, h("span", {}, "Filter"), h("input", { type: "search", id: "filter", placeholder: what, autocomplete: "off", spellcheck: "false" }));
const matches = (item) => filter.text === "" || JSON.stringify(item).toLowerCase().includes(filter.text.toLowerCase());
const claim = (id) => id && h("span", { class: "claim", title: "Chosen by the client and not authenticated" }, `“${id}”`);
const state = (word) => h("span", { class: `state ${word}` }, sign(word), words(word));

export function routeList() {
  const rows = routes().filter(matches).map((route) => ({
    key: route.name,
    cells: [h("a", { href: `#routes/${encodeURIComponent(route.name)}` }, route.name), state(route.state), route.reason && words(route.reason), `${rate(route.received_per_second)} / ${rate(route.delivered_per_second)}`, brief(route.in_flight + route.queued), time(route.latency_p99_seconds), brief(lostOf(route)), route.delivery],
  }));
  return panel("Routes", search("Name, state or reason"), table("Routes", ["Name", "State", "Reason", "In / out (msg/s)", "Pending", "p99 latency", "Dropped", "Delivery guarantee"], rows, "No matching routes."));
}

function endOf(id) {
  const node = nodeOf(id);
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

export function oneRoute(name, width, unit) {
  const route = routes().find((it) => it.name === name);
  if (!route) return panel("Route not found", null, h("p", { class: "empty" }, "The active configuration has no route with this name. ", h("a", { href: "#routes" }, "All routes")));
  const edge = known.picture.edges.find((it) => it.route === name);
  const track = known.tracks.get(name);
  const facts = [
    ["Source", endOf(edge?.from)], ["Destination", endOf(edge?.to)], ["Delivery guarantee", route.delivery], ["Acknowledge on", words(route.ack_on)], ["Loss allowed by configuration", route.loss.map(words).join(", ") || "none"],
    ["p50 latency", time(route.latency_p50_seconds)], ["p99 latency", time(route.latency_p99_seconds)], ["Oldest in-flight message", route.in_flight + route.queued > 0 ? time(route.oldest_age_seconds) : "none"],
    ["Spooled to disk", bytes(route.spooled_bytes)], ["Circuit breaker", words(route.breaker)], ["Possible duplicates", count(route.duplicates_possible)], ["Unconfirmed", count(route.indeterminate)], ["Reconnects", count(route.redials)],
  ];
  const causes = Object.entries(route.dropped);
  return [
    h("section", { class: "panel", "data-key": `one ${name}` },
      h("header", {}, h("h2", {}, name), state(route.state), h("div", { class: "choices" },
        route.state === "paused" ? act("resume", name, "Resume") : route.state !== "disabled" && act("pause", name, "Pause"), route.dead_letters > 0 && h("a", { class: "button", href: "#deadletters" }, `Dead letters: ${brief(route.dead_letters)}`))),
      route.reason && h("p", { class: "why" }, words(route.reason)),
      mirror({ up: [{ name: "received", values: track?.received ?? [] }], down: [{ name: "delivered", values: track?.delivered ?? [] }], width: width - 2 * unit, height: 13 * unit, beats: known.beats, unit, isBytes: false, step: 1, points: roomFor([{ values: track?.received ?? [] }], false),
        label: `Messages per second: ${rate(route.received_per_second)} received, ${rate(route.delivered_per_second)} delivered` }),
      h("dl", { class: "facts" }, facts.map(([title, value]) => h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value ?? "–"))))),
    definition(route.definition),
    panel("Message totals", null, conservation([route]),
      causes.length > 0 && h("dl", { class: "facts" }, causes.map(([cause, messages]) => h("div", { "data-key": cause }, h("dt", {}, `Dropped: ${words(cause)}`), h("dd", {}, count(messages)))))),
    route.copies_dropped.length > 0 && panel("Messages not delivered to individual subscribers", null, table("Undelivered messages by topic", ["Topic", "Slow subscriber", "Queue full", "No connection", "Not authorized"],
      route.copies_dropped.map((it) => ({ key: it.topic, cells: [it.topic, count(it.subscriber_budget), count(it.subscriber_queue), count(it.no_parked_connection), count(it.declined)] })), "")),
  ];
}

const brokerStates = { running: "flowing", connecting: "retrying", blocked: "blocked", broken: "broken" };

export function connections() {
  const brokers = known.status.brokers.map((it) => ({
    key: it.name,
    cells: [it.name, [protocolName(it.protocol), it.version && `(${it.version})`].filter(Boolean).join(" "), h("span", { class: "state" }, sign(brokerStates[it.state] ?? "idle"), brokerState(it.state)), time(it.for_seconds), it.reason && words(it.reason), count(it.connects), count(it.in_flight), time(it.rtt_seconds), act("reconnect", it.name, "Reconnect")],
  }));
  const now = Date.now() / 1000;
  const listeners = known.lists.listeners?.map((it) => ({
    key: it.name,
    cells: [it.name, protocolName(it.protocol), h("code", {}, it.address), count(it.sessions), count(it.accepted), Object.entries(it.refused).map(([what, times]) => `${words(what.replace("/", ": "))} ${count(times)}`).join(", ") || "none", it.certificate_ends ? `${Math.floor((it.certificate_ends - now) / 86_400)} days` : null],
  })) ?? null;
  // Whoever proved nothing shares one line: there is no telling them apart.
  const peers = known.lists.peers?.map((it) => ({
    key: it.peer,
    cells: [h("code", { title: it.peer }, it.peer.replace(/^(sha256:.{12}).*/, "$1…")), count(it.accepted), count(it.dialled), time(it.for_seconds), bytes(it.bytes_received), bytes(it.bytes_sent), time(it.rtt_seconds), count(it.lost_packets)],
  })) ?? null;
  return [
    panel("Brokers", null, table("Brokers", ["Name", "Protocol", "State", "Time in state", "Reason", "Connections opened", "In flight", "Round-trip time", "Actions"], brokers, "No brokers are configured.")),
    panel("Listeners", null, table("Listeners", ["Name", "Protocol", "Address", "Connections", "Accepted", "Rejected", "Certificate expires in"], listeners, "No listeners are configured.")),
    panel("weida peers", null, table("weida peers", ["Principal", "Inbound connections", "Outbound connections", "Connected for", "Received", "Sent", "Round-trip time", "Packets lost"], peers, "No weida peers are connected.")),
  ];
}

const SORTS = { client: (it) => it.unproved_id, principal: (it) => it.principal, queued: (it) => -it.queued };

export function sessions() {
  const key = SORTS[filter.sort];
  const all = known.lists.sessions?.filter(matches).sort((a, b) => (key(a) < key(b) ? -1 : 1));
  const rows = all?.map((it) => ({
    key: it.number,
    cells: [claim(it.unproved_id), it.principal, protocolName(it.protocol), it.listener, it.address && h("code", {}, it.address), it.connected ? "yes" : "no", count(it.filters), `${count(it.queued)} · ${bytes(it.queued_bytes)}`,
      it.for_seconds != null ? act("end", String(it.number), "Disconnect", { "aria-label": `Disconnect ${it.unproved_id}` }) : ""],
  })) ?? null;
  const sorts = h("div", { class: "choices", role: "group", "aria-label": "Sort by" }, Object.keys(SORTS).map((name) => h("button", { type: "button", "data-act": "sort", "data-name": name, "aria-pressed": String(filter.sort === name) }, `Sort by ${name}`)));
  return panel("Sessions", [sorts, search("Client ID, principal or listener")], table("Sessions", ["Client ID", "Principal", "Protocol", "Listener", "Address", "Connected", "Subscriptions", "Queued", "Actions"], rows, "No sessions."));
}

export function refusals() {
  const rows = known.lists.refusals?.filter(matches).map((it) => ({
    key: it.id,
    cells: [h("time", { datetime: it.at }, new Date(it.at).toLocaleTimeString()), `${it.op}${it.count > 1 ? ` ×${count(it.count)}` : ""}`, words(it.cause), it.name && h("code", {}, it.name), it.answer, claim(it.unproved_id), it.principal ?? "unauthenticated", it.listener, it.address && h("code", {}, it.address)],
  })) ?? null;
  return panel("Rejections", search("Cause, client ID or topic"), table("Rejections", ["Time", "Operation", "Cause", "Topic or address", "Reason code", "Client ID", "Principal", "Listener", "Client address"], rows, "No rejected operations."));
}

export function deadLetters() {
  const rows = known.lists.deadletters?.filter(matches).map((it) => ({
    key: it.id,
    cells: [new Date(it.dead_at_ms).toLocaleString(), h("a", { href: `#routes/${encodeURIComponent(it.route)}` }, it.route), h("code", { title: it.topic }, it.topic), words(it.cause), it.error, count(it.attempts), bytes(it.payload_bytes),
      h("span", { class: "acts" }, act("replay", it.id, "Replay"), act("payload", it.id, "View"), act("discard", it.id, "Discard", { class: "danger" }))],
  })) ?? null;
  const waiting = routes().filter((route) => route.dead_letters > 0);
  const all = h("div", { class: "choices" }, waiting.map((route) => act("replay-all", route.name, `Replay all from ${route.name} (${brief(route.dead_letters)})`)));
  return panel("Dead letters", [all, search("Route, topic or cause")], table("Dead letters", ["Dead-lettered at", "Route", "Topic", "Cause", "Last error", "Attempts", "Size", "Actions"], rows, "No dead letters."));
}
