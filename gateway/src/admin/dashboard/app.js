// Entry point of the dashboard: header, navigation, dialogs, actions and keyboard shortcuts.

import { request, forgetToken, hasToken, onTokenRequired, setToken, takeTokenFromLink } from "./api.js";
import { patchChildren, h, bytes, plural, time } from "./dom.js";
import { chartOptions } from "./history.js";
import { clearLists, items, loadPart, onListChange, refreshLists, setActiveLists } from "./lists.js";
import { overview } from "./overview.js";
import { problemCount } from "./problems.js";
import { routeDetail, routeList } from "./routes.js";
import { sites } from "./sites.js";
import { loadDay, refresh, routes, start, store } from "./store.js";
import { publish, resetTap, startTap, stopTap, tryMessage } from "./tap.js";
import {
  cluster,
  connections,
  deadLetterLists,
  deadLetters,
  queues,
  rejections,
  sessionDetail,
  sessionList,
  sessions,
} from "./views.js";
import { VIEW_ACTIONS, button, details, empty, panel, resetSelection, selection, visible } from "./widgets.js";

const encode = encodeURIComponent;

/** The characters of a dead letter's payload that are shown. */
const MAX_PAYLOAD_CHARS = 65_536;
const TOKEN_SOURCE =
  "The token is in the file that admin.token_file names, usually admin_token beside the configuration.";

const shownQueue = (path) => items("queues").find((queue) => queue.path === path);

/** Returns the path of a queue, or the name and path of a durable subscription. */
const queueName = ({ path, name, parent }) => visible(parent ? `${name} at ${parent}` : path);

/** Returns the list from which a view takes the names of keys. They rarely change. */
const siteNames = () => (isAnonymous() ? {} : { sites: { path: "sites", restMs: 30_000 } });

/**
 * The views. `name` is the part of the URL after the ID, and `lists` defines the lists to load. One
 * that `needsToken` has nothing to show without one. One that `searchesName` starts with that search.
 */
const VIEWS = [
  { id: "", title: "Overview", draw: (_name, width, unit) => overview(width, unit) },
  {
    id: "routes",
    title: "Routes",
    draw: (name, width, unit) => (name ? routeDetail(name, width, unit) : routeList()),
  },
  {
    id: "connections",
    title: "Connections",
    lists: () => ({ listeners: "listeners", ...(!isAnonymous() && { peers: "peers" }), ...siteNames() }),
    draw: connections,
  },
  {
    id: "sessions",
    title: "Sessions",
    needsToken: true,
    lists: (name) =>
      name
        ? {
            session: `sessions/${encode(name)}`,
            subscriptions: `sessions/${encode(name)}/subscriptions`,
          }
        : { sessions: sessionList() },
    draw: (name) => (name ? sessionDetail() : sessions()),
  },
  {
    id: "refusals",
    title: "Rejections",
    needsToken: true,
    lists: () => ({ refusals: "refusals", ...siteNames() }),
    draw: rejections,
  },
  {
    id: "deadletters",
    title: "Dead letters",
    needsToken: true,
    lists: deadLetterLists,
    draw: deadLetters,
  },
  {
    id: "queues",
    title: "Queues",
    searchesName: true,
    lists: () => ({ queues: "queues", ...siteNames() }),
    draw: queues,
  },
  {
    id: "sites",
    title: "Sites",
    needsToken: true,
    searchesName: true,
    lists: () => ({ sites: "sites", unknown: "sites/unknown" }),
    draw: sites,
    isHidden: () => !store.status?.site_count && !store.status?.listeners.some(({ protocol }) => protocol === "weida"),
  },
  { id: "cluster", title: "Cluster", needsToken: true, draw: cluster, isHidden: () => !store.status?.cluster },
];
const isAnonymous = () => store.status?.anonymous;
const isLocked = (view) => view.needsToken && isAnonymous();
const availableViews = () => VIEWS.filter((view) => !view.isHidden?.());

