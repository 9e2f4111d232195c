// The dashboard's copy of the gateway's state and of its last 15 minutes of traffic. Rates arrive
// as events. Everything else is polled every two seconds while the page is visible.

import { ApiError, request, silence, streamEvents } from "./api.js";
import { humanize } from "./dom.js";
import { refreshLists } from "./lists.js";

const SERIES = ["received", "delivered", "dropped", "received_bytes", "delivered_bytes", "backlog"];
const MAX_POINTS = 900;
const POLL_INTERVAL_MS = 2000;
/** A gateway that has sent nothing for this long counts as unreachable. It sends rates every second. */
const MAX_SILENCE_MS = 6000;

export const store = {
  status: null,
  topology: { nodes: [], edges: [] },
  /** The traffic series of each route by name, and under `null` of all other parts. The newest
   * point is last. */
  histories: new Map(),
  /** Number of samples received. Anchors the downsampling groups, so that charts scroll smoothly. */
  sampleCount: 0,
  day: null,
  online: true,
  /** When the status was received. */
  updatedAt: null,
  /** The gateway's explanation, if it has rejected the last poll. */
  refusal: null,
  /** Why the user has to sign in, or null. */
  signInReason: null,
};

let notify = () => {};
let nodesById = new Map();

const emptyHistory = () => ({ ...Object.fromEntries(SERIES.map((name) => [name, []])), lost: [] });

function addRates(rates) {
  store.sampleCount += 1;
  for (const track of store.histories.values()) {
    for (const lost of track.lost) lost.ago += 1;
    while (track.lost.length > 0 && track.lost[0].ago >= MAX_POINTS) track.lost.shift();
  }
  for (const sample of rates) {
    if (!store.histories.has(sample.route)) store.histories.set(sample.route, emptyHistory());
    const track = store.histories.get(sample.route);
    for (const name of SERIES) {
      track[name].push(sample[`${name}_per_second`] ?? sample[name]);
      if (track[name].length > MAX_POINTS) track[name].shift();
    }
    track.lost.push(...sample.lost);
  }
}

async function loadHistory() {
  const { routes } = await request("/api/v1/history");
  store.histories = new Map(routes.map(({ route, track }) => [route, track]));
  store.sampleCount = Math.max(0, ...routes.map(({ track }) => track.received.length));
}

export async function loadDay() {
  const { routes } = await request("/api/v1/history?past=day");
  store.day = new Map(routes.map(({ route, track }) => [route, track]));
  notify();
}

/** The numbers of the last refreshes that have started and finished. They can overlap. */
const refreshes = { started: 0, finished: 0 };

/** Adds empty values for what the gateway does not tell a caller without a token. */
function fillSummary(status) {
  const fill = (item, defaults) => Object.assign(item, { ...defaults, ...item });
  fill(status, { name: "Gateway", memory_bytes: null, memory_high_bytes: null });
  fill(status, { paths: [], recent_alarms: [], recent_starts: [], denied_peers: [] });
  for (const alarm of status.alarms) fill(alarm, { message: humanize(alarm.code) });
  for (const route of status.routes)
    fill(route, { definition: { name: route.name }, loss: [], copies_dropped: [] });
}

/** Marks the state as outdated. Nothing is known to move then. */
function setOffline() {
  store.online = false;
  for (const route of routes()) Object.assign(route, { received_per_second: null, delivered_per_second: null });
  notify();
}

export async function refresh() {
  const number = ++refreshes.started;
  const status = await request("/api/v1/status");
  // A long list must not delay the status.
  refreshLists();
  const topology = await request("/api/v1/topology");
  if (number < refreshes.finished) return;
  refreshes.finished = number;
  if (status.anonymous) fillSummary(status);
  const edges = new Map(topology.edges.map((edge) => [edge.route, edge]));
  const pathsOf = (role) =>
    new Map(status.paths.flatMap((path) => path[role].map((name) => [name, path])));
  const [read, written] = [pathsOf("readers"), pathsOf("writers")];
  for (const route of status.routes) {
    route.edge = edges.get(route.name);
    route.paths = { from: read.get(route.name), to: written.get(route.name) };
  }
  nodesById = new Map(topology.nodes.map((node) => [node.id, node]));
  store.status = status;
  store.topology = topology;
  Object.assign(store, { online: true, updatedAt: new Date(), refusal: null });
  notify();
}

