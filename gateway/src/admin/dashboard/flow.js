// Draws routes from left to right: source, route, destination. Routes with the same source and
// destination form a group. While there are many routes, each group takes a single line. A path
// that routes read is drawn once, between its writers and its readers.

import { h, s, compact, count, plural, rate } from "./dom.js";
import {
  condition,
  findNode,
  isProblem,
  protocolClass,
  protocolName,
  routes,
  severity,
  store,
  sum,
  unmatchedHint,
} from "./store.js";
import {
  brokerIcon,
  button,
  empty,
  matches,
  paged,
  panel,
  routeUrl,
  search,
  selectButton,
  selection,
  stateIcon,
} from "./widgets.js";

const ROUTES_PER_PAGE = 10;
const GROUPS_PER_PAGE = 7;
/** A group shows one tile for each of its routes, up to this number. */
const MAX_TILES = 200;

/** The keys of `from` and `to` that name what a route reads or writes, in order of preference. */
const NAME_KEYS = [
  "topic",
  "topics",
  "filters",
  "subject",
  "subjects",
  "queue",
  "exchange",
  "stream",
  "bucket",
  "address",
  "table",
  "path",
  "events",
  "weida",
];

const endName = (end) =>
  [end?.[NAME_KEYS.find((key) => end?.[key] !== undefined)] ?? []].flat().join(", ");

/** Describes one end of a route. The endpoints at which peers send to this gateway count as one end. */
export function routeEnd(route, side) {
  if (route.paths?.[side]) return describePath(route.paths[side]);
  const node = findNode(route.edge?.[side]);
  if (!node) {
    // A disabled route is not part of the topology.
    const end = route.definition[side] ?? {};
    const name = end.broker ?? end.listener ?? end.socket;
    const known = findNode(`broker:${name}`) ?? findNode(`listen:${name}`);
    return known ? describeNode(known) : describeNode({ kind: "weida", label: end.weida ?? "/" });
  }
  return describeNode(node);
}

function describePath(path) {
  const kind = path.kind === "queue" ? "weida queue" : "weida path";
  // A path with a placeholder stands for one queue per site.
  const text = path.path.includes("{") ? `${kind}s` : `${kind}, ${plural(path.peers, "peer")}`;
  return { id: `path:${path.path}`, name: path.path, protocol: "weida", text, kind, path };
}

function describeNode({ id, kind, label, protocol, state }) {
  if (kind === "weida") {
    const peer = /^[a-z+]+:\/\/(?:.*@)?([^/]+)/.exec(label)?.[1];
    return {
      id: `weida:${peer ?? ""}`,
      name: peer ?? "weida",
      protocol: "weida",
      text: peer ? "weida peer" : store.status.anonymous ? "paths or peers" : "local endpoints",
      isPeer: Boolean(peer),
    };
  }
  if (kind === "route") return { id, name: label, protocol, text: "dead letters" };
  if (["replies", "summaries", "timer"].includes(kind)) return { id, name: label, protocol, text: kind };
  if (["connecting", "broken"].includes(state))
    return { id, name: label, protocol, text: "disconnected", isDown: true };
  if (store.status.alarms.some(({ code, subject }) => code === "component_down" && subject === label))
    return { id, name: label, protocol, text: "unavailable", isDown: true };
  if (state && state !== "running")
    return { id, name: label, protocol, text: state, icon: brokerIcon(state) };
  return { id, name: label, protocol, text: `${protocolName(protocol)} ${kind}` };
}

function groupsOf(all) {
  const groups = new Map();
  for (const route of all) {
    const [from, to] = [routeEnd(route, "from"), routeEnd(route, "to")];
    const key = `${from.id} ${to.id}`;
    if (!groups.has(key)) groups.set(key, { key, routes: [] });
    groups.get(key).routes.push(route);
  }
  return [...groups.values()];
}