const $ = (id) => document.getElementById(id);

/** Decodes a part of the address. One that was cut off or mistyped stays as it is. */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

const currentView = () => {
  const [id, ...rest] = location.hash.slice(1).split("/");
  return {
    view: VIEWS.find((view) => view.id === id) ?? VIEWS[0],
    name: rest.length > 0 ? decode(rest.join("/")) : null,
  };
};

// --- Rendering ---

function header() {
  const status = store.status;
  const fingerprint = status.fingerprint?.replace("sha256:", "");
  const state = store.online ? status.state : "unreachable";
  // A problem changes the state only once it has lasted long enough for an alarm.
  const caution = problemCount() > 0 ? " with-problems" : "";
  return [
    h(
      "a",
      { class: "brand", href: "#" },
      h("img", { src: "/dashboard/icon.svg", alt: "", width: 32, height: 32 }),
      h("h1", {}, status.name),
    ),
    h("span", { class: `ready ${state}${caution}`, "data-key": "state" }, state),
    h(
      "dl",
      {},
      [
        ["Uptime", time(status.uptime_seconds)],
        ["Version", status.version],
        ["Config generation", String(status.generation)],
        ...(status.cluster?.name ? [["Cluster", status.cluster.name]] : []),
        ...(status.cluster?.name && status.cluster.role === "standby"
          ? [["Active gateway", status.cluster.active ?? "none"]]
          : []),
      ].map(([title, value]) =>
        h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value)),
      ),
      fingerprint && h(
        "div",
        { "data-key": "key" },
        h("dt", {}, "Fingerprint"),
        h(
          "dd",
          {},
          h(
            "button",
            {
              type: "button",
              class: "quiet",
              "data-action": "key",
              "data-name": status.fingerprint,
              title: "Show the full fingerprint",
            },
            `${fingerprint.slice(0, 8)}…`,
          ),
        ),
      ),
    ),
    h(
      "div",
      { class: "tools" },
      hasToken() &&
        h("button", { type: "button", class: "quiet", "data-action": "forget" }, "Sign out"),
      h(
        "button",
        {
          type: "button",
          class: "quiet",
          "data-action": "theme",
          "aria-label": "Toggle dark mode",
        },
        "◐",
      ),
      h(
        "button",
        {
          type: "button",
          class: "quiet",
          "data-action": "help",
          "aria-label": "Keyboard shortcuts",
        },
        "?",
      ),
    ),
  ];
}

const tokenHelp = () =>
  button("enable-actions", null, isAnonymous() ? "How to create a token" : "How to enable actions");

function readOnlyNotice() {
  const text = isAnonymous()
    ? [h("b", {}, "Only states and counters"), ", because this gateway has no admin token."]
    : [h("b", {}, "Read-only"), ", because your role is “view”."];
  return store.status.read_only ? [h("span", {}, text), tokenHelp()] : [];
}

const lockedView = ({ title }) => panel(title, null, empty("This view needs an admin token."), tokenHelp());

function offlineNotice() {
  const problem = store.refusal ? `The gateway rejects this page: ${store.refusal}.` : "Cannot reach the gateway.";
  const time = store.updatedAt?.toLocaleTimeString("en-GB");
  return `${problem} ${time ? `Showing its state of ${time} while reconnecting.` : "Trying again."}`;
}

function drawSignedOut() {
  patchChildren($("header"), [h("h1", {}, "weida gateway")]);
  for (const id of ["tabs", "access"]) $(id).replaceChildren();
  const signInButton = button("sign-in", null, "Enter a token", { class: "main" });
  patchChildren($("main"), [panel("Not signed in", null, empty(TOKEN_SOURCE), signInButton)]);
}

let frameRequest = 0;

