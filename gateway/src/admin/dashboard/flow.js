// Draws routes from left to right: source, route, destination. Routes with the same source and
// destination form a group. While there are many routes, each group takes a single line.

import { h, compact, count, plural, rate } from "./dom.js";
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
  "path",
  "events",
  "weida",
];

const endName = (end) =>
  [end?.[NAME_KEYS.find((key) => end?.[key] !== undefined)] ?? []].flat().join(", ");

/** Describes one end of a route. All weida endpoints of this gateway count as one end. */
export function routeEnd(route, side) {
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

function describeNode({ id, kind, label, protocol, state }) {
  if (kind === "weida") {
    const peer = /^[a-z+]+:\/\/(?:.*@)?([^/]+)/.exec(label)?.[1];
    return {
      id: `weida:${peer ?? ""}`,
      name: peer ?? "weida",
      protocol: "weida",
      text: peer ? "weida peer" : "local endpoints",
    };
  }
  if (kind === "route") return { id, name: label, protocol, text: "dead letters" };
  if (state && state !== "running")
    return { id, name: label, protocol, text: state, icon: brokerIcon(state) };
  return { id, name: label, protocol, text: `${protocolName(protocol)} ${kind}` };
}

function groupsOf(all) {
  const groups = new Map();
  for (const route of all) {
    const [from, to] = [routeEnd(route, "from"), routeEnd(route, "to")];
    const key = `${from.id} ${to.id}`;
    if (!groups.has(key)) groups.set(key, { key, from, to, routes: [] });
    groups.get(key).routes.push(route);
  }
  return [...groups.values()];
}

const nodeBox = (end) =>
  h(
    "a",
    {
      class: `node ${protocolClass(end.protocol)}`,
      href: "#connections",
      "data-node": end.id,
      title: `${end.name}: ${end.text}`,
    },
    h("strong", {}, end.name),
    h("small", {}, end.icon && stateIcon(end.icon), end.text),
  );

const wire = (label, perSecond) =>
  h(
    "span",
    { class: perSecond > 0 ? "wire moving" : "wire" },
    label && h("code", { title: label }, label),
  );

function routeLine(route) {
  const state = condition(route);
  const lost = route.edge?.lost_lately ?? 0;
  const text =
    route.state === "flowing" && route.delivered_per_second > 0
      ? `${rate(route.delivered_per_second)} msg/s`
      : route.unmatched
        ? "no match yet"
        : route.state;
  const label = (side) => endName(route.definition[side]).replace(/^[a-z+]+:\/\/[^/]+/, "");
  return h(
    "div",
    { class: `line ${state}`, "data-key": route.name },
    wire(label("from"), route.received_per_second),
    h(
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
    wire(label("to"), route.delivered_per_second),
  );
}

/** Draws a whole group as one line, with a tile for each route. */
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
    h("small", {}, `${rate(total("delivered_per_second"))} msg/s`),
  ];
  return h(
    "div",
    { class: `line collapsed ${state}`, "data-key": "collapsed" },
    wire("", total("received_per_second")),
    h(
      "div",
      { class: "route group" },
      button("select", "group", summary, { "data-value": key }),
      h("div", { class: "tiles", "aria-hidden": "true" }, members.slice(0, MAX_TILES).map(tile)),
    ),
    wire("", total("delivered_per_second")),
  );
}

const bridge = (group, lines) =>
  h(
    "div",
    { class: "bridge", "data-key": group.key },
    nodeBox(group.from),
    h("div", { class: "lines" }, lines),
    nodeBox(group.to),
  );

const diagram = (bridges) =>
  h(
    "div",
    { class: "diagram", "data-key": "diagram" },
    h(
      "div",
      { class: "bridge captions", "aria-hidden": "true" },
      ["Source", "Route", "Destination"].map((text) => h("small", {}, text)),
    ),
    bridges,
  );

/** Draws each of the routes on a line of its own. */
export const routeDiagram = (all) =>
  diagram(groupsOf(all).map((group) => bridge(group, group.routes.map(routeLine))));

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
      route.definition,
      condition(route),
      route.reason,
      ends(route).map(({ name, text }) => [name, text]),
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
        store.status.state === "standby"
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
    return panel("Routes", [back, controls], routeDiagram(shown), pager);
  }
  const [shown, pager] = paged("groups", groups, GROUPS_PER_PAGE);
  const line = (group) =>
    group.routes.length === 1 ? routeLine(group.routes[0]) : groupLine(group);
  return panel(
    "Routes",
    controls,
    diagram(shown.map((group) => bridge(group, line(group)))),
    pager,
  );
}
