// Elements that several views share: panels, tables, search fields, pagers and state labels.

import { h, s, count, humanize } from "./dom.js";
import { store } from "./store.js";

const ROWS_PER_PAGE = 20;

/** The selections in the current view. They are reset when the view changes. */
export const selection = {};

export function resetSelection() {
  Object.assign(selection, {
    text: "",
    sort: "client",
    state: "all",
    group: null,
    allProblems: false,
    pages: {},
  });
}

export const routeUrl = (name) => `#routes/${encodeURIComponent(name)}`;
export const routeLink = (name) => h("a", { href: routeUrl(name) }, name);

/** Returns the attributes that disable a control while the dashboard is read-only. */
export const unlessReadOnly = () =>
  store.status.read_only ? { disabled: true, title: "The dashboard is read-only" } : {};

/** The actions that change only the page. All others need the role `operate`. */
export const VIEW_ACTIONS = ["select", "page", "part", "choose", "enable-actions", "sign-in"];

export function button(action, name, text, extra = {}) {
  const access = VIEW_ACTIONS.includes(action) ? {} : unlessReadOnly();
  const attributes = { type: "button", "data-action": action, "data-name": name };
  return h("button", { ...attributes, ...extra, ...access }, text);
}

/** Draws a button that sets `selection[name]`. */
export const selectButton = (name, value, text) =>
  button("select", name, text, {
    "data-key": value,
    "data-value": value,
    "aria-pressed": String(selection[name] === value),
  });

export const panel = (title, controls, ...content) =>
  h(
    "section",
    { class: "panel", "data-key": title },
    h("header", {}, h("h2", {}, title), controls),
    content,
  );

/** Draws a figure for a list of the class `cards`. `line` is a sparkline or a meter. */
export const card = (name, value, unit, detail, line) =>
  h(
    "div",
    { class: "card", "data-key": name },
    h("dt", {}, name),
    h(
      "dd",
      {},
      h("b", {}, value),
      unit && h("span", {}, ` ${unit}`),
      detail && h("small", {}, detail),
      line,
    ),
  );

export const empty = (...text) => h("p", { class: "empty" }, text);

export const details = (pairs) =>
  h(
    "dl",
    { class: "details" },
    pairs.map(([title, value]) => h("div", {}, h("dt", {}, title), h("dd", {}, value ?? "–"))),
  );

export const search = (placeholder) =>
  h("input", {
    type: "search",
    id: "filter",
    "data-key": "filter",
    "aria-label": "Search",
    placeholder,
    value: selection.text,
    autocomplete: "off",
    spellcheck: "false",
  });

const values = (item) =>
  typeof item === "object" && item !== null ? Object.values(item).flatMap(values) : [item ?? ""];

/** Returns whether every word of the search occurs in one of the item's values. */
export function matches(item) {
  if (selection.text === "") return true;
  const text = values(item).join("\n").toLowerCase();
  return selection.text
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));
}

/** Returns the selected page of `items`, and the buttons that turn it. */
export function paged(label, items, size) {
  const last = Math.max(0, Math.ceil(items.length / size) - 1);
  const page = Math.min(selection.pages[label] ?? 0, last);
  const shown = items.slice(page * size, (page + 1) * size);
  const turn = (to, text) =>
    button("page", label, text, { "data-value": to, disabled: to < 0 || to > last });
  const range = `${count(page * size + 1)}–${count(page * size + shown.length)} of ${count(items.length)}`;
  return [
    shown,
    last > 0 &&
      h(
        "nav",
        { class: "pager", "data-key": "pager", "aria-label": `Pages of ${label}` },
        h("small", {}, range),
        turn(page - 1, "Previous"),
        turn(page + 1, "Next"),
      ),
  ];
}

/** Draws the buttons that load another part of a list that is too long to load at once. */
export function partButtons(name) {
  const list = store.lists[name];
  if (!list || (!list.next && list.cursors.length === 0)) return null;
  const load = (step, text, isEnabled) =>
    button("part", name, text, { "data-value": step, disabled: !isEnabled });
  return h(
    "p",
    { class: "pager", "data-key": "parts" },
    h("small", {}, `Part ${list.cursors.length + 1} of a longer list`),
    load(-1, "Load previous part", list.cursors.length > 0),
    load(1, "Load next part", list.next),
  );
}

/**
 * Draws one page of a table. Each column is `[title, item => content, class]`. `items` is undefined
 * while they are loading. The table scrolls horizontally by itself, so that the page does not.
 */
export function table(label, items, key, columns, emptyText) {
  if (!items) return empty("Loading…");
  if (items.length === 0)
    return empty(selection.text === "" ? emptyText : "Nothing matches the search.");
  const [shown, pager] = paged(label, items, ROWS_PER_PAGE);
  const cell = (item, [title, content, kind]) =>
    h("td", { "data-label": title, class: kind }, h("span", {}, content(item) ?? "–"));
  return [
    h(
      "div",
      { class: "scroll", tabindex: "0", role: "region", "aria-label": label },
      h(
        "table",
        {},
        h(
          "thead",
          {},
          h(
            "tr",
            {},
            columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title)),
          ),
        ),
        h(
          "tbody",
          {},
          shown.map((item) =>
            h(
              "tr",
              { "data-key": key(item) },
              columns.map((column) => cell(item, column)),
            ),
          ),
        ),
      ),
    ),
    pager,
  ];
}

const SHAPES = {
  flowing: "M3 8h8M7.5 4 12 8l-4.5 4",
  idle: "M8 4.2a3.8 3.8 0 1 0 .01 0Z",
  blocked: "M4 4h8v8H4Z M4 12 12 4",
  retrying: "M12.2 6.2A4.6 4.6 0 1 0 12.6 9.4M12.6 3v3.4H9.2",
  paused: "M5.5 4v8M10.5 4v8",
  disabled: "M4 8h8",
  dropping: "M8 3v9M4 8.5l4 4 4-4",
  failing: "M8 3v6M8 12v1",
  warning: "M8 3l5.5 10h-11Z",
  broken: "M4 4l8 8M12 4l-8 8",
};

/** Draws a state's icon. Each state has its own shape, so color is not the only cue. */
export const stateIcon = (state) =>
  s(
    "svg",
    { class: `state-icon ${state}`, viewBox: "0 0 16 16", "aria-hidden": "true" },
    s("path", { d: SHAPES[state] ?? SHAPES.idle }),
  );

export const stateLabel = (state, text = humanize(state)) =>
  h("span", { class: "state" }, stateIcon(state), text);

const BROKER_STATES = {
  running: "flowing",
  connecting: "retrying",
  blocked: "blocked",
  broken: "broken",
};

/** Returns the route state whose icon and color stand for a broker's state. */
export const brokerIcon = (state) => BROKER_STATES[state] ?? "idle";
export const brokerState = (state) => (state === "running" ? "connected" : state);

/** Makes control characters in a client's text visible, including those that reorder text. */
export const visible = (text) =>
  text.replace(
    /[^\P{Cc}\n\t]|\p{Bidi_Control}/gu,
    (symbol) => `\\u{${symbol.codePointAt(0).toString(16)}}`,
  );

export const code = (text) =>
  text === null || text === undefined ? null : h("code", { title: text }, visible(text));

export const clientId = (id) =>
  id &&
  h(
    "bdi",
    { class: "client-id", title: "Chosen by the client and not authenticated" },
    `“${visible(id)}”`,
  );
