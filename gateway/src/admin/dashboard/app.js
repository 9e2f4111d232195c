// Entry point of the dashboard: header, navigation, dialogs, actions and keyboard shortcuts.

import { request, forgetToken, hasToken, onTokenRequired } from "./api.js";
import { patchChildren, h, plural, time } from "./dom.js";
import { chartOptions } from "./history.js";
import { overview } from "./overview.js";
import { problemCount } from "./problems.js";
import { routeDetail, routeList } from "./routes.js";
import { clearLists, loadDay, loadPart, refresh, setActiveLists, start, store } from "./store.js";
import { publish, resetTap, startTap, stopTap, tryMessage } from "./tap.js";
import {
  cluster,
  connections,
  deadLetters,
  queues,
  rejections,
  sessionDetail,
  sessions,
  sites,
} from "./views.js";
import { button, details, resetSelection, selection, visible } from "./widgets.js";

const encode = encodeURIComponent;

/** The views. `name` is the part of the URL after the ID, and `lists` returns API paths by list. */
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
    lists: () => ({ listeners: "listeners", peers: "peers" }),
    draw: connections,
  },
  {
    id: "sessions",
    title: "Sessions",
    lists: (name) =>
      name
        ? {
            session: `sessions/${encode(name)}`,
            subscriptions: `sessions/${encode(name)}/subscriptions`,
          }
        : { sessions: `sessions?search=${encode(selection.text.trim())}` },
    draw: (name) => (name ? sessionDetail() : sessions()),
  },
  {
    id: "refusals",
    title: "Rejections",
    lists: () => ({ refusals: "refusals" }),
    draw: rejections,
  },
  {
    id: "deadletters",
    title: "Dead letters",
    lists: (name) => {
      const query = name ? `?route=${encode(name)}` : "";
      return { deadletters: `deadletters${query}`, reasons: `deadletters:groups${query}` };
    },
    draw: deadLetters,
  },
  { id: "queues", title: "Queues", lists: () => ({ queues: "queues" }), draw: queues },
  {
    id: "sites",
    title: "Sites",
    lists: () => ({ sites: "sites" }),
    draw: sites,
    isHidden: () => !store.status?.site_count && !store.status?.denied_peers.length,
  },
  { id: "cluster", title: "Cluster", draw: cluster, isHidden: () => !store.status?.cluster },
];
const availableViews = () => VIEWS.filter((view) => !view.isHidden?.());

const $ = (id) => document.getElementById(id);
const currentView = () => {
  const [id, ...rest] = location.hash.slice(1).split("/");
  return {
    view: VIEWS.find((view) => view.id === id) ?? VIEWS[0],
    name: rest.length > 0 ? decodeURIComponent(rest.join("/")) : null,
  };
};

// --- Rendering ---

function header() {
  const status = store.status;
  const fingerprint = status.fingerprint.replace("sha256:", "");
  // A problem changes the state only once it has lasted long enough for an alarm.
  const caution = problemCount() > 0 ? " with-problems" : "";
  return [
    h(
      "a",
      { class: "brand", href: "#" },
      h("img", { src: "/dashboard/icon.svg", alt: "", width: 32, height: 32 }),
      h("h1", {}, status.name),
    ),
    h("span", { class: `ready ${status.state}${caution}`, "data-key": "state" }, status.state),
    h(
      "dl",
      {},
      [
        ["Uptime", time(status.uptime_seconds)],
        ["Version", status.version],
        ["Config generation", String(status.generation)],
        ...(status.cluster ? [["Cluster", status.cluster.name]] : []),
        ...(status.cluster?.role === "standby"
          ? [["Active gateway", status.cluster.active ?? "none"]]
          : []),
      ].map(([title, value]) =>
        h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value)),
      ),
      h(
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

function readOnlyNotice() {
  const { read_only: isReadOnly, anonymous } = store.status;
  const cause = anonymous ? "you have no admin token" : "your role is “view”";
  const help = button("enable-actions", null, "How to enable actions");
  return isReadOnly ? [h("span", {}, h("b", {}, "Read-only"), `, because ${cause}.`), help] : [];
}

let frameRequest = 0;

function draw() {
  cancelAnimationFrame(frameRequest);
  frameRequest = requestAnimationFrame(() => {
    const notice = store.online
      ? ""
      : "Cannot reach the gateway. Showing the last known state while reconnecting.";
    $("offline").hidden = notice === "";
    if ($("offline").textContent !== notice) $("offline").textContent = notice;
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
    patchChildren(main, [view.draw(name, width, unit)]);
  });
}

function loadLists() {
  const { view, name } = currentView();
  setActiveLists(view.lists?.(name) ?? {});
}

function navigate() {
  resetSelection();
  resetTap();
  clearLists();
  if ($("filter")) $("filter").value = "";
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
        buttons.map(([value, text, kind]) => h("button", { value, class: kind }, text)),
      ),
    ),
  );
  element.returnValue = "";
  element.showModal();
  return new Promise((resolve) =>
    element.addEventListener("close", () => resolve(element.returnValue), { once: true }),
  );
}

