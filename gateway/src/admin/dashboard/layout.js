// Geometry of the topology diagram: sources on the left, routes in the middle, destinations on the right.

/** More routes than this are shown in groups. */
const MAX_UNGROUPED_ROUTES = 60;

const mean = (numbers) => numbers.reduce((all, number) => all + number, 0) / numbers.length;

/** Returns the boxes of the middle column: routes, or groups of routes if there are too many. */
export function routeBoxes({ nodes, edges }, expanded) {
  const toBox = (edge) => ({ ...edge, key: edge.route, ends: [{ node: edge.from, out: false, rate: edge.received ?? edge.rate }, { node: edge.to, out: true, rate: edge.rate }] });
  if (edges.length <= MAX_UNGROUPED_ROUTES) return edges.map(toBox);
  const nodesById = new Map(nodes.map((node) => [node.id, node]));
  const groups = new Map();
  for (const edge of edges) {
    const external = [edge.from, edge.to].map((id) => nodesById.get(id)).find((node) => node && node.kind !== "weida");
    const name = edge.tenant ?? external?.label ?? "weida";
    groups.set(name, [...(groups.get(name) ?? []), edge]);
  }
  const statesBySeverity = ["broken", "failing", "blocked", "retrying", "flowing", "paused", "idle"];
  return [...groups].flatMap(([name, routes]) => {
    if (expanded.has(name) || routes.length === 1) return routes.map((edge) => ({ ...toBox(edge), group: name }));
    const ends = new Map();
    for (const { node, out, rate } of routes.flatMap((edge) => toBox(edge).ends)) {
      const key = `${node} ${out}`;
      ends.set(key, { node, out, rate: (ends.get(key)?.rate ?? 0) + rate });
    }
    const all = (name) => routes.reduce((sum, edge) => sum + edge[name], 0);
    return {
      key: `group ${name}`, group: name, closed: true, route: name, routes: routes.length, ends: [...ends.values()],
      rate: all("rate"), lost_lately: all("lost_lately"), state: statesBySeverity.find((state) => routes.some((edge) => edge.state === state)) ?? "idle",
    };
  });
}

/** Spreads centers at least `pitch` apart, in their order, between 0 and `height`. */
function spreadOut(preferred, pitch, height) {
  const placed = [];
  for (const center of preferred) placed.push(Math.max(center, (placed.at(-1) ?? -pitch / 2) + pitch));
  let limit = height - pitch / 2;
  for (let index = placed.length - 1; index >= 0; index -= 1) {
    placed[index] = Math.min(placed[index], limit);
    limit = placed[index] - pitch;
  }
  return placed;
}

/**
 * Computes the boxes and lines of a diagram of this width. `unit` is the font size in pixels.
 * Returns `{height, narrow, placed: Map(key => {x, y, w, h}), slots: [{key, node}], lines: [{key, box, rate, d, tip}]}`.
 */