function draw() {
  cancelAnimationFrame(frameRequest);
  frameRequest = requestAnimationFrame(() => {
    const notice = store.online || store.signInReason ? "" : offlineNotice();
    $("offline").hidden = notice === "";
    if ($("offline").textContent !== notice) $("offline").textContent = notice;
    if (store.signInReason) return drawSignedOut();
    if (!store.status) return;
    const { view, name } = currentView();
    const problems = problemCount();
    document.title = `${problems > 0 ? `(${problems}) ` : ""}${store.status.name} · weida gateway`;
    patchChildren($("header"), header());
    patchChildren($("access"), readOnlyNotice());
    patchChildren(
      $("tabs"),
      availableViews().map((tab) =>
        h(
          "a",
          {
            href: `#${tab.id}`,
            "data-key": tab.title,
            "aria-current": tab === view ? "page" : null,
          },
          tab.title,
          tab.id === "" &&
            problems > 0 &&
            h("span", { class: "drop-badge", title: "Problems" }, String(problems)),
        ),
      ),
    );
    const main = $("main");
    const unit = parseFloat(getComputedStyle(document.documentElement).fontSize);
    const width = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft);
    // A hidden page has no width. The resize observer redraws it once it is shown.
    if (width < 10 * unit) return;
    patchChildren(main, [isLocked(view) ? lockedView(view) : view.draw(name, width, unit)]);
    reportFailedReplays();
  });
}

function loadLists() {
  const { view, name } = currentView();
  setActiveLists(isLocked(view) ? {} : (view.lists?.(name) ?? {}));
}

function navigate() {
  if (takeTokenFromLink()) return location.reload();
  resetSelection();
  resetTap();
  clearLists();
  const { view, name } = currentView();
  if (view.searchesName) selection.text = name ?? "";
  if ($("filter")) $("filter").value = selection.text;
  loadLists();
  draw();
  scrollTo(0, 0);
}

// --- Dialogs and actions ---

/** Shows a modal dialog, and resolves to the value of the button that closed it. */
function dialog(title, content, buttons) {
  const element = $("dialog");
  element.replaceChildren(
    h(
      "form",
      { method: "dialog" },
      h("h2", { id: "dialog-title" }, title),
      content,
      h(
        "p",
        { class: "actions" },
        buttons.map(([value, text, kind, autofocus]) => h("button", { value, class: kind, autofocus }, text)),
      ),
    ),
  );
  element.returnValue = "";
  element.showModal();
  return new Promise((resolve) =>
    element.addEventListener("close", () => resolve(element.returnValue), { once: true }),
  );
}

/** Prompts for a token until the user enters one or cancels. */
async function signIn(reason) {
  const input = h("input", { type: "password", id: "token", autocomplete: "off", autofocus: true });
  const answer = await dialog(
    "Authentication required",
    [
      h("p", {}, `${reason} The token is stored only in this browser tab.`),
      h("label", { for: "token" }, "Admin token"),
      input,
    ],
    [
      ["ok", "Sign in", "main"],
      ["", "Cancel", ""],
    ],
  );
  if (answer !== "ok") return;
  if (setToken(input.value)) location.reload();
  else await signIn("A token consists of ASCII characters, without quotes around it.");
}

onTokenRequired((reason) => {
  if (store.signInReason) return;
  store.signInReason = reason;
  resetTap();
  draw();
  // An open confirmation must not take the answer to the prompt for its own.
  const element = $("dialog");
  if (!element.open) return void signIn(reason);
  element.addEventListener("close", () => signIn(reason), { once: true });
  element.close("");
});

function toast(text, isError = false) {
  const line = h("p", { class: isError ? "bad" : "" }, text);
  $("toast").replaceChildren(line);
  setTimeout(() => line.remove(), 8000);
}

const confirmAction = async (title, text, confirmLabel) =>
  (await dialog(title, h("p", {}, text), [
    ["yes", confirmLabel, "danger"],
    ["", "Cancel", "", true],
  ])) === "yes";

