// The other views: one route, connections, sessions, refusals, dead letters.

import { h, brief, bytes, count, rate, time, words } from "./dom.js";
import { mirror, roomFor } from "./chart.js";
import { conservation } from "./overview.js";
import { sign } from "./picture.js";
import { known, lostOf, nodeOf, routes } from "./store.js";

/** What the lists are narrowed to, and how sessions are sorted. */
export const filter = { text: "", sort: "client" };

const act = (name, subject, text, extra = {}) => h("button", { type: "button", "data-act": name, "data-name": subject, ...extra }, text);
const panel = (title, more, ...content) => h("section", { class: "panel", "data-key": title }, h("header", {}, h("h2", {}, title), more), content);

/** A table that can be scrolled by itself: the page never can sideways. */
function table(label, columns, rows, none) {
  if (rows === null) return h("p", { class: "empty" }, "Asking …");
  if (rows.length === 0) return h("p", { class: "empty" }, none);
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": label }, h("table", {},
    h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, rows.map(({ key, cells }) => h("tr", { "data-key": key }, cells.map((cell, at) => h("td", { "data-label": columns[at] }, h("span", {}, cell ?? "–"))))))));
}

const search = (what) => h("label", { class: "search" }, h("span", {}, "Filter"), h("input", { type: "search", id: "filter", placeholder: what, autocomplete: "off", spellcheck: "false" }));
const matches = (item) => filter.text === "" || JSON.stringify(item).toLowerCase().includes(filter.text.toLowerCase());
const claim = (id) => id && h("span", { class: "claim", title: "what the client calls itself: proof of nothing" }, `“${id}”`);
const state = (word) => h("span", { class: `state ${word}` }, sign(word), words(word));

export function routeList() {
  const rows = routes().filter(matches).map((route) => ({
    key: route.name,
    cells: [h("a", { href: `#routes/${encodeURIComponent(route.name)}` }, route.name), state(route.state), route.reason && words(route.reason), `${rate(route.received_per_second)} / ${rate(route.delivered_per_second)}`, brief(route.in_flight + route.queued), time(route.latency_p99_seconds), brief(lostOf(route)), route.delivery],
  }));
  return panel("Routes", search("name, state, cause …"), table("Routes", ["Name", "State", "Why", "In / out a second", "Waiting", "99 % within", "Lost", "Promise"], rows, "No route fits."));
}

function endOf(id) {
  const node = nodeOf(id);
  return node && (node.kind === "weida" ? `weida ${node.label}` : `${node.kind} ${node.label} (${node.protocol})`);
}

export function oneRoute(name, width, unit) {
  const route = routes().find((it) => it.name === name);
  if (!route) return panel("No such route", null, h("p", { class: "empty" }, "It was taken out of the configuration, or never was in it. ", h("a", { href: "#routes" }, "All routes")));
  const edge = known.picture.edges.find((it) => it.route === name);
  const track = known.tracks.get(name);
  const facts = [
    ["From", endOf(edge?.from)], ["To", endOf(edge?.to)], ["Promise", `${route.delivery}, answered at “${words(route.ack_on)}”`], ["Loses by configuration", route.loss.map(words).join(", ") || "nothing"],
    ["Half within", time(route.latency_p50_seconds)], ["99 % within", time(route.latency_p99_seconds)], ["Oldest message", route.in_flight + route.queued > 0 ? time(route.oldest_age_seconds) : "none waits"],
    ["On the disk", bytes(route.spooled_bytes)], ["Breaker", words(route.breaker)], ["May have come twice", count(route.duplicates_possible)], ["End unknown", count(route.indeterminate)], ["Reached anew", `${count(route.redials)} times`],
  ];
  const causes = Object.entries(route.dropped);
  return [
    h("section", { class: "panel", "data-key": `one ${name}` },
      h("header", {}, h("h2", {}, name), state(route.state), h("div", { class: "choices" },
        route.state === "paused" ? act("resume", name, "Resume") : act("pause", name, "Pause"), route.dead_letters > 0 && h("a", { class: "button", href: "#deadletters" }, `${brief(route.dead_letters)} dead letters`))),
      route.reason && h("p", { class: "why" }, words(route.reason)),
      mirror({ up: [{ name: "received", values: track?.received ?? [] }], down: [{ name: "delivered", values: track?.delivered ?? [] }], width: width - 2 * unit, height: 13 * unit, beats: known.beats, unit, isBytes: false, step: 1, points: roomFor([{ values: track?.received ?? [] }], false),
        label: `Received ${rate(route.received_per_second)} and delivered ${rate(route.delivered_per_second)} messages a second now` }),
      h("dl", { class: "facts" }, facts.map(([title, value]) => h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value ?? "–"))))),
    panel("Where its messages ended", null, conservation([route]),
      causes.length > 0 && h("dl", { class: "facts" }, causes.map(([cause, messages]) => h("div", { "data-key": cause }, h("dt", {}, `Lost: ${words(cause)}`), h("dd", {}, count(messages)))))),
    route.copies_dropped.length > 0 && panel("Copies that subscribers did not get", null, table("Copies by topic", ["Topic", "Slow subscriber", "Full queue", "No connection", "Declined"],
      route.copies_dropped.map((it) => ({ key: it.topic, cells: [it.topic, count(it.subscriber_budget), count(it.subscriber_queue), count(it.no_parked_connection), count(it.declined)] })), "")),
  ];
}