export function layout(nodes, boxes, width, unit) {
  const narrow = width < 34 * unit;
  const gap = narrow ? 1.4 * unit : Math.max(3 * unit, width * 0.08);
  const side = narrow ? (width - 2 * gap) * 0.32 : Math.min(17 * unit, (width - 2 * gap) * 0.32);
  const inner = narrow ? width - 2 * gap - 2 * side : Math.min(18 * unit, width - 2 * gap - 2 * side);
  const boxHeight = (narrow ? 3.5 : 3.1) * unit;
  const pitch = boxHeight + 0.75 * unit;
  // A node that is both a source and a destination has a slot on each side. An unused node is on the left.
  const slotOf = (end) => `${end.out ? "to" : "from"} ${end.node}`;
  const used = new Set(boxes.flatMap((box) => box.ends.map(slotOf)));
  const slotsOn = (out) => nodes.map((node) => ({ key: slotOf({ node: node.id, out }), node }));
  const right = slotsOn(true).filter(({ key }) => used.has(key));
  const left = slotsOn(false).filter(({ key, node }) => used.has(key) || !right.some((slot) => slot.node === node));
  const slots = [...left, ...right];
  const height = Math.max(boxes.length, left.length, right.length, 1) * pitch;

  // To reduce crossings, sort routes by source, then by destination, and put each node at the mean of its routes.
  let order = boxes;
  const rank = new Map([left, right].flatMap((column) => column.map(({ key }, index) => [key, index])));
  const level = (box, out) => mean(box.ends.filter((end) => end.out === out).map((end) => rank.get(slotOf(end)) ?? 0));
  for (let round = 0; round < 6; round += 1) {
    order = [...order].sort((a, b) => level(a, false) - level(b, false) || level(a, true) - level(b, true));
    for (const { key } of slots) {
      const positions = order.flatMap((box, index) => (box.ends.some((end) => slotOf(end) === key) ? [index] : []));
      rank.set(key, positions.length > 0 ? mean(positions) : order.length);
    }
  }
  const middleTop = (height - order.length * pitch) / 2 + pitch / 2;
  const placed = new Map();
  const put = (key, x, y, w) => placed.set(key, { key, x, y: y - boxHeight / 2, w, h: boxHeight });
  order.forEach((box, index) => put(box.key, (width - inner) / 2, middleTop + index * pitch, inner));
  for (const [column, x] of [[left, 0], [right, width - side]]) {
    const sorted = [...column].sort((a, b) => rank.get(a.key) - rank.get(b.key));
    const centers = spreadOut(sorted.map(({ key }) => middleTop + rank.get(key) * pitch), pitch, height);
    sorted.forEach(({ key }, index) => put(key, x, centers[index], side));
  }

  // Each line gets its own port on the side of a box.
  const ports = new Map();
  const port = (key, onLeft, other) => {
    const name = `${key} ${onLeft}`;
    if (!ports.has(name)) ports.set(name, []);
    ports.get(name).push(other);
  };
  const connections = order.flatMap((box) => box.ends.filter((end) => placed.has(slotOf(end))).map((end) => ({ box, end, key: `${box.key} ${end.node} ${end.out}` })));
  for (const { box, end, key } of connections) {
    port(box.key, !end.out, { key, by: placed.get(slotOf(end)).y });
    port(slotOf(end), end.out, { key, by: placed.get(box.key).y });
  }
  const portY = (key, onLeft, line) => {
    const all = ports.get(`${key} ${onLeft}`).sort((a, b) => a.by - b.by);
    const box = placed.get(key);
    const step = Math.min(0.8 * unit, (box.h - 0.8 * unit) / all.length);
    return box.y + box.h / 2 + (all.findIndex((entry) => entry.key === line) - (all.length - 1) / 2) * step;
  };
  const lines = connections.map(({ box, end, key }) => {
    const onLeft = !end.out;
    const [own, other] = [placed.get(box.key), placed.get(slotOf(end))];
    const routePort = [onLeft ? own.x : own.x + own.w, portY(box.key, onLeft, key)];
    const nodePort = [onLeft ? other.x + other.w : other.x, portY(slotOf(end), !onLeft, key)];
    const [from, to] = end.out ? [routePort, nodePort] : [nodePort, routePort];
    const thickness = 1.5 + Math.log10(1 + end.rate) * 1.7;
    const tip = Math.min(thickness * 1.1 + 4, gap * 0.5);
    const stop = to[0] - tip;
    const bend = (stop - from[0]) * 0.5;
    const f = (number) => number.toFixed(1);
    return {
      key, box, rate: end.rate, thickness,
      d: `M${f(from[0])} ${f(from[1])}C${f(from[0] + bend)} ${f(from[1])} ${f(stop - bend)} ${f(to[1])} ${f(stop)} ${f(to[1])}`,
      tip: `M${f(to[0])} ${f(to[1])}L${f(stop)} ${f(to[1] - tip * 0.62)}V${f(to[1] + tip * 0.62)}Z`,
    };
  });
  return { height, narrow, placed, slots, lines };
}
