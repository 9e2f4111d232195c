// Entry point of the dashboard: header, navigation, dialogs, actions and keyboard shortcuts.

import { request, forgetToken, hasToken, onTokenRequired } from "./api.js";
import { patchChildren, h, time } from "./dom.js";
import { connections, deadLetters, filter, routeDetail, rejections, routeList, sessions } from "./views.js";
import { chartOptions, overview } from "./overview.js";
import { toggleGroup } from "./topology.js";
import { start, store, loadDay, refresh, setActiveLists } from "./store.js";

const VIEWS = [
  { id: "", title: "Overview", lists: [], draw: overview },
  { id: "routes", title: "Routes", lists: [], draw: routeList },
  { id: "connections", title: "Connections", lists: ["listeners", "peers"], draw: connections },
  { id: "sessions", title: "Sessions", lists: ["sessions"], draw: sessions },
  { id: "refusals", title: "Rejections", lists: ["refusals"], draw: rejections },
  { id: "deadletters", title: "Dead letters", lists: ["deadletters"], draw: deadLetters },
];

const $ = (id) => document.getElementById(id);
const currentView = () => {
  const [id, ...rest] = location.hash.slice(1).split("/");
  return { view: VIEWS.find((view) => view.id === id) ?? VIEWS[0], name: rest.length > 0 ? decodeURIComponent(rest.join("/")) : null };
};

// --- Rendering ---

function header() {
  const status = store.status;
  const fingerprint = status.fingerprint.replace("sha256:", "");
  return [
    h("a", { class: "brand", href: "#" }, h("img", { src: "/dashboard/icon.svg", alt: "", width: 32, height: 32 }), h("h1", {}, status.name)),
    h("span", { class: `ready ${status.state}`, "data-key": "state" }, status.state),
    h("dl", {}, [["Uptime", time(status.uptime_seconds)], ["Version", status.version], ["Config generation", String(status.generation)]].map(([title, value]) => h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value))),
      h("div", { "data-key": "key" }, h("dt", {}, "Fingerprint"), h("dd", {}, h("button", { type: "button", class: "quiet", "data-action": "key", "data-name": status.fingerprint, title: "Show the full fingerprint" }, `${fingerprint.slice(0, 8)}…`)))),
    h("div", { class: "tools" }, hasToken() && h("button", { type: "button", class: "quiet", "data-action": "forget" }, "Sign out"),
      h("button", { type: "button", class: "quiet", "data-action": "theme", "aria-label": "Toggle dark mode" }, "◐"), h("button", { type: "button", class: "quiet", "data-action": "help", "aria-label": "Keyboard shortcuts" }, "?")),
  ];
}

let frameRequest = 0;

function draw() {
  cancelAnimationFrame(frameRequest);
  frameRequest = requestAnimationFrame(() => {
    const notice = store.online ? "" : "Cannot reach the gateway. Showing the last known state while reconnecting.";
    $("offline").hidden = notice === "";
    if ($("offline").textContent !== notice) $("offline").textContent = notice;
    if (!store.status) return;
    const { view, name } = currentView();
    document.title = `${store.status.alarms.length > 0 ? `(${store.status.alarms.length}) ` : ""}${store.status.name} · weida gateway`;
    patchChildren($("header"), header());
    patchChildren($("tabs"), VIEWS.map((tab) => h("a", { href: `#${tab.id}`, "data-key": tab.title, "aria-current": tab === view ? "page" : null }, tab.title)));
    const main = $("main");
    const unit = parseFloat(getComputedStyle(document.documentElement).fontSize);
    const width = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft);
    // A hidden page has no width. The resize observer redraws it once it is shown.
    if (width < 10 * unit) return;
    patchChildren(main, [name && view.id === "routes" ? routeDetail(name, width, unit) : view.draw(width, unit)].flat(2).filter(Boolean));
  });
}

function navigate() {
  setActiveLists(currentView().view.lists);
  draw();
  scrollTo(0, 0);
}

// --- Dialogs and actions ---

/** Shows a modal dialog, and resolves to the value of the button that closed it. */
function dialog(title, content, buttons) {
  const element = $("dialog");
  element.replaceChildren(h("form", { method: "dialog" }, h("h2", { id: "dialog-title" }, title), content, h("p", { class: "actions" }, buttons.map(([value, text, kind]) => h("button", { value, class: kind }, text)))));
  element.returnValue = "";
  element.showModal();
  return new Promise((resolve) => element.addEventListener("close", () => resolve(element.returnValue), { once: true }));
}

onTokenRequired(async (reason) => {
  const input = h("input", { type: "password", id: "token", autocomplete: "off", autofocus: true });
  const answer = await dialog("Authentication required", [h("p", {}, `${reason} The token is stored only in this browser tab.`), h("label", { for: "token" }, "Admin token"), input], [["ok", "Sign in", "main"], ["", "Cancel", ""]]);
  return answer === "ok" && input.value !== "" ? input.value : null;
});