const brokerStates = { running: "flowing", connecting: "retrying", broken: "broken" };

export function connections() {
  const brokers = known.status.brokers.map((it) => ({
    key: it.name,
    cells: [it.name, [it.protocol, it.version].filter(Boolean).join(" "), h("span", { class: "state" }, sign(brokerStates[it.state] ?? "idle"), it.state), time(it.for_seconds), it.reason && words(it.reason), count(Math.max(0, it.connects - 1)), count(it.in_flight), time(it.rtt_seconds), act("reconnect", it.name, "Dial anew")],
  }));
  const now = Date.now() / 1000;
  const listeners = known.lists.listeners?.map((it) => ({
    key: it.name,
    cells: [it.name, it.protocol, h("code", {}, it.address), count(it.sessions), count(it.accepted), Object.entries(it.refused).map(([what, times]) => `${words(what.replace("/", ": "))} ${count(times)}`).join(", ") || "none", it.certificate_ends ? `${Math.floor((it.certificate_ends - now) / 86_400)} days left` : "none"],
  })) ?? null;
  // Whoever proved nothing shares one line: there is no telling them apart.
  const peers = known.lists.peers?.map((it) => ({
    key: it.peer,
    cells: [h("code", { title: it.peer }, it.peer.replace(/^(sha256:.{12}).*/, "$1…")), count(it.accepted), count(it.dialled), time(it.for_seconds), bytes(it.bytes_received), bytes(it.bytes_sent), time(it.rtt_seconds), count(it.lost_packets)],
  })) ?? null;
  return [
    panel("Brokers that are dialled", null, table("Brokers", ["Name", "Protocol", "State", "For", "Why", "Dialled anew", "Unanswered", "Round trip", "Do"], brokers, "No broker is configured.")),
    panel("Listeners", null, table("Listeners", ["Name", "Protocol", "Address", "Here now", "Came so far", "Refused", "Certificate"], listeners, "Nothing listens.")),
    panel("Weida peers", null, table("Weida peers", ["Proved to be", "Came", "Dialled", "Here for", "Received", "Sent", "Round trip", "Packets lost"], peers, "Nobody is connected.")),
  ];
}

const SORTS = { client: (it) => it.unproved_id, principal: (it) => it.principal, queued: (it) => -it.queued };

export function sessions() {
  const key = SORTS[filter.sort];
  const all = known.lists.sessions?.filter(matches).sort((a, b) => (key(a) < key(b) ? -1 : 1));
  const rows = all?.map((it) => ({
    key: it.number,
    cells: [claim(it.unproved_id), it.principal, it.protocol, it.listener, it.address && h("code", {}, it.address), it.connected ? "yes" : "away", count(it.filters), `${count(it.queued)} · ${bytes(it.queued_bytes)}`,
      it.for_seconds != null ? act("end", String(it.number), "End", { "aria-label": `End the connection of ${it.unproved_id}` }) : ""],
  })) ?? null;
  const sorts = h("div", { class: "choices", role: "group", "aria-label": "Sort by" }, Object.keys(SORTS).map((name) => h("button", { type: "button", "data-act": "sort", "data-name": name, "aria-pressed": String(filter.sort === name) }, `by ${name}`)));
  return panel("Sessions", [sorts, search("client, principal, listener …")], table("Sessions", ["Calls itself", "Proved to be", "Protocol", "Listener", "Address", "Connected", "Filters", "Queued", "Do"], rows, "Nobody is here."));
}

export function refusals() {
  const rows = known.lists.refusals?.filter(matches).map((it) => ({
    key: it.id,
    cells: [h("time", { datetime: it.at }, new Date(it.at).toLocaleTimeString()), `${it.op}${it.count > 1 ? ` ×${count(it.count)}` : ""}`, words(it.cause), it.name && h("code", {}, it.name), it.answer, claim(it.unproved_id), it.principal ?? "nobody", it.listener, it.address && h("code", {}, it.address)],
  })) ?? null;
  return panel("Refusals", search("cause, client, topic …"), table("Refusals", ["When", "Wanted to", "Cause", "Name", "Was told", "Calls itself", "Proved to be", "Listener", "From"], rows, "Nobody was refused."));
}

export function deadLetters() {
  const rows = known.lists.deadletters?.filter(matches).map((it) => ({
    key: it.id,
    cells: [new Date(it.dead_at_ms).toLocaleString(), h("a", { href: `#routes/${encodeURIComponent(it.route)}` }, it.route), h("code", {}, it.topic), words(it.cause), it.error, count(it.attempts), bytes(it.payload_bytes),
      h("span", { class: "acts" }, act("replay", it.id, "Send again"), act("payload", it.id, "Read"), act("discard", it.id, "Discard", { class: "danger" }))],
  })) ?? null;
  const waiting = routes().filter((route) => route.dead_letters > 0);
  const all = h("div", { class: "choices" }, waiting.map((route) => act("replay-all", route.name, `Send all ${brief(route.dead_letters)} of ${route.name} again`)));
  return panel("Dead letters", [all, search("route, topic, cause …")], table("Dead letters", ["Given up", "Route", "Topic", "Cause", "Last answer", "Attempts", "Size", "Do"], rows, "Every message found its way."));
}
