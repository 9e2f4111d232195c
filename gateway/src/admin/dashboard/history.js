// The past: the charts of throughput, backlog and losses, and the list of alarms and starts.

import { areaChart, bar, chartPoints, legend } from "./chart.js";
import { h, bytes, compact, count, duration, humanize, plural, rate } from "./dom.js";
import { ALARM_LOOKS, withCode } from "./problems.js";
import { addSeries, protocolName, ratesByProtocol, routes, store, sum } from "./store.js";
import { button, empty, paged, panel, routeLink, routeUrl, siteUrl, stateIcon, table } from "./widgets.js";

const LOSSES_PER_PAGE = 5;
const EVENTS_PER_PAGE = 8;
/** The narrowest chart, in rem, that is drawn beside others. */
const MIN_CHART_WIDTH = 22;

/** The selected time range and unit of the charts. */
export const chartOptions = { past: "recent", unit: "messages" };

const choice = (name, value, text) =>
  button("choose", name, text, {
    "data-value": value,
    "aria-pressed": String(chartOptions[name] === value),
  });

const figure = (title, caption, ...content) =>
  h(
    "div",
    { class: "figure", "data-key": title },
    h("header", {}, h("h3", {}, title), h("small", {}, caption)),
    content,
  );

function throughput(histories, route, frame) {
  const isBytes = chartOptions.unit === "bytes";
  const format = isBytes ? bytes : rate;
  const sides = ["received", "delivered"].map((title) => {
    const name = isBytes ? `${title}_bytes` : title;
    const series = route
      ? [{ name: title, values: histories.get(route.name)?.[name] ?? [] }]
      : ratesByProtocol(histories, name);
    return { title, series };
  });
  const now = ({ title, series }) =>
    `${format(sum(series.map(({ values }) => values.at(-1) ?? 0)))} ${title}`;
  const unit = isBytes ? "bytes per second" : "messages per second";
  const names = new Set(sides.flatMap(({ series }) => series.map(({ name }) => name)));
  return figure(
    route ? "Throughput" : "Throughput by protocol",
    unit,
    areaChart({ ...frame, sides, format, label: `${unit}: ${sides.map(now).join(", ")}` }),
    !route && legend([...names], protocolName),
  );
}

function backlog(tracks, frame) {
  const values = tracks.map(([, track]) => track.backlog).reduce(addSeries, []);
  const caption = `${compact(values.at(-1))} now, at most ${compact(Math.max(0, ...values))}`;
  const sides = [{ series: [{ name: "backlog", values }] }];
  const label = `Waiting messages: ${caption}`;
  return figure("Backlog", caption, areaChart({ ...frame, sides, combine: "max", label }));
}

/** Lists the routes and other parts that lost messages, each with its causes. */
function lossesByPart(tracks) {
  const parts = new Map();
  for (const [route, track] of tracks) {
    for (const { part, cause, messages } of track.lost) {
      const name = route ?? part ?? "others";
      if (!parts.has(name)) parts.set(name, { name, route, total: 0, causes: new Map() });
      const row = parts.get(name);
      row.total += messages;
      row.causes.set(cause, (row.causes.get(cause) ?? 0) + messages);
    }
  }
  const rows = [...parts.values()].sort((a, b) => b.total - a.total);
  if (rows.length === 0) return null;
  const [shown, pager] = paged("losses", rows, LOSSES_PER_PAGE);
  const line = ({ name, route, total, causes }) =>
    h(
      "li",
      { "data-key": name, "data-drops": name },
      route ? routeLink(name) : h("span", { title: name }, name),
      bar([...causes], rows[0].total),
      h("span", { class: "number" }, count(total)),
    );
  const causes = new Set(rows.flatMap((row) => [...row.causes.keys()]));
  return [h("ul", { class: "bars" }, shown.map(line)), legend([...causes]), pager];
}

function losses(tracks, frame) {
  const all = tracks.flatMap(([, track]) => track.lost);
  const byCause = new Map();
  for (const { ago, cause, messages } of all) {
    if (!byCause.has(cause)) byCause.set(cause, Array(frame.points).fill(0));
    byCause.get(cause)[Math.max(0, frame.points - 1 - ago)] += messages;
  }
  const series = [...byCause].map(([name, values]) => ({ name, values }));
  const total = (entries) => sum(entries.map(({ messages }) => messages));
  const expected = total(all.filter((entry) => entry.expected));
  const period = frame.known < frame.points ? " since the start" : "";
  const caption = plural(total(all), "message") + period + (expected > 0 ? `, ${compact(expected)} expected` : "");
  const label = `Lost: ${caption}`;
  return figure(
    "Lost",
    caption,
    areaChart({ ...frame, sides: [{ series }], combine: "sum", label }),
    lossesByPart(tracks),
  );
}

/** Returns a track with the losses of the queues that a route fills, or nothing. */
function queueTrack(histories, route) {
  const path = route.paths?.to?.path;
  if (!path || route.lost_in_queues === 0) return [];
  // A placeholder, as in `/down/{1}`, stands for the name of a site.
  const literals = path.split(/\{[^}]*\}/).map((text) => text.replace(/\W/g, (symbol) => `\\${symbol}`));
  const pattern = new RegExp(`^queue ${literals.join("[^/]+")}$`);
  const lost = histories.get(null)?.lost.filter(({ part }) => pattern.test(part)) ?? [];
  return [[null, { lost }]];
}