/** For each route with a replay from this page, how many of its replays have failed so far. */
const replayFailures = new Map();

const failedReplays = (name) => routes().find((route) => route.name === name)?.failed_replays ?? 0;

function reportFailedReplays() {
  for (const [name, before] of replayFailures) {
    const now = failedReplays(name);
    replayFailures.set(name, now);
    if (now > before)
      toast(`The replay failed for ${plural(now - before, "message")} of ${name}. See its dead letters for the error.`, true);
  }
}

async function replay(route, path) {
  replayFailures.set(route, failedReplays(route));
  return request(path, "POST");
}

/** Returns the sentences about the dead letters of a replay that have, or may have, a newer value. */
function replayNotes({ superseded, unchecked }) {
  const kept = superseded ? ` Kept ${plural(superseded, "dead letter")} that would overwrite a newer value.` : "";
  return kept + (unchecked ? ` ${plural(unchecked, "message")} with an unknown key may overwrite a newer value.` : "");
}

/** Returns a group of dead letters as the page shows it, and the query that selects no newer one. */
function shownGroup(route, group) {
  const shown = items("reasons").find((item) => item.id === group && item.newest.route === route);
  return { ...shown, query: new URLSearchParams({ route, group, up_to: shown.newest.id }) };
}

/** The handlers of `data-action` and `data-submit`. One that returns text has changed the gateway. */
const ACTIONS = {
  async pause(name) {
    await request(`/api/v1/routes/${encode(name)}:pause`, "POST");
    return `Paused route ${name}.`;
  },
  async resume(name) {
    await request(`/api/v1/routes/${encode(name)}:resume`, "POST");
    return `Resumed route ${name}.`;
  },
  async reconnect(name) {
    await request(`/api/v1/brokers/${encode(name)}:reconnect`, "POST");
    return `Reconnecting to ${name}.`;
  },
  async end(number, client) {
    const text = "The client can reconnect immediately. A persistent session is kept.";
    if (!(await confirmAction(`Disconnect “${visible(client)}”?`, text, "Disconnect"))) return null;
    const { ended } = await request(`/api/v1/sessions/${encode(number)}`, "DELETE");
    return ended > 0 ? "Client disconnected." : "The client was already disconnected.";
  },
  async "delete-session"(number, client) {
    const path = `/api/v1/sessions/${encode(number)}`;
    const { queued, filters } = await request(path);
    const contents = `${plural(filters, "subscription")} and ${plural(queued, "queued message")}`;
    const text = `This deletes its ${contents}, and cannot be undone.`;
    if (!(await confirmAction(`Delete the session of “${visible(client)}”?`, text, "Delete"))) return null;
    const { ended } = await request(`${path}?purge&absent=0s`, "DELETE");
    return ended > 0 ? "Session deleted." : "The client has connected again, so its session was kept.";
  },
  async replay(id) {
    const result = await replay(id.slice(0, id.lastIndexOf(".")), `/api/v1/deadletters/${encode(id)}:replay`);
    return `${result.messages ? "Message queued for replay." : ""}${replayNotes(result)}`.trim();
  },
  async "replay-all"(route, group) {
    const query = group ? shownGroup(route, group).query : new URLSearchParams({ route });
    const result = await replay(route, `/api/v1/deadletters:replay?${query}`);
    return `Messages queued for replay: ${result.messages}.${replayNotes(result)}`;
  },
  async discard(id) {
    const { route, topic } = items("deadletters").find((letter) => letter.id === id);
    const text = `This cannot be undone. It deletes the message of ${route} with the topic “${visible(topic)}”.`;
    if (!(await confirmAction(`Discard the dead letter ${id}?`, text, "Discard"))) return null;
    await request(`/api/v1/deadletters/${encode(id)}`, "DELETE");
    return "Message discarded.";
  },
  async "discard-group"(route, group) {
    const { messages, newest, query } = shownGroup(route, group);
    const title = `Discard ${plural(messages, "dead letter")} of ${route}?`;
    const text = `This cannot be undone. It deletes those with this error: ${visible(newest.error)}`;
    if (!(await confirmAction(title, text, "Discard"))) return null;
    const done = await request(`/api/v1/deadletters:discard?${query}`, "POST");
    return `Messages discarded: ${done.messages}.`;
  },
  async purge(path) {
    const queue = shownQueue(path);
    const title = `Purge ${plural(queue.messages, "message")} from ${queueName(queue)}?`;
    const text = "This cannot be undone. Messages that arrive meanwhile stay, and so do those that a consumer holds.";
    if (!(await confirmAction(title, text, "Purge"))) return null;
    const query = new URLSearchParams({ path, before: queue.next_sequence });
    const { messages } = await request(`/api/v1/queues:purge?${query}`, "POST");
    // Each subscription has its own copy of a message.
    return `${queue.kind === "subscriptions" ? "Copies" : "Messages"} purged: ${messages}.`;
  },
  async "delete-queue"(path) {
    const text = "This also deletes its messages, and cannot be undone.";
    if (!(await confirmAction(`Delete the subscription ${queueName(shownQueue(path))}?`, text, "Delete"))) return null;
    await request(`/api/v1/queues:delete?path=${encode(path)}`, "POST");
    return "Subscription deleted.";
  },
  tap: (name) => startTap(name, draw),
  "stop-tap": stopTap,
  try: (name) => tryMessage(name, draw),
  publish: (name) => publish(name, draw),
  payload: async (id) => {
    const deadLetter = await request(`/api/v1/deadletters/${encode(id)}?payload=1`);
    const text = deadLetter.payload ?? deadLetter.payload_hex ?? "";
    const isHex = deadLetter.payload_hex !== undefined;
    const shown = text.slice(0, isHex ? 2 * MAX_PAYLOAD_CHARS : MAX_PAYLOAD_CHARS);
    const shownBytes = isHex ? shown.length / 2 : new Blob([shown]).size;
    const notes = [
      isHex && "The payload is not UTF-8, so it is shown in hex.",
      shown !== text && `Only the first ${bytes(shownBytes)} of ${bytes(deadLetter.payload_bytes)} are shown.`,
    ].filter(Boolean);
    await dialog(
      visible(deadLetter.topic),
      [
        h("p", { class: "error" }, visible(deadLetter.error)),
        notes.length > 0 && h("p", {}, notes.join(" ")),
        h("pre", { tabindex: "0" }, visible(shown)),
        deadLetter.meta.length > 0 && details(deadLetter.meta.map((pair) => pair.map(visible))),
      ],
      [["", "Close", "main"]],
    );
  },
  key: (key) =>
    dialog(
      "Gateway fingerprint",
      [
        h(
          "p",
          {},
          "weida peers identify this gateway by the fingerprint of its public key. Add it to their trust list.",
        ),
        h("pre", { tabindex: "0" }, key),
      ],
      [["", "Close", "main"]],
    ).then(() => null),
  "enable-actions": () => {
    const withoutToken = [
      h("p", {}, "1. Create a token in the folder of the configuration file. The gateway must be able to read it."),
      h("pre", { tabindex: "0" }, "openssl rand -hex 32 | install -m 640 /dev/stdin admin_token\nchgrp --reference=. admin_token"),
      h("p", {}, "2. Add this line below [admin] in the configuration, and reload the gateway. Only a file without that table needs the line [admin] too."),
      h("pre", { tabindex: "0" }, 'token_file = "admin_token"'),
      h("p", {}, "3. Enter the token when this page asks for it."),
    ];
    const withToken = h("p", {}, "Sign in with a token or certificate of the role “operate” or “admin”.");
    return dialog(
      isAnonymous() ? "Create an admin token" : "Enable actions",
      [
        h("p", {}, `${isAnonymous() ? "Definitions, errors, clients, dead letters" : "Payloads"} and all actions need a token.`),
        isAnonymous() ? withoutToken : withToken,
      ],
      [["", "Close", "main"]],
    ).then(() => null);
  },
  help: () => {
    const keys = [
      ...availableViews().map((view, index) => [String(index + 1), view.title]),
      ["/", "Search"],
      ["t", "Toggle dark mode"],
      ["?", "Show keyboard shortcuts"],
      ["Esc", "Close the dialog"],
    ];
    return dialog(
      "Keyboard shortcuts",
      details(keys.map(([key, text]) => [h("kbd", {}, key), text])),
      [["", "Close", "main"]],
    ).then(() => null);
  },
  theme: () => setTheme(isDark() ? "light" : "dark"),
  "sign-in": () => signIn(store.signInReason),
  forget() {
    forgetToken();
    // This also ends a tap, and removes everything that the token has shown.
    location.reload();
  },
  select(name, value) {
    Object.assign(selection, { [name]: value, pages: {} });
    if (name === "sort") loadLists();
  },
  page: (label, page) => void (selection.pages[label] = Number(page)),
  async part(name, step) {
    await loadPart(name, step > 0);
    selection.pages = {};
  },
  choose: (name, value) => {
    chartOptions[name] = value;
    if (chartOptions.past === "day") loadDay().catch((error) => toast(error.message, true));
  },
};

