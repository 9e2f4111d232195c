// Making elements, and bringing what is on the page to what it should be: an element that stays keeps its focus, its selection and
// its running animation.

const SVG = "http://www.w3.org/2000/svg";

function make(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    // The policy of the page forbids style attributes; the object model is allowed.
    if (name === "style") for (const [key, to] of Object.entries(value)) node.style.setProperty(key, to);
    else node.setAttribute(name, value === true ? "" : String(value));
  }
  node.append(...children.flat(3).filter((child) => child !== null && child !== undefined && child !== false));
  return node;
}

export const h = (tag, attributes, ...children) => make(document.createElement(tag), attributes, children);
export const s = (tag, attributes, ...children) => make(document.createElementNS(SVG, tag), attributes, children);

const keyOf = (node) => node.nodeType === Node.ELEMENT_NODE ? node.getAttribute("data-key") : null;
const isLike = (old, wanted) => old.nodeName === wanted.nodeName && keyOf(old) === keyOf(wanted);

function morph(old, wanted) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (name !== "style" && !wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== wanted.style.cssText) old.style.cssText = wanted.style.cssText;
  // What somebody is typing is theirs.
  if (old.nodeName !== "INPUT" && old.nodeName !== "TEXTAREA") fill(old, [...wanted.childNodes]);
}

/** Brings the children of `parent` to what `wanted` says. */
export function fill(parent, wanted) {
  const nodes = wanted.flat(3).filter(Boolean).map((it) => (it instanceof Node ? it : document.createTextNode(it)));
  const keyed = new Map([...parent.childNodes].map((node) => [keyOf(node), node]).filter(([key]) => key));
  let at = parent.firstChild;
  for (const node of nodes) {
    const key = keyOf(node);
    const known = key ? keyed.get(key) : at;
    if (known && isLike(known, node)) {
      if (known === at) at = at.nextSibling;
      else parent.insertBefore(known, at);
      morph(known, node);
    } else {
      parent.insertBefore(node, at);
    }
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

// --- numbers as people read them ---

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

export const count = (value) => whole.format(value ?? 0);
export const brief = (value) => (Math.abs(value) < 10_000 ? whole.format(value ?? 0) : short.format(value));

/** A rate: one decimal while it is small, because 0.4 a second is not nothing. */
export function rate(value) {
  if (!value) return "0";
  if (value < 0.05) return "<0.1";
  return value < 10 ? value.toFixed(1).replace(/\.0$/, "") : brief(value);
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  let left = value ?? 0;
  while (left >= 1024 && unit < units.length - 1) [left, unit] = [left / 1024, unit + 1];
  return `${left < 10 && unit > 0 ? left.toFixed(1) : Math.round(left)} ${units[unit]}`;
}

export function time(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 1) return `${Number((seconds * 1000).toPrecision(2))} ms`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86_400)} days`;
}

export const words = (text) => String(text ?? "").replaceAll("_", " ");