/** Draws the charts of one route, or without a `route` those of the whole gateway. */
export function chartsPanel(width, unit, route) {
  const isDay = chartOptions.past === "day";
  const histories = isDay ? (store.day ?? new Map()) : store.histories;
  const names = route ? [route.name] : [...routes().map(({ name }) => name), null];
  const tracks = names.filter((name) => histories.has(name)).map((name) => [name, histories.get(name)]);
  const columns = width >= 3 * (MIN_CHART_WIDTH + 1.5) * unit ? 3 : 1;
  const longest = Math.max(0, ...tracks.map(([, track]) => track.backlog.length));
  const frame = {
    // The panel's padding and border, and the gaps between the columns.
    width: (width - 2 * unit - 2 - (columns - 1) * 1.5 * unit) / columns,
    height: (columns > 1 ? 12 : 10) * unit,
    unit,
    step: isDay ? 60 : 1,
    sampleCount: isDay ? 0 : store.sampleCount,
    points: chartPoints(longest, isDay),
    // The losses of the current minute are at the newest point, even before that has its rates.
    known: Math.max(1, longest),
  };
  const flow = throughput(histories, route, frame);
  const waiting = backlog(tracks, frame);
  return panel(
    "Traffic",
    h(
      "div",
      { class: "choices", role: "group", "aria-label": "Chart options" },
      choice("unit", "messages", "msg/s"),
      choice("unit", "bytes", "bytes/s"),
      choice("past", "recent", "15 min"),
      choice("past", "day", "24 h"),
    ),
    h(
      "div",
      { class: "figures", style: { "--columns": columns } },
      route ? [waiting, flow] : [flow, waiting],
      losses(route ? [...tracks, ...queueTrack(histories, route)] : tracks, frame),
    ),
  );
}

const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dateFormat = new Intl.DateTimeFormat("en-GB", { weekday: "short", day: "numeric", month: "short" });

/** Draws a time in the browser's time zone, without its date if that is the date of `previous`. */
export function moment(at, previous) {
  const date = new Date(at);
  const isSameDay = previous && new Date(previous).toDateString() === date.toDateString();
  const day = isSameDay ? "" : `${dateFormat.format(date)} `;
  return h("time", { datetime: at, title: at }, day, timeFormat.format(date));
}

function alarmEvent(entry) {
  const { alarm, since, until } = entry;
  const isRoute = routes().some(({ name }) => name === alarm.subject) && !alarm.code.startsWith("broker_");
  const href = siteUrl(alarm) ?? (isRoute ? routeUrl(alarm.subject) : null);
  const notes = [
    until === null && "still active",
    entry.count > 1 && `${count(entry.count)} times`,
    entry.interrupted && "cut off by a restart",
  ];
  return {
    key: `${alarm.code} ${alarm.subject} ${since}`,
    latest: until === null ? Infinity : Date.parse(until),
    at: since,
    when: [moment(since), " – ", until ? moment(until, since) : "now"],
    icon: ALARM_LOOKS[alarm.severity][0],
    title: [`${humanize(alarm.code)}: `, href ? h("a", { href }, alarm.subject) : alarm.subject],
    text: alarm.message,
    lasted: [duration(entry.seconds), ...notes.filter(Boolean)].join(", "),
    backlog: entry.largest_backlog,
    lost: entry.lost,
  };
}

function startEvent(start, index, all) {
  const { at, previous_run: previous, previous_stop: stop } = start;
  const isUnclean = ["crashed", "failed"].includes(previous);
  const hasLost = start.lost_at_stop > 0;
  return {
    key: `start ${at} ${all.length - index}`,
    latest: Date.parse(at),
    at,
    when: moment(at),
    icon: isUnclean || hasLost ? "warning" : "flowing",
    title: `start: ${start.name} ${start.version}`,
    text: start.message + (hasLost ? `; the stop lost ${plural(start.lost_at_stop, "message")}` : ""),
    lasted: stop && `down for ${duration(Math.max(0, Date.parse(at) - Date.parse(stop)) / 1000)}`,
    lost: stop && start.lost_at_stop,
  };
}

/** Returns whether an alarm is about a route, or about the outage of a broker at one of its ends. */
const concerns = ({ code, subject }, route) =>
  code === "broker_down"
    ? [route.edge?.from, route.edge?.to].includes(`broker:${subject}`)
    : [route.name, route.id].includes(subject);

/** Lists the alarms of one route, or without a `route` all alarms and starts. */
export function historyPanel(route) {
  if (store.status.anonymous) return null;
  const { recent_alarms: alarms, recent_starts: starts } = store.status;
  // The overview leaves out the routes that only waited for a broker, whose entry includes them.
  const shown = alarms.filter((entry) => (route ? concerns(entry.alarm, route) : !entry.caused_by));
  const events = [...shown.map(alarmEvent), ...(route ? [] : starts.map(startEvent))];
  events.sort((a, b) => b.latest - a.latest || b.at.localeCompare(a.at));
  if (events.length === 0) return panel("History", null, empty("No alarms so far."));
  const [page, pager] = paged("history", events, EVENTS_PER_PAGE);
  const number = (value, kind) =>
    typeof value === "number" ? h("span", { class: value > 0 && kind }, count(value)) : null;
  const description = ({ icon, title, text }) => [
    h("b", {}, stateIcon(icon), title),
    h("small", {}, withCode(text)),
  ];
  return panel(
    "History",
    shown.filter(({ lost }) => lost > 0).length > 1 && h("small", {}, "a loss can appear in several entries"),
    table("Past alarms and starts", page, (event) => event.key, [
      ["When", (event) => event.when],
      ["Event", description, "text event"],
      ["Duration", (event) => event.lasted, "lasted"],
      ["Largest backlog", (event) => number(event.backlog), "number"],
      ["Lost", (event) => number(event.lost, "bad"), "number"],
    ]),
    pager,
  );
}
