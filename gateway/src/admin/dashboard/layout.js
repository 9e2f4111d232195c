// Geometry of the topology diagram: sources on the left, routes in the middle, destinations on the right.

/** More routes than this are shown in groups. */
const MOST = 60;

const mean = (numbers) => numbers.reduce((all, one) => all + one, 0) / numbers.length;

/** What stands in the middle: routes, or groups of them where there are too many. `open` names the groups that were opened. */
export function middle({ nodes, edges }, open) {
  const one = (edge) => ({ ...edge, key: edge.route, ends: [{ node: edge.from, out: false, rate: edge.received ?? edge.rate }, { node: edge.to, out: true, rate: edge.rate }] });
  if (edges.length <= MOST) return edges.map(one);
  const kinds = new Map(nodes.map((node) => [node.id, node]));
  const groups = new Map();
  for (const edge of edges) {
    const foreign = [edge.from, edge.to].map((id) => kinds.get(id)).find((node) => node && node.kind !== "weida");
    const name = edge.tenant ?? foreign?.label ?? "weida";
    groups.set(name, [...(groups.get(name) ?? []), edge]);
  }
  const worst = ["broken", "failing", "blocked", "retrying", "flowing", "paused", "idle"];
  return [...groups].flatMap(([name, routes]) => {
    if (open.has(name) || routes.length === 1) return routes.map((edge) => ({ ...one(edge), group: name }));
    const ends = new Map();
    for (const { node, out, rate } of routes.flatMap((edge) => one(edge).ends)) {
      const key = `${node} ${out}`;
      ends.set(key, { node, out, rate: (ends.get(key)?.rate ?? 0) + rate });
    }
    const all = (name) => routes.reduce((sum, edge) => sum + edge[name], 0);
    return {
      key: `group ${name}`, group: name, closed: true, route: name, routes: routes.length, ends: [...ends.values()],
      rate: all("rate"), lost_lately: all("lost_lately"), state: worst.find((word) => routes.some((edge) => edge.state === word)) ?? "idle",
    };
  });
}

/** Moves centres apart until each has its room, in their order, between 0 and `height`. */
function apart(wanted, room, height) {
  const placed = [];
  for (const at of wanted) placed.push(Math.max(at, (placed.at(-1) ?? -room / 2) + room));
  let limit = height - room / 2;
  for (let index = placed.length - 1; index >= 0; index -= 1) {
    placed[index] = Math.min(placed[index], limit);
    limit = placed[index] - room;
  }
  return placed;
}

/**
 * Boxes and lines for a picture of this width; `unit` is the size of a letter.
 * Returns `{height, narrow, placed: Map(key => {x, y, w, h}), slots: [{key, node}], lines: [{key, box, rate, d, tip}]}`.
 */
export function layout(nodes, boxes, width, unit) {
  const narrow = width < 34 * unit;
  const gap = narrow ? 1.4 * unit : Math.max(3 * unit, width * 0.08);
  const side = narrow ? (width - 2 * gap) * 0.32 : Math.min(17 * unit, (width - 2 * gap) * 0.32);
  const inner = narrow ? width - 2 * gap - 2 * side : Math.min(18 * unit, width - 2 * gap - 2 * side);
  const tall = (narrow ? 3.5 : 3.1) * unit;
  const room = tall + 0.75 * unit;
  // A node that is both a source and a destination has a slot on each side. An unused node is on the left.
  const slotOf = (end) => `${end.out ? "to" : "from"} ${end.node}`;
  const used = new Set(boxes.flatMap((box) => box.ends.map(slotOf)));
  const slotsOn = (out) => nodes.map((node) => ({ key: slotOf({ node: node.id, out }), node }));
  const right = slotsOn(true).filter(({ key }) => used.has(key));
  const left = slotsOn(false).filter(({ key, node }) => used.has(key) || !right.some((slot) => slot.node === node));
  const slots = [...left, ...right];
  const height = Math.max(boxes.length, left.length, right.length, 1) * room;

  // To reduce crossings, sort routes by source, then by destination, and put each node at the mean of its routes.
  let order = boxes;
  const at = new Map([left, right].flatMap((column) => column.map(({ key }, index) => [key, index])));
  const level = (box, out) => mean(box.ends.filter((end) => end.out === out).map((end) => at.get(slotOf(end)) ?? 0));
  for (let round = 0; round < 6; round += 1) {
    order = [...order].sort((a, b) => level(a, false) - level(b, false) || level(a, true) - level(b, true));
    for (const { key } of slots) {
      const places = order.flatMap((box, index) => (box.ends.some((end) => slotOf(end) === key) ? [index] : []));
      at.set(key, places.length > 0 ? mean(places) : order.length);
    }
  }
  const middleTop = (height - order.length * room) / 2 + room / 2;
  const placed = new Map();
  const put = (key, x, y, w) => placed.set(key, { key, x, y: y - tall / 2, w, h: tall });
  order.forEach((box, index) => put(box.key, (width - inner) / 2, middleTop + index * room, inner));
  for (const [column, x] of [[left, 0], [right, width - side]]) {
    const sorted = [...column].sort((a, b) => at.get(a.key) - at.get(b.key));
    const centres = apart(sorted.map(({ key }) => middleTop + at.get(key) * room), room, height);
    sorted.forEach(({ key }, index) => put(key, x, centres[index], side));
  }

  // Each end has a place of its own at its box.
  const ports = new Map();
  const port = (key, onLeft, other) => {
    const name = `${key} ${onLeft}`;
    if (!ports.has(name)) ports.set(name, []);
    ports.get(name).push(other);
  };
  const joined = order.flatMap((box) => box.ends.filter((end) => placed.has(slotOf(end))).map((end) => ({ box, end, key: `${box.key} ${end.node} ${end.out}` })));
  for (const { box, end, key } of joined) {
    port(box.key, !end.out, { key, by: placed.get(slotOf(end)).y });
    port(slotOf(end), end.out, { key, by: placed.get(box.key).y });
  }
  const heightOf = (key, onLeft, line) => {
    const all = ports.get(`${key} ${onLeft}`).sort((a, b) => a.by - b.by);
    const box = placed.get(key);
    const step = Math.min(0.8 * unit, (box.h - 0.8 * unit) / all.length);
    return box.y + box.h / 2 + (all.findIndex((it) => it.key === line) - (all.length - 1) / 2) * step;
  };
  const lines = joined.map(({ box, end, key }) => {
    const onLeft = !end.out;
    const [own, other] = [placed.get(box.key), placed.get(slotOf(end))];
    const here = [onLeft ? own.x : own.x + own.w, heightOf(box.key, onLeft, key)];
    const there = [onLeft ? other.x + other.w : other.x, heightOf(slotOf(end), !onLeft, key)];
    const [from, to] = end.out ? [here, there] : [there, here];
    const thick = 1.5 + Math.log10(1 + end.rate) * 1.7;
    const tip = Math.min(thick * 1.1 + 4, gap * 0.5);
    const stop = to[0] - tip;
    const bend = (stop - from[0]) * 0.5;
    const f = (number) => number.toFixed(1);
    return {
      key, box, rate: end.rate, thick,
      d: `M${f(from[0])} ${f(from[1])}C${f(from[0] + bend)} ${f(from[1])} ${f(stop - bend)} ${f(to[1])} ${f(stop)} ${f(to[1])}`,
      tip: `M${f(to[0])} ${f(to[1])}L${f(stop)} ${f(to[1] - tip * 0.62)}V${f(to[1] + tip * 0.62)}Z`,
    };
  });
  return { height, narrow, placed, slots, lines };
}