/** Returns the line of one route. */
function routeLine(route) {
  const state = condition(route);
  const lost = route.edge?.lost_lately ?? 0;
  const text =
    route.state === "flowing" && route.delivered_per_second > 0
      ? `${rate(route.delivered_per_second)} msg/s`
      : route.unmatched
        ? "no match yet"
        : route.state;
  return {
    key: route.name,
    routes: [route],
    state,
    box: h(
      "a",
      {
        class: "route",
        href: routeUrl(route.name),
        "data-route": route.name,
        title: [route.name, state, route.reason, route.unmatched && unmatchedHint(route)]
          .filter(Boolean)
          .join(": "),
      },
      stateIcon(state),
      h("strong", {}, route.name),
      lost > 0 &&
        h(
          "span",
          { class: "drop-badge", title: "Dropped in the last minute" },
          `−${compact(lost)}`,
        ),
      h("small", {}, text),
    ),
  };
}

/** Returns one line for a whole group, with a tile for each route. */
function groupLine({ key, routes: members }) {
  const total = (name) => sum(members.map((route) => route[name]));
  const problems = members.filter(isProblem).length;
  const state =
    problems > 0
      ? condition(members[0])
      : members.some((route) => route.state === "flowing")
        ? "flowing"
        : "idle";
  // The tiles are a shortcut for the mouse. The button lists the same routes.
  const tile = (route) =>
    h("a", {
      class: condition(route),
      "data-key": route.name,
      href: routeUrl(route.name),
      title: `${route.name}: ${condition(route)}`,
      tabindex: "-1",
    });
  const summary = [
    stateIcon(state),
    h("strong", {}, plural(members.length, "route")),
    problems > 0 && h("span", { class: "problem-count" }, plural(problems, "problem")),
    h("small", {}, `${rate(store.online ? total("delivered_per_second") : null)} msg/s`),
  ];
  return {
    key,
    routes: members,
    state,
    box: h(
      "div",
      { class: "route group" },
      button("select", "group", summary, { "data-value": key }),
      h("div", { class: "tiles", "aria-hidden": "true" }, members.slice(0, MAX_TILES).map(tile)),
    ),
  };
}

const lineEnd = (line, side) => routeEnd(line.routes[0], side);

/** Returns whether no running route of a line is connected at one side. */
function isCut(line, side) {
  const edges = line.routes.map((route) => route.edge).filter(Boolean);
  const isConnected = edges.length === 0 || edges.some((edge) => edge[`${side}_connected`]);
  return !isConnected || Boolean(lineEnd(line, side).isDown);
}

/** Splits lines into one list for each source or destination, in the order of first appearance. */
function byEnd(lines, side) {
  const id = (line) => lineEnd(line, side).id;
  return [...new Set(lines.map(id))].map((end) => lines.filter((line) => id(line) === end));
}

/** Orders the lines at both sides, so that those of one node are adjacent and few of them cross. */
function arrange(lines) {
  const sources = byEnd(lines, "from");
  const position = (nodes, line) => nodes.findIndex((node) => node.includes(line));
  const center = (node) => sum(node.map((line) => position(sources, line))) / node.length;
  const destinations = byEnd(sources.flat(), "to").sort((a, b) => center(a) - center(b));
  for (const node of sources)
    node.sort((a, b) => position(destinations, a) - position(destinations, b));
  return { from: sources, to: destinations };
}

// Below the captions, each line takes two rows of the grid, so that a bend can end at its middle.
const middle = (row) => 2 * row + 3;
const gridRows = (row, length = 1) => `${middle(row) - 1} / span ${2 * length}`;

