// The lists of the current view. Each is loaded whole, so that its search and its order cover all
// rows. Sessions and dead letters can be too many for that, and are loaded in parts.

import { ApiError, request } from "./api.js";

/** The largest page of the admin API. */
const PAGE_SIZE = 1000;
/** The rows of one part, for a list that is loaded in parts and for any other. */
const PART_ROWS = 500;
const MAX_ROWS = 100_000;
/** The pages that a search reads for one part, and the most for which it is repeated by itself. */
const MAX_SEARCHED_PAGES = 50;
const MAX_REPEATED_PAGES = 5;
/** A list rests this many times as long as it took to load, so that a long one is loaded rarely. */
const REST_FACTOR = 4;

/**
 * The loaded lists by name: `{items, next, cursors, pages, error, isOutdated}`. `cursors` led to this
 * part, and `next` leads to the next. A list is outdated until its new search or order has been loaded.
 */
export const lists = {};
export const items = (name) => lists[name]?.items;

/** The definition of each list, with the cursors of its selected part and when to load it next. */
let sources = {};
let notify = () => {};

export function onListChange(handler) {
  notify = handler;
}

function loadPage(path, limit, cursor) {
  const query = new URLSearchParams({ limit, ...(cursor && { cursor }) });
  return request(`/api/v1/${path}${path.includes("?") ? "&" : "?"}${query}`).catch((error) => {
    if (error.status === 404) return { items: [] };
    throw error;
  });
}

/** Reads pages until the part is full, the list has ended, or `isWanted` returns false. */
async function readPart({ path, inParts, filter, cursors }, isWanted) {
  const found = [];
  const rows = inParts ? PART_ROWS : MAX_ROWS;
  const maxPages = filter ? MAX_SEARCHED_PAGES : Infinity;
  let next = cursors.at(-1);
  let pages = 0;
  do {
    const page = await loadPage(path, filter ? PAGE_SIZE : Math.min(rows, PAGE_SIZE), next);
    // A single resource becomes a list of one.
    const all = page.items ?? [page];
    found.push(...(filter ? all.filter(filter) : all));
    next = page.cursor;
    pages += 1;
  } while (next && found.length < rows && pages < maxPages && isWanted());
  return { items: found, next, cursors, pages };
}

/** Loads a list, and abandons any earlier load of it. */
async function load(name, definition) {
  const source = { ...definition, dueAt: Infinity };
  sources[name] = source;
  const isWanted = () => sources[name] === source;
  const start = performance.now();
  // The status shows whether the gateway is unreachable.
  const list = await readPart(source, isWanted).catch(
    (error) => error instanceof ApiError && { items: [], cursors: source.cursors, error: error.message },
  );
  const end = performance.now();
  // A long search reads the store of a gateway that is already in trouble.
  const isRepeated = !(source.filter && list.pages > MAX_REPEATED_PAGES);
  if (isRepeated) source.dueAt = end + Math.max(REST_FACTOR * (end - start), source.restMs ?? 0);
  if (!list || !isWanted()) return;
  lists[name] = list;
  notify();
}

/** Loads the lists that have rested long enough, or all of them. */
export function refreshLists(isForced = false) {
  const due = Object.entries(sources).filter(([, source]) => isForced || source.dueAt <= performance.now());
  return Promise.all(due.map(([name, source]) => load(name, source)));
}

/**
 * Sets the lists that the current view needs, and loads those that have changed. Each is an API
 * path, or `{path, inParts, restMs, search, filter}`, where `filter` keeps the matches of `search`.
 */
export function setActiveLists(definitions) {
  const before = sources;
  sources = {};
  for (const [name, value] of Object.entries(definitions)) {
    const definition = typeof value === "string" ? { path: value } : value;
    if (before[name]?.path === definition.path && before[name].search === definition.search) {
      sources[name] = before[name];
      continue;
    }
    if (lists[name]) lists[name].isOutdated = true;
    load(name, { ...definition, cursors: [] });
  }
}

export function clearLists() {
  sources = {};
  for (const name of Object.keys(lists)) delete lists[name];
}

/** Loads the next part of a list, or the previous one. */
export function loadPart(name, isNext) {
  const { cursors, next } = lists[name];
  return load(name, { ...sources[name], cursors: isNext ? [...cursors, next] : cursors.slice(0, -1) });
}