function toast(text, isError = false) {
  const line = h("p", { class: isError ? "bad" : "" }, text);
  $("toast").replaceChildren(line);
  setTimeout(() => line.remove(), 8000);
}

const encode = encodeURIComponent;
const confirmAction = async (title, text, confirmLabel) => (await dialog(title, h("p", {}, text), [["yes", confirmLabel, "danger"], ["", "Cancel", ""]])) === "yes";

const ACTIONS = {
  pause: (name) => request(`/api/v1/routes/${encode(name)}:pause`, "POST").then(() => `Paused route ${name}.`),
  resume: (name) => request(`/api/v1/routes/${encode(name)}:resume`, "POST").then(() => `Resumed route ${name}.`),
  reconnect: (name) => request(`/api/v1/brokers/${encode(name)}:reconnect`, "POST").then(() => `Reconnecting to ${name}.`),
  end: async (name) => (await confirmAction("Disconnect this client?", "The client can reconnect immediately. A persistent session is kept.", "Disconnect")) && request(`/api/v1/sessions/${encode(name)}`, "DELETE").then((result) => (result.ended > 0 ? "Client disconnected." : "The client was already disconnected.")),
  replay: (id) => request(`/api/v1/deadletters/${encode(id)}:replay`, "POST").then(() => "Message queued for replay."),
  "replay-all": (name) => request(`/api/v1/deadletters:replay?route=${encode(name)}`, "POST").then((result) => `Messages queued for replay: ${result.messages}.`),
  discard: async (id) => (await confirmAction("Discard this message?", "This cannot be undone.", "Discard")) && request(`/api/v1/deadletters/${encode(id)}`, "DELETE").then(() => "Message discarded."),
  payload: async (id) => {
    const deadLetter = await request(`/api/v1/deadletters/${encode(id)}?payload=1`);
    const text = deadLetter.payload ?? deadLetter.payload_hex ?? "";
    await dialog(deadLetter.topic, [h("pre", { tabindex: "0" }, text.slice(0, 65_536)), deadLetter.meta.length > 0 && h("dl", { class: "details" }, deadLetter.meta.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))))], [["", "Close", "main"]]);
  },
  key: (key) => dialog("Gateway fingerprint", [h("p", {}, "weida peers identify this gateway by the fingerprint of its public key. Add it to their trust list."), h("pre", { tabindex: "0" }, key)], [["", "Close", "main"]]),
  help: () => dialog("Keyboard shortcuts", h("dl", { class: "details" }, [...VIEWS.map((view, index) => [String(index + 1), view.title]), ["/", "Filter the list"], ["t", "Toggle dark mode"], ["?", "Show keyboard shortcuts"], ["Esc", "Close the dialog"]].map(([key, description]) => h("div", {}, h("dt", {}, h("kbd", {}, key)), h("dd", {}, description)))), [["", "Close", "main"]]),
  theme: () => setTheme(isDark() ? "light" : "dark"),
  forget: forgetToken,
  group: toggleGroup,
  sort: (name) => void (filter.sort = name),
  choose: (name, value) => {
    chartOptions[name] = value;
    if (chartOptions.past === "day") loadDay().catch((error) => toast(error.message, true));
  },
};

const isDark = () => (document.documentElement.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  localStorage.setItem("weida-gateway-theme", theme);
}

document.addEventListener("click", async (event) => {
  const button = event.target.closest("[data-action]");
  if (!button) return;
  try {
    const message = await ACTIONS[button.dataset.action](button.dataset.name, button.dataset.value);
    if (typeof message === "string") {
      toast(message);
      await refresh();
    }
  } catch (error) {
    toast(error.message, true);
  }
  draw();
});

document.addEventListener("input", (event) => {
  if (event.target.id !== "filter") return;
  filter.text = event.target.value;
  draw();
});

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || $("dialog").open || event.target.matches("input, textarea")) return;
  const view = VIEWS[Number(event.key) - 1];
  if (view) location.hash = view.id;
  else if (event.key === "/") $("filter")?.focus();
  else if (event.key === "t") ACTIONS.theme();
  else if (event.key === "?") ACTIONS.help();
  else return;
  event.preventDefault();
});

const theme = localStorage.getItem("weida-gateway-theme");
if (theme) setTheme(theme);
addEventListener("hashchange", () => {
  filter.text = "";
  const input = $("filter");
  if (input) input.value = "";
  navigate();
});
new ResizeObserver(draw).observe($("main"));
setInterval(() => chartOptions.past === "day" && loadDay().catch(() => {}), 60_000);
start(draw).then(navigate);
