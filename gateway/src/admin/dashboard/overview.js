// The first view: is everything well, what moves, what is lost, and does the sum agree.

import { h, brief, bytes, count, rate, time, words } from "./dom.js";
import { bar, legend, mirror, roomFor, spark } from "./chart.js";
import { picture, sign } from "./picture.js";
import { byProtocol, known, lostOf, protocolName, routes, sum } from "./store.js";

/** What the person chose: seconds or minutes, messages or bytes. */
export const chosen = { past: "quarter", unit: "messages" };

const total = (name) => {
  const all = [...known.tracks.values()].map((track) => track[name]);
  const length = Math.max(0, ...all.map((values) => values.length));
  return Array.from({ length }, (_, at) => sum(all.map((values) => values[at - length + values.length] ?? 0)));
};

const card = (name, value, unit, more, line) =>
  h("div", { class: "card", "data-key": name }, h("dt", {}, name), h("dd", {}, h("b", {}, value), unit && h("span", {}, ` ${unit}`), more && h("small", {}, more), line));

function cards() {
  const all = routes();
  const [received, delivered, dropped] = ["received", "delivered", "dropped"].map(total);
  const minute = [...known.tracks.values()].flatMap((track) => track.lost).filter((lost) => lost.ago < 60);
  const lost = sum(minute.map((it) => it.messages));
  const waiting = sum(all.map((route) => route.queued + route.in_flight));
  const oldest = Math.max(0, ...all.map((route) => route.oldest_age_seconds));
  const dead = sum(all.map((route) => route.dead_letters));
  const now = (name) => bytes(total(name).at(-1) ?? 0);
  return h("dl", { class: "cards" },
    card("Received", rate(received.at(-1)), "msg/s", `${now("received_bytes")}/s`, spark(received, known.beats)),
    card("Delivered", rate(delivered.at(-1)), "msg/s", `${now("delivered_bytes")}/s`, spark(delivered, known.beats)),
    card("Dropped in the last minute", brief(lost), "", `${brief(sum(all.map(lostOf)))} since startup`, dropped.some(Boolean) && spark(dropped, known.beats, "bad")),
    card("Pending", brief(waiting), "", waiting > 0 ? `oldest: ${time(oldest)}` : "no backlog"),
    card("Dead letters", brief(dead), "", dead > 0 ? h("a", { href: "#deadletters" }, "View dead letters") : "none"));
}

function alarms() {
  const all = known.status.alarms;
  if (all.length === 0) return null;
  return h("section", { class: "alarms", "data-key": "alarms", "aria-label": "Alarms" }, h("ul", {},
    all.map((alarm) => h("li", { "data-key": `${alarm.code} ${alarm.subject}` }, sign("blocked"), h("b", {}, alarm.subject), ` ${alarm.message}`, h("small", {}, words(alarm.code))))));
}

const choice = (name, value, text) =>
  h("button", { type: "button", "data-act": "choose", "data-name": name, "data-value": value, "aria-pressed": String(chosen[name] === value) }, text);

function rates(width, unit) {
  const isDay = chosen.past === "day";
  const isBytes = chosen.unit === "bytes";
  const tracks = isDay ? known.day ?? new Map() : known.tracks;
  const suffix = isBytes ? "_bytes" : "";
  const [up, down] = [byProtocol(tracks, `received${suffix}`), byProtocol(tracks, `delivered${suffix}`)];
  const now = (series) => series.map(({ name, values }) => `${protocolName(name)} ${isBytes ? bytes(values.at(-1)) : rate(values.at(-1))}`).join(", ") || "none";
  const label = `${isBytes ? "Bytes" : "Messages"} per second by protocol. Received: ${now(up)}. Delivered: ${now(down)}.`;
  const names = [...new Set([...up, ...down].map(({ name }) => name))];
  return h("section", { class: "panel", "data-key": "rates" },
    h("header", {}, h("h2", {}, "Throughput by protocol"), h("div", { class: "choices", role: "group", "aria-label": "Chart options" },
      choice("unit", "messages", "msg/s"), choice("unit", "bytes", "bytes/s"), choice("past", "quarter", "15 min"), choice("past", "day", "24 h"))),
    mirror({ up, down, width, height: 13 * unit, beats: isDay ? 0 : known.beats, unit, isBytes, step: isDay ? 60 : 1, points: roomFor([...up, ...down], isDay), label }),
    legend(names, protocolName));
}

