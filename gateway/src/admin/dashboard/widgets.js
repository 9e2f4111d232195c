// Elements that several views share: panels, tables, search fields, pagers and state labels.

import { h, s, compact, count, humanize } from "./dom.js";
import { items, lists } from "./lists.js";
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

/** Returns the address at which the subject of an alarm is listed, if that is one or many sites. */
export function siteUrl({ code, subject }) {
  if (!code.startsWith("site_")) return null;
  if (subject.startsWith("/")) return `#queues/${encodeURIComponent(subject)}`;
  return ["sites", "(others)"].includes(subject) ? "#sites" : `#sites/${encodeURIComponent(subject)}`;
}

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

/** Draws a second, smaller line in a cell. */
export const note = (...content) => h("small", { class: "note" }, content);

export const loss = (messages) => h("span", { class: messages > 0 ? "bad" : null }, compact(messages));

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

/** Returns whether every word of the search occurs in `text`, which is in lower case. */
const hasAllWords = (text) =>
  selection.text
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));

/** Returns whether every word of the search occurs in one of some texts. */
export const matches = (all) => hasAllWords(all.join("\n").toLowerCase());

/** Returns the texts in the content of a cell, with the whole value of each shortened one. */
function texts(content) {
  if (Array.isArray(content)) return content.flatMap(texts);
  if (content instanceof Text) return [content.data];
  if (content instanceof Element) return [content.matches("code") ? content.title : "", ...texts([...content.childNodes])];
  return content === null || content === undefined || content === false ? [] : [content];
}

/** The text of each row that has been searched. Drawing thousands of rows for each key would be slow. */
const rowTexts = new WeakMap();

/** Returns a function that tells whether the row of an item shows every word of the search. */
export const rowMatches = (columns) => (item) => {
  if (selection.text === "") return true;
  if (!rowTexts.has(item)) {
    const cells = columns.filter(([title]) => title !== "Actions").map(([, content]) => content(item));
    rowTexts.set(item, texts(cells).join("\n").toLowerCase());
  }
  return hasAllWords(rowTexts.get(item));
};

/** Returns the selected page of `items`, and the buttons that turn it. */
export function paged(label, all, size) {
  const last = Math.max(0, Math.ceil(all.length / size) - 1);
  const page = Math.min(selection.pages[label] ?? 0, last);
  const shown = all.slice(page * size, (page + 1) * size);
  const turn = (to, text) =>
    button("page", label, text, { "data-value": to, disabled: to < 0 || to > last });
  const range = `${count(page * size + 1)}–${count(page * size + shown.length)} of ${count(all.length)}`;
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

/** Draws why a list could not be loaded, or the buttons that load another part of a long one. */
export function listFooter(name) {
  const list = lists[name];
  if (list?.error) return h("p", { class: "error", role: "alert" }, `Cannot load the list: ${list.error}`);
  if (!list || (!list.next && list.cursors.length === 0)) return null;
  const load = (step, text, isEnabled) =>
    button("part", name, text, { "data-value": step, disabled: !isEnabled });
  return h(
    "p",
    { class: "pager", "data-key": "parts" },
    h("small", {}, `Part ${list.cursors.length + 1} of a longer list`, list.next && selection.text !== "" && ". The next part may have more matches"),
    load(-1, "Load previous part", list.cursors.length > 0),
    load(1, "Load next part", list.next),
  );
}

/**
 * Draws one page of a table. Each column is `[title, item => content, class]`. `rows` is undefined
 * while they are loading. The table scrolls horizontally by itself, so that the page does not.
 */
export function table(label, rows, key, columns, emptyText) {
  if (!rows) return empty("Loading…");
  if (rows.length === 0)
    return empty(selection.text === "" ? emptyText : "Nothing matches the search.");
  // A list that changes between two pages of the API can repeat a row.
  const unique = [...new Map(rows.map((item) => [key(item), item])).values()];
  const [shown, pager] = paged(label, unique, ROWS_PER_PAGE);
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

/** Draws a `table` of the rows that show every word of the search. */
export const searchTable = (label, rows, key, columns, emptyText) =>
  table(label, rows?.filter(rowMatches(columns)), key, columns, emptyText);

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

/** Shortens a principal that ends with a SHA-256 digest. */
export const fingerprint = (principal) =>
  h("code", { title: principal }, visible(principal.replace(/([0-9a-f]{12})[0-9a-f]{52}$/, "$1…")));

/** The names of the sites by key, for each list of sites. */
const siteNames = new WeakMap();

/** Returns the name of the site that has a key or principal. The view must load the list `sites`. */
function siteName(principal) {
  const sites = items("sites");
  if (!sites) return undefined;
  if (!siteNames.has(sites)) {
    const named = sites.filter((site) => site.name !== site.key);
    siteNames.set(sites, new Map(named.flatMap((site) => [[site.key, site.name], [site.other_key, site.name]])));
  }
  return siteNames.get(sites).get(principal.replace(/^peer:/, ""));
}

/** Draws a key or another principal, below the name of its site if it has one. */
export function peer(principal, draw = fingerprint, name = siteName(principal)) {
  return name ? [name, note(draw(principal))] : draw(principal);
}

export const clientId = (id) =>
  id &&
  h(
    "bdi",
    { class: "client-id", title: "Chosen by the client and not authenticated" },
    `“${visible(id)}”`,
  );