onTokenRequired(async (reason) => {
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
  return answer === "ok" && input.value !== "" ? input.value : null;
});

function toast(text, isError = false) {
  const line = h("p", { class: isError ? "bad" : "" }, text);
  $("toast").replaceChildren(line);
  setTimeout(() => line.remove(), 8000);
}

const confirmAction = async (title, text, confirmLabel) =>
  (await dialog(title, h("p", {}, text), [
    ["yes", confirmLabel, "danger"],
    ["", "Cancel", ""],
  ])) === "yes";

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
  async end(number) {
    const text = "The client can reconnect immediately. A persistent session is kept.";
    if (!(await confirmAction("Disconnect this client?", text, "Disconnect"))) return null;
    const { ended } = await request(`/api/v1/sessions/${encode(number)}`, "DELETE");
    return ended > 0 ? "Client disconnected." : "The client was already disconnected.";
  },
  async replay(id) {
    await request(`/api/v1/deadletters/${encode(id)}:replay`, "POST");
    return "Message queued for replay.";
  },
  async "replay-all"(route, group) {
    const query = new URLSearchParams({ route, ...(group && { group }) });
    const { messages } = await request(`/api/v1/deadletters:replay?${query}`, "POST");
    return `Messages queued for replay: ${messages}.`;
  },
  async discard(id) {
    if (!(await confirmAction("Discard this message?", "This cannot be undone.", "Discard")))
      return null;
    await request(`/api/v1/deadletters/${encode(id)}`, "DELETE");
    return "Message discarded.";
  },
  async "discard-group"(route, group) {
    const { messages, newest } = store.lists.reasons.items.find(
      (item) => item.id === group && item.newest.route === route,
    );
    const title = `Discard ${plural(messages, "dead letter")} of ${route}?`;
    const text = `This cannot be undone. It deletes all with this error: ${visible(newest.error)}`;
    if (!(await confirmAction(title, text, "Discard"))) return null;
    const query = new URLSearchParams({ route, group });
    const done = await request(`/api/v1/deadletters:discard?${query}`, "POST");
    return `Messages discarded: ${done.messages}.`;
  },
  async purge(path) {
    const text = "This deletes the messages that wait for a consumer, and cannot be undone.";
    if (!(await confirmAction("Purge this queue?", text, "Purge"))) return null;
    const { messages } = await request(`/api/v1/queues:purge?path=${encode(path)}`, "POST");
    return `Messages purged: ${messages}.`;
  },
  async "delete-queue"(path) {
    const text = "This also deletes its messages, and cannot be undone.";
    if (!(await confirmAction("Delete this subscription?", text, "Delete"))) return null;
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
    await dialog(
      visible(deadLetter.topic),
      [
        h("p", { class: "error" }, visible(deadLetter.error)),
        h("pre", { tabindex: "0" }, visible(text.slice(0, 65_536))),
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
      h("p", {}, "2. Add it to the configuration, and reload the gateway."),
      h("pre", { tabindex: "0" }, '[admin]\ntoken_file = "admin_token"'),
      h("p", {}, "3. Enter the token when this page asks for it."),
    ];
    const withToken = h("p", {}, "Sign in with a token or certificate of the role “operate” or “admin”.");
    return dialog(
      "Enable actions",
      [
        h("p", {}, "Pausing routes, replaying dead letters and seeing payloads need a token."),
        store.status.anonymous ? withoutToken : withToken,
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
  forget: forgetToken,
  select: (name, value) => void Object.assign(selection, { [name]: value, pages: {} }),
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

async function run(action, { name, value }) {
  try {
    const message = await ACTIONS[action](name, value);
    if (typeof message === "string") {
      toast(message);
      await refresh();
    }
  } catch (error) {
    toast(error.message, true);
  }
  draw();
}

document.addEventListener("click", (event) => {
  const data = event.target.closest("[data-action]")?.dataset;
  if (data) run(data.action, data);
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
resetSelection();
addEventListener("hashchange", navigate);
new ResizeObserver(draw).observe($("main"));
setInterval(() => chartOptions.past === "day" && loadDay().catch(() => {}), 60_000);
start(draw).then(navigate);