const isDark = () =>
  (document.documentElement.dataset.theme ??
    (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  localStorage.setItem("weida-gateway-theme", theme);
}

/** The actions that are in progress, with their targets. */
const pending = new Set();

async function run(action, { name, value }) {
  const key = JSON.stringify([action, name, value]);
  // A tap is in progress until it is stopped, and its next start may come first.
  if (pending.has(key) && action !== "tap") return;
  pending.add(key);
  try {
    const message = await ACTIONS[action](name, value);
    if (typeof message === "string") {
      toast(message);
      refreshLists(true);
      await refresh();
    }
  } catch (error) {
    toast(error.message, true);
  }
  pending.delete(key);
  draw();
}

document.addEventListener("click", (event) => {
  const data = event.target.closest("[data-action]")?.dataset;
  // After the first click of a double click, another action is often in the same place.
  const isRepeated = event.detail > 1 && event.target.closest("button");
  if (isRepeated && !VIEW_ACTIONS.includes(data?.action)) event.preventDefault();
  else if (data) run(data.action, data);
});

// The link's own target would replace the view in the address.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  $("main").focus();
});

document.addEventListener("submit", (event) => {
  const data = event.target.dataset;
  if (!data.submit) return;
  event.preventDefault();
  run(data.submit, data);
});

document.addEventListener("input", (event) => {
  if (event.target.id !== "filter") return;
  Object.assign(selection, { text: event.target.value, pages: {} });
  loadLists();
  draw();
});

document.addEventListener("keydown", (event) => {
  // A key that is held down would press the button again and again.
  if (event.repeat && event.key === "Enter") event.preventDefault();
  if (
    event.ctrlKey ||
    event.metaKey ||
    event.altKey ||
    $("dialog").open ||
    event.target.matches("input, textarea, select")
  )
    return;
  const view = availableViews()[Number(event.key) - 1];
  if (view) location.hash = view.id;
  else if (event.key === "/") $("filter")?.focus();
  else if (event.key === "t") ACTIONS.theme();
  else if (event.key === "?") ACTIONS.help();
  else return;
  event.preventDefault();
});

const theme = localStorage.getItem("weida-gateway-theme");
if (theme) setTheme(theme);
takeTokenFromLink();
resetSelection();
onListChange(draw);
addEventListener("hashchange", navigate);
new ResizeObserver(draw).observe($("main"));
setInterval(() => chartOptions.past === "day" && loadDay().catch(() => {}), 60_000);
start(draw).then(navigate);
