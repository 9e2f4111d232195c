// DOM helpers and number formatting. The page is updated by patching existing elements, so they
// keep their focus, selection and running animations.

const SVG = "http://www.w3.org/2000/svg";

function build(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    // The content security policy forbids style attributes, but allows the CSSOM.
    if (name === "style")
      for (const [property, setting] of Object.entries(value))
        node.style.setProperty(property, setting);
    else node.setAttribute(name, value === true ? "" : String(value));
  }
  node.append(
    ...children.flat(3).filter((child) => child !== null && child !== undefined && child !== false),
  );
  return node;
}

/** `h` creates an HTML element, and `s` an SVG element. */
export const h = (tag, attributes, ...children) =>
  build(document.createElement(tag), attributes, children);
export const s = (tag, attributes, ...children) =>
  build(document.createElementNS(SVG, tag), attributes, children);

const keyOf = (node) =>
  node.nodeType === Node.ELEMENT_NODE ? node.getAttribute("data-key") : null;
const isSameElement = (old, next) => old.nodeName === next.nodeName && keyOf(old) === keyOf(next);

function morph(old, next) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  // The user opens and closes a `details` element.
  const isManaged = (name) => name !== "style" && name !== "open";
  for (const { name } of [...old.attributes]) {
    if (isManaged(name) && !next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (isManaged(name) && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== next.style.cssText) old.style.cssText = next.style.cssText;
  // Do not overwrite user input.
  if (old.nodeName !== "INPUT" && old.nodeName !== "TEXTAREA")
    patchChildren(old, [...next.childNodes]);
}

/**
 * Updates the children of `parent` to match `next`, reusing elements by `data-key`. Moving an
 * element makes it lose the focus, so the one that has it is never moved. An element without a key
 * is matched by position, so a control needs a key if elements before it come and go.
 */
export function patchChildren(parent, next) {
  const nodes = next
    .flat(3)
    .filter(Boolean)
    .map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  const keys = new Set(nodes.map(keyOf));
  const keyed = new Map();
  for (const old of [...parent.children].filter(keyOf)) {
    // Removing these first lets the elements after them stay in place.
    if (keys.has(keyOf(old))) keyed.set(keyOf(old), old);
    else old.remove();
  }
  let cursor = parent.firstChild;
  for (const node of nodes) {
    const key = keyOf(node);
    const existing = key ? keyed.get(key) : cursor;
    keyed.delete(key);
    if (!existing || !isSameElement(existing, node)) {
      parent.insertBefore(node, cursor);
      continue;
    }
    if (existing === cursor) {
      cursor = cursor.nextSibling;
    } else if (existing.contains(document.activeElement)) {
      // Move the elements that are in the way behind it instead.
      while (cursor.previousSibling !== existing) existing.after(existing.previousSibling);
    } else {
      parent.insertBefore(existing, cursor);
    }
    morph(existing, node);
  }
  while (cursor) {
    const sibling = cursor.nextSibling;
    cursor.remove();
    cursor = sibling;
  }
}

// --- Number formatting ---

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compactFormat = new Intl.NumberFormat("en", {
  notation: "compact",
  maximumFractionDigits: 1,
});

export const count = (value) => integerFormat.format(value ?? 0);
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const compact = (value) =>
  Math.abs(value ?? 0) < 10_000 ? integerFormat.format(value ?? 0) : compactFormat.format(value);

/** Formats a rate, with one decimal below 10 so that a low rate does not show as 0. `null` is unknown. */
export function rate(value) {
  if (value === null) return "–";
  if (!value) return "0";
  if (value < 0.05) return "<0.1";
  return value < 10 ? value.toFixed(1).replace(/\.0$/, "") : compact(value);
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  let scaled = value ?? 0;
  while (scaled >= 1024 && unit < units.length - 1) [scaled, unit] = [scaled / 1024, unit + 1];
  return `${scaled < 10 && unit > 0 ? scaled.toFixed(1) : Math.round(scaled)} ${units[unit]}`;
}

export const percent = (ratio) => `${Math.round(ratio * 100)} %`;

/** Formats an entry of the status's `store_usage`. */
export const fullness = ({ fill_ratio: ratio, full_in_seconds: seconds }) =>
  `${percent(ratio)} full${seconds == null ? "" : `, full in ${time(seconds)}`}`;

export function time(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 1) return `${Number((seconds * 1000).toPrecision(2))} ms`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86_400)} days`;
}

/** Formats a duration with its two largest units, as in `2 h 5 min`. */
export function duration(seconds) {
  const parts = [
    [seconds / 86_400, "d"],
    [(seconds / 3600) % 24, "h"],
    [(seconds / 60) % 60, "min"],
    [seconds % 60, "s"],
  ];
  const first = parts.findIndex(([value]) => value >= 1);
  if (first < 0) return "0 s";
  const shown = parts.slice(first, first + 2).filter(([value]) => value >= 1);
  return shown.map(([value, name]) => `${Math.floor(value)} ${name}`).join(" ");
}

export const humanize = (text) => String(text ?? "").replaceAll("_", " ");
