// What is known of the gateway now, and of its last quarter of an hour. Events bring what moves; the rest is looked at every two
// seconds, and only while somebody sees the page.

import { ask, listen } from "./api.js";

const SERIES = ["received", "delivered", "dropped", "received_bytes", "delivered_bytes"];
const POINTS = 900;
const LOOK = 2000;

export const known = {
  status: null,
  picture: { nodes: [], edges: [] },
  /** Route name to its series, newest last. */
  tracks: new Map(),
  /** Points so far: says where groups of points begin, so that they do not change as the picture moves. */
  beats: 0,
  day: null,
  lists: { sessions: null, refusals: null, deadletters: null, listeners: null, peers: null },
  onLine: true,
};

let changed = () => {};
/** Lists that the shown view needs. */
let wanted = [];

const empty = () => ({ ...Object.fromEntries(SERIES.map((name) => [name, []])), lost: [] });

function remember(rates) {
  known.beats += 1;
  for (const track of known.tracks.values()) {
    for (const lost of track.lost) lost.ago += 1;
    while (track.lost.length > 0 && track.lost[0].ago >= POINTS) track.lost.shift();
  }
  for (const it of rates) {
    if (!known.tracks.has(it.route)) known.tracks.set(it.route, empty());
    const track = known.tracks.get(it.route);
    for (const name of SERIES) {
      track[name].push(it[name.replace("_bytes", "_bytes_per_second").replace(/^(received|delivered|dropped)$/, "$1_per_second")] ?? 0);
      if (track[name].length > POINTS) track[name].shift();
    }
    for (const [cause, messages] of Object.entries(it.lost ?? {})) track.lost.push({ ago: 0, cause, messages });
  }
}

async function loadPast() {
  const { routes } = await ask("/api/v1/history");
  known.tracks = new Map(routes.map(({ route, track }) => [route, track]));
  known.beats = Math.max(0, ...routes.map(({ track }) => track.received.length));
}

export async function loadDay() {
  const { routes } = await ask("/api/v1/history?past=day");
  known.day = new Map(routes.map(({ route, track }) => [route, track]));
  changed();
}

export async function look() {
  const lists = wanted.map(async (name) => {
    known.lists[name] = (await ask(`/api/v1/${name}?limit=500`)).items;
  });
  const [status, picture] = await Promise.all([ask("/api/v1/status"), ask("/api/v1/topology"), ...lists]);
  known.status = status;
  known.picture = picture;
  changed();
}

/** Looks now, and once more a second later if that is asked for meanwhile: whoever is refused a thousand times a second makes as many events. */
let resting = false;
let again = false;
function lookSoon() {
  if (resting) {
    again = true;
    return;
  }
  resting = true;
  look().catch(() => {});
  setTimeout(() => {
    resting = false;
    if (again) {
      again = false;
      lookSoon();
    }
  }, 1000);
}

/** The view that is shown needs these lists. */
export function want(lists) {
  wanted = lists;
  look().catch(() => {});
}

export async function begin(onChange) {
  changed = onChange;
  const tryToLook = async () => {
    if (document.hidden) return;
    try {
      await look();
      known.onLine = true;
    } catch {
      known.onLine = false;
      changed();
    }
  };
  await tryToLook();
  listen(
    (kind, data) => {
      if (kind === "rates") remember(data);
      else lookSoon();
      changed();
    },
    (onLine) => {
      // After a cut seconds may be missing: the gateway has them.
      if (onLine) loadPast().then(changed, () => {});
      else {
        known.onLine = false;
        changed();
      }
    },
  );
  setInterval(tryToLook, LOOK);
  document.addEventListener("visibilitychange", tryToLook);
}

// --- questions that several views ask ---

const protocols = () => known.picture?.protocols ?? [];
export const protocolName = (id) => protocols().find((protocol) => protocol.id === id)?.title ?? id;

/** The CSS classes of a series. A protocol other than weida gets one of five hues by its position. */
export function protocolClass(id) {
  const position = protocols().findIndex((protocol) => protocol.id === id);
  return position < 0 || id === "weida" ? id : `${id} hue-${position % 5}`;
}

export const routes = () => known.status?.routes ?? [];
export const nodeOf = (id) => known.picture.nodes.find((node) => node.id === id);
export const sum = (numbers) => numbers.reduce((all, one) => all + one, 0);
export const lostOf = (route) => sum(Object.values(route.dropped));

/** Rates of one kind by protocol: what comes in counts for the source, what goes out for the destination. */
export function byProtocol(tracks, name) {
  const end = name.startsWith("received") ? "from" : "to";
  const all = new Map();
  for (const edge of known.picture.edges) {
    const points = tracks.get(edge.route)?.[name] ?? [];
    const protocol = nodeOf(edge[end])?.protocol ?? "weida";
    const so = all.get(protocol) ?? [];
    // Newest last, so they are added from the end.
    const length = Math.max(so.length, points.length);
    all.set(protocol, Array.from({ length }, (_, at) => (so[at - length + so.length] ?? 0) + (points[at - length + points.length] ?? 0)));
  }
  return [...all].sort().map(([protocol, values]) => ({ name: protocol, values }));
}