function nodeBox(lines, side, row) {
  const end = lineEnd(lines[0], side);
  if (end.isPeer && lines.every((line) => isCut(line, side)))
    Object.assign(end, { text: "unavailable", isDown: true });
  const icon = end.isDown ? "broken" : end.icon;
  return h(
    "a",
    {
      class: `node ${side} ${end.isDown ? "down" : protocolClass(end.protocol)}`,
      style: { "grid-row": gridRows(row, lines.length) },
      href: "#connections",
      "data-key": `${side} ${end.id}`,
      "data-node": end.id,
      title: `${end.name}: ${end.text}`,
    },
    h("strong", {}, end.name),
    h("small", {}, icon && stateIcon(icon), end.text),
  );
}

/** Draws a line in `row`. It bends if it meets its destination in another `endRow`. */
function drawLine(line, row, endRow) {
  const look = (side) => {
    if (isCut(line, side)) return "cut";
    const key = side === "from" ? "received_per_second" : "delivered_per_second";
    return line.routes.some((route) => route[key] > 0) ? "moving" : "";
  };
  const wire = (side) => {
    const name = line.routes.length === 1 ? endName(line.routes[0].definition[side]) : "";
    const label = name === lineEnd(line, side).name ? "" : name.replace(/^[a-z+]+:\/\/[^/]+/, "");
    const text = label && h("code", { title: label }, label);
    return h("span", { class: `wire ${side} ${look(side)}` }, text);
  };
  const bend = row !== endRow && [
    s(
      "svg",
      {
        class: `bend ${look("to")}`,
        style: { "grid-row": `${middle(row)} / ${middle(endRow)}` },
        viewBox: "0 0 2 2",
        preserveAspectRatio: "none",
        "aria-hidden": "true",
      },
      s("path", { d: row < endRow ? "M0 0C1 0 1 2 2 2" : "M0 2C1 2 1 0 2 0" }),
    ),
    h("span", { class: `wire tip ${look("to")}`, style: { "grid-row": gridRows(endRow) } }),
  ];
  return h(
    "div",
    {
      class: `line ${line.state}${bend ? " bent" : ""}`,
      style: { "--rows": gridRows(row) },
      "data-key": line.key,
    },
    wire("from"),
    line.box,
    wire("to"),
    bend,
  );
}

/** Returns the lines, with their sources and destinations, each of which appears once per side. */
function wiring(lines, sides = ["from", "to"]) {
  const nodes = arrange(lines);
  const row = (side, line) => nodes[side].flat().indexOf(line);
  const boxes = (side) =>
    sides.includes(side) && nodes[side].map((node) => nodeBox(node, side, row(side, node[0])));
  const drawn = nodes.from.flat().map((line, index) => drawLine(line, index, row("to", line)));
  return [boxes("from"), drawn, boxes("to")].flat();
}

const captions = (texts) =>
  h(
    "div",
    { class: "captions", "aria-hidden": "true" },
    texts.map((text) => h("small", {}, text)),
  );

function diagram(lines) {
  const hasGroups = lines.some((line) => line.routes.length > 1);
  return h(
    "div",
    { class: hasGroups ? "diagram grouped" : "diagram", "data-key": "diagram" },
    captions(["Source", "Route", "Destination"]),
    wiring(lines),
  );
}

/** Draws the peers of a path in `row`, like one more reader. */
function peersLine(path, isMoving, row) {
  const style = { "grid-row": gridRows(row) };
  return h(
    "div",
    { class: `line ${isMoving ? "flowing" : "idle"}`, "data-key": "peers" },
    h("span", { class: isMoving ? "wire peers moving" : "wire peers", style }),
    h(
      "a",
      { class: "node to weida", style, href: "#connections" },
      h("strong", {}, plural(path.peers, "peer")),
      h("small", {}, "weida over QUIC"),
    ),
  );
}

