// The topology diagram: sources, routes and destinations, with message rates and drops.
// The lines are SVG, and the boxes are links.

import { h, s, rate, compact, humanize } from "./dom.js";
import { layout, routeBoxes } from "./layout.js";
import { store, protocolClass, protocolName, routes } from "./store.js";

/** The names of the expanded route groups. */
const expandedGroups = new Set();

export function toggleGroup(name) {
  if (!expandedGroups.delete(name)) expandedGroups.add(name);
}

const SHAPES = {
  flowing: "M3 8h8M7.5 4 12 8l-4.5 4",
  idle: "M8 4.2a3.8 3.8 0 1 0 .01 0Z",
  blocked: "M4 4h8v8H4Z M4 12 12 4",
  retrying: "M12.2 6.2A4.6 4.6 0 1 0 12.6 9.4M12.6 3v3.4H9.2",
  paused: "M5.5 4v8M10.5 4v8",
  disabled: "M4 8h8",
  failing: "M8 3v6M8 12v1",
  broken: "M4 4l8 8M12 4l-8 8",
};

/** Draws a state's icon. Each state has its own shape, so color is not the only cue. */
export const stateIcon = (state) =>
  s("svg", { class: `state-icon ${state}`, viewBox: "0 0 16 16", "aria-hidden": "true" }, s("path", { d: SHAPES[state] ?? SHAPES.idle }));

export const brokerState = (state) => (state === "running" ? "connected" : state);

const BROKER_ICONS = { running: "flowing", connecting: "retrying", blocked: "blocked", broken: "broken" };

export function topologyDiagram(width, unit) {
  const { nodes } = store.topology;
  const received = new Map(routes().map((route) => [route.name, route.received_per_second]));
  const edges = store.topology.edges.map((edge) => ({ ...edge, received: received.get(edge.route) }));
  if (nodes.length === 0) return h("p", { class: "empty" }, "No listeners, brokers or routes are configured.");
  const boxes = routeBoxes({ nodes, edges }, expandedGroups);
  const { height, narrow, placed, slots, lines } = layout(nodes, boxes, width, unit);
  const position = (key, extra = {}) => {
    const { x, y, w, h: boxHeight } = placed.get(key);
    return { left: `${x.toFixed(1)}px`, top: `${y.toFixed(1)}px`, width: `${w.toFixed(1)}px`, height: `${boxHeight.toFixed(1)}px`, ...extra };
  };
  const wires = s("svg", { class: "lines", width, height: Math.ceil(height), "aria-hidden": "true" },
    lines.map((line) => s("g", { "data-key": line.key, class: `line ${line.box.state}${line.rate > 0 ? " moving" : ""}` },
      s("path", { class: "wire", d: line.d, "stroke-width": line.thickness.toFixed(2) }),
      line.rate > 0 && s("path", { class: "flow", d: line.d, "stroke-width": Math.max(1.2, line.thickness * 0.45).toFixed(2) }),
      s("path", { class: "tip", d: line.tip }))));
  const ends = slots.map(({ key, node }) => {
    const isWeida = node.kind === "weida";
    const isPath = node.label.startsWith("/");
    const description = isWeida ? (narrow ? (isPath ? "endpoint" : "peer") : isPath ? "weida endpoint" : "weida peer")
      : node.kind === "route" ? "dead letters" : node.kind === "broker" ? `${protocolName(node.protocol)} · ${brokerState(node.state) ?? "broker"}` : `${protocolName(node.protocol)} listener`;
    const name = isWeida ? node.label.replace(/^weida:\/\/sha256:(.{6}).*@/, "$1…@") : node.label;
    const state = node.kind === "broker" ? BROKER_ICONS[node.state] ?? "idle" : null;
    return h("a", { class: `node ${protocolClass(node.protocol)}`, href: isWeida ? "#routes" : "#connections", "data-key": key, "data-node": node.id, title: `${node.label}: ${description}`, style: position(key) },
      h("strong", {}, name), h("small", {}, state && state !== "flowing" && stateIcon(state), description));
  });
  const routeElements = boxes.map((box) => {
    const lost = box.lost_lately > 0 ? `${compact(box.lost_lately)} dropped in the last minute` : "";
    const subtitle = box.rate > 0 ? `${rate(box.rate)} msg/s` : box.drop_rate > 0 ? `${rate(box.drop_rate)} dropped/s` : humanize(box.state);
    const name = box.closed ? `${box.route}: ${box.routes} routes` : box.route;
    const attributes = { class: `route ${box.state}`, "data-key": `route ${box.key}`, "data-route": box.route, title: [name, humanize(box.state), lost].filter(Boolean).join(", "), style: position(box.key) };
    const content = [
      h("strong", {}, stateIcon(box.state), h("span", {}, name)),
      h("small", {}, subtitle),
      lost && h("span", { class: "drop-badge", "aria-label": lost }, `−${compact(box.lost_lately)}`),
    ];
    return box.closed
      ? h("button", { type: "button", ...attributes, "data-action": "group", "data-name": box.group }, content)
      : h("a", { href: `#routes/${encodeURIComponent(box.route)}`, ...attributes }, content);
  });
  const collapseButtons = [...expandedGroups].map((name) => h("button", { type: "button", class: "quiet", "data-action": "group", "data-name": name }, `Collapse ${name}`));
  return [
    h("div", { class: narrow ? "diagram narrow" : "diagram", style: { height: `${Math.ceil(height)}px` } }, wires, ends, routeElements),
    edges.length === 0 && h("p", { class: "empty" }, "No routes are configured."),
    collapseButtons.length > 0 && h("p", {}, collapseButtons),
  ];
}