function drops() {
  const tracks = chosen.past === "day" ? known.day ?? new Map() : known.tracks;
  const rows = routes().map((route) => {
    const causes = new Map();
    for (const { cause, messages } of tracks.get(route.name)?.lost ?? []) causes.set(cause, (causes.get(cause) ?? 0) + messages);
    return { name: route.name, causes: [...causes].sort((a, b) => b[1] - a[1]) };
  }).filter((row) => row.causes.length > 0);
  if (rows.length === 0) return null;
  const of = (row) => sum(row.causes.map(([, messages]) => messages));
  const longest = Math.max(...rows.map(of));
  const causes = [...new Set(rows.flatMap((row) => row.causes.map(([cause]) => cause)))];
  return h("section", { class: "panel", "data-key": "drops" },
    h("header", {}, h("h2", {}, "Dropped messages by cause"), h("small", {}, chosen.past === "day" ? "last 24 hours" : "last 15 minutes")),
    h("ul", { class: "bars" }, rows.sort((a, b) => of(b) - of(a)).map((row) => h("li", { "data-key": row.name, "data-drops": row.name },
      h("a", { href: `#routes/${encodeURIComponent(row.name)}` }, row.name), bar(row.causes, longest), h("span", { class: "number" }, count(of(row)))))), legend(causes));
}

const COLUMNS = [["received", "Received"], ["delivered", "Delivered"], ["filtered", "Filtered"], ["dropped", "Dropped"], ["dead_lettered", "Dead-lettered"], ["expired", "Expired"], ["requeued", "Requeued"], ["waiting", "Pending"]];

/** The law that every message ends in one place: since startup; Unaccounted should be 0. */
export function conservation(all) {
  const value = (route, name) => (name === "dropped" ? lostOf(route) : name === "waiting" ? route.in_flight + route.queued : route[name]);
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Message totals by route" }, h("table", { class: "law" },
    h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "Route"), COLUMNS.map(([, title]) => h("th", { scope: "col", class: "number" }, title)), h("th", { scope: "col", class: "number" }, "Unaccounted"))),
    h("tbody", {}, all.map((route) => h("tr", { "data-key": route.name },
      h("th", { scope: "row" }, h("a", { href: `#routes/${encodeURIComponent(route.name)}` }, route.name)),
      COLUMNS.map(([name, title]) => h("td", { "data-label": title, class: name === "dropped" && value(route, name) > 0 ? "number bad" : "number" }, count(value(route, name)))),
      h("td", { "data-label": "Unaccounted", class: route.difference === 0 ? "number good" : "number bad" }, count(route.difference)))))));
}

export function overview(width, unit) {
  // One column on a telephone, two below the picture on a desk, and beside it on a wall.
  const isWall = width > 120 * unit;
  const inner = (isWall ? width * 0.58 : width) - 2 * unit;
  const dropped = drops();
  const half = isWall ? width * 0.42 - 3 * unit : dropped && width > 70 * unit ? (width - unit) / 2 - 2 * unit : inner;
  const drawn = h("section", { class: "panel", "data-key": "picture" }, h("header", {}, h("h2", {}, "Topology"), h("small", {}, "source → route → destination; line width shows the message rate")), picture(inner, unit));
  const pair = h("div", { class: "pair", "data-key": "pair" }, rates(half, unit), dropped);
  return [
    alarms(),
    cards(),
    isWall ? h("div", { class: "wall", "data-key": "wall" }, drawn, pair) : [drawn, pair],
    h("section", { class: "panel", "data-key": "law" }, h("header", {}, h("h2", {}, "Message totals"), h("small", {}, "since startup; Unaccounted should be 0")), conservation(routes())),
  ];
}