/** Draws a path between the lines that write to it and those that read it. */
function star(path, lines) {
  const at = (side) => lines.filter((line) => lineEnd(line, side).path === path);
  const [writers, readers] = [at("to"), at("from")];
  const { id, name, kind } = describePath(path);
  const isMoving = writers.some((line) => line.routes.some((route) => route.delivered_per_second > 0));
  const counts = [
    plural(path.writers.length, "writer"),
    plural(path.readers.length, "reader"),
    plural(path.peers, "peer"),
  ];
  return h(
    "div",
    { class: "star", "data-key": id },
    captions(["Source", "Path", "Destination"]),
    h("div", { class: "diagram writers" }, wiring(writers, ["from"])),
    h(
      "div",
      { class: "node path weida", "data-node": id },
      h("strong", { title: name }, name),
      h("small", {}, kind),
      h("small", {}, counts.map((text) => h("span", {}, text))),
    ),
    h(
      "div",
      { class: "diagram readers" },
      wiring(readers, ["to"]),
      path.peers > 0 && peersLine(path, isMoving, readers.length),
    ),
  );
}

/** Draws each path that routes read, and below them the other lines. */
function diagrams(lines) {
  const pathsOf = (line) =>
    ["from", "to"].map((side) => lineEnd(line, side).path).filter((path) => path?.readers.length > 0);
  const direct = lines.filter((line) => pathsOf(line).length === 0);
  const stars = [...new Set(lines.flatMap(pathsOf))].map((path) => star(path, lines));
  return [...stars, direct.length > 0 && diagram(direct)];
}

/** Draws each of the routes on a line of its own. */
export const routeDiagram = (all) => diagram(all.map(routeLine));

const STATE_FILTERS = {
  all: ["All", () => true],
  problems: ["Problems", isProblem],
  flowing: ["Flowing", (route) => condition(route) === "flowing"],
  idle: ["Idle", (route) => condition(route) === "idle"],
  stopped: ["Stopped", (route) => ["paused", "disabled"].includes(route.state)],
};

/** Returns the routes that match the search and the state filter, problems first, and the controls. */
export function selectRoutes() {
  const ends = (route) => ["from", "to"].map((side) => routeEnd(route, side));
  const found = routes().filter((route) =>
    matches([
      route.name,
      endName(route.definition.from),
      endName(route.definition.to),
      condition(route),
      route.reason,
      ...ends(route).flatMap(({ name, text }) => [name, text]),
    ]),
  );
  const filters = Object.entries(STATE_FILTERS).map(([name, [title, test]]) => {
    const total = found.filter(test).length;
    return (
      (total > 0 || name === selection.state) &&
      selectButton("state", name, `${title} ${count(total)}`)
    );
  });
  const selected = found
    .filter(STATE_FILTERS[selection.state][1])
    .sort((a, b) => severity(b) - severity(a));
  return [
    selected,
    [
      h("div", { class: "choices", role: "group", "aria-label": "Filter by state" }, filters),
      search("Search name, topic or broker"),
    ],
  ];
}

export function routesPanel() {
  const [selected, controls] = selectRoutes();
  const groups = groupsOf(selected);
  if (groups.length === 0)
    return panel(
      "Routes",
      controls,
      empty(
        store.status.cluster?.role === "standby"
          ? "Routes run only on the active gateway."
          : routes().length === 0
            ? "No routes are configured."
            : "No route matches.",
      ),
    );
  const opened = groups.find((group) => group.key === selection.group);
  if (
    opened ||
    selection.text !== "" ||
    selection.state === "problems" ||
    selected.length <= ROUTES_PER_PAGE
  ) {
    const [shown, pager] = paged(
      "routes",
      (opened ? [opened] : groups).flatMap((group) => group.routes),
      ROUTES_PER_PAGE,
    );
    const back = opened && button("select", "group", "← All groups", { "data-key": "back" });
    return panel("Routes", [back, controls], diagrams(shown.map(routeLine)), pager);
  }
  const [shown, pager] = paged("groups", groups, GROUPS_PER_PAGE);
  const line = (group) =>
    group.routes.length === 1 ? routeLine(group.routes[0]) : groupLine(group);
  return panel("Routes", controls, diagrams(shown.map(line)), pager);
}