let isThrottled = false;
let isRefreshPending = false;

/** Refreshes at most once a second, because each rejected operation can cause an event. */
async function refreshThrottled() {
  if (isThrottled) {
    isRefreshPending = true;
    return;
  }
  isThrottled = true;
  await refresh().catch(() => {});
  setTimeout(() => {
    isThrottled = false;
    if (isRefreshPending) {
      isRefreshPending = false;
      refreshThrottled();
    }
  }, 1000);
}

export async function start(onChange) {
  notify = onChange;
  let pollStart = null;
  const poll = async () => {
    if (document.hidden || store.signInReason) return;
    // Polls that pile up at a slow gateway would delay every other request.
    if (pollStart !== null) {
      // A frozen gateway accepts connections, and so causes no error.
      if (Math.min(silence(), performance.now() - pollStart + POLL_INTERVAL_MS) > MAX_SILENCE_MS) setOffline();
      return;
    }
    pollStart = performance.now();
    try {
      await refresh();
    } catch (error) {
      store.refusal = error instanceof ApiError ? error.message : null;
      setOffline();
    }
    pollStart = null;
  };
  setInterval(poll, POLL_INTERVAL_MS);
  document.addEventListener("visibilitychange", poll);
  await poll();
  if (store.signInReason) return;
  streamEvents(
    (kind, data) => {
      if (kind !== "rates") refreshThrottled();
      else addRates(data);
      notify();
    },
    (online) => {
      // Samples may have been missed while disconnected, so reload the history.
      if (online) loadHistory().then(notify, () => {});
      else setOffline();
    },
  );
}

// --- Queries shared by several views ---

const protocols = () => store.topology?.protocols ?? [];
export const protocolName = (id) => protocols().find((protocol) => protocol.id === id)?.title ?? id;

/** The CSS classes of a series. A protocol other than weida gets one of six hues by its position. */
export function protocolClass(id) {
  const position = protocols().findIndex((protocol) => protocol.id === id);
  return position < 0 || id === "weida" ? id : `${id} hue-${position % 6}`;
}

export const routes = () => store.status?.routes ?? [];
export const findNode = (id) => nodesById.get(id);
export const sum = (numbers) => numbers.reduce((all, number) => all + number, 0);
export const lostTotal = (route) => sum(Object.values(route.lost)) + route.lost_in_queues;

/** Adds two series. They can differ in length, and are aligned at their newest point. */
export function addSeries(first, second) {
  const length = Math.max(first.length, second.length);
  const at = (values, index) => values[index - length + values.length] ?? 0;
  return Array.from({ length }, (_, index) => at(first, index) + at(second, index));
}

/** Ranks the conditions that are problems. */
export const SEVERITY = { broken: 5, retrying: 4, failing: 3, blocked: 2, dropping: 1 };

/** Returns a route's state, or `dropping` if it is running but has recently dropped messages. */
export const condition = (route) =>
  route.edge?.lost_lately > 0 && ["flowing", "idle"].includes(route.state)
    ? "dropping"
    : route.state;
export const severity = (route) => SEVERITY[condition(route)] ?? 0;
export const isProblem = (route) => severity(route) > 0;

/** Describes a route that has matched nothing. */
export const unmatchedHint = ({ unmatched: { message, similar_topics: topics } }) =>
  message.replaceAll("`", '"') +
  (topics.length > 0 ? `. Similar topics seen: "${topics.join('", "')}"` : "");

/** Returns how full the store is, or a part of it. Undefined if it is not in use. */
export const fillLevel = (kind, name = "store") =>
  store.status.store_usage.find((level) => level.kind === kind && level.name === name);

/** Returns the routes at which messages enter the gateway (`from`), or leave it (`to`). */
export const outerRoutes = (end) => routes().filter((route) => !(route.paths[end]?.readers.length > 0));

/** Sums a series by protocol: the source's for received, the destination's for delivered. */
export function ratesByProtocol(histories, name) {
  const end = name.startsWith("received") ? "from" : "to";
  const all = new Map();
  for (const edge of outerRoutes(end).flatMap((route) => route.edge ?? [])) {
    const points = histories.get(edge.route)?.[name] ?? [];
    const protocol = findNode(edge[end])?.protocol ?? "weida";
    all.set(protocol, addSeries(all.get(protocol) ?? [], points));
  }
  return [...all].sort().map(([protocol, values]) => ({ name: protocol, values }));
}
