// The page: its head, its views, its keys, and what its buttons do.

import { ask, forgetToken, hasToken, onTokenWanted } from "./api.js";
import { fill, h, time } from "./dom.js";
import { connections, deadLetters, filter, oneRoute, refusals, routeList, sessions } from "./lists.js";
import { chosen, overview } from "./overview.js";
import { toggleGroup } from "./picture.js";
import { begin, known, loadDay, look, want } from "./store.js";

const VIEWS = [
  { id: "", title: "Overview", lists: [], draw: overview },
  { id: "routes", title: "Routes", lists: [], draw: routeList },
  { id: "connections", title: "Connections", lists: ["listeners", "peers"], draw: connections },
  { id: "sessions", title: "Sessions", lists: ["sessions"], draw: sessions },
  { id: "refusals", title: "Rejections", lists: ["refusals"], draw: refusals },
  { id: "deadletters", title: "Dead letters", lists: ["deadletters"], draw: deadLetters },
];

const $ = (id) => document.getElementById(id);
const place = () => {
  const [id, ...rest] = location.hash.slice(1).split("/");
  return { view: VIEWS.find((view) => view.id === id) ?? VIEWS[0], name: rest.length > 0 ? decodeURIComponent(rest.join("/")) : null };
};

// --- drawing ---

function header() {
  const it = known.status;
  const finger = it.fingerprint.replace("sha256:", "");
  return [
    h("a", { class: "brand", href: "#" }, h("img", { src: "/dashboard/icon.svg", alt: "", width: 32, height: 32 }), h("h1", {}, it.name)),
    h("span", { class: `ready ${it.state}`, "data-key": "state" }, it.state),
    h("dl", {}, [["Uptime", time(it.uptime_seconds)], ["Version", it.version], ["Config generation", String(it.generation)]].map(([title, value]) => h("div", { "data-key": title }, h("dt", {}, title), h("dd", {}, value))),
      h("div", { "data-key": "key" }, h("dt", {}, "Fingerprint"), h("dd", {}, h("button", { type: "button", class: "quiet", "data-act": "key", "data-name": it.fingerprint, title: "Show the full fingerprint" }, `${finger.slice(0, 8)}…`)))),
    h("div", { class: "tools" }, hasToken() && h("button", { type: "button", class: "quiet", "data-act": "forget" }, "Sign out"),
      h("button", { type: "button", class: "quiet", "data-act": "theme", "aria-label": "Toggle dark mode" }, "◐"), h("button", { type: "button", class: "quiet", "data-act": "help", "aria-label": "Keyboard shortcuts" }, "?")),
  ];
}

let drawing = 0;

function draw() {
  cancelAnimationFrame(drawing);
  drawing = requestAnimationFrame(() => {
    const off = known.onLine ? "" : "Cannot reach the gateway. Showing the last known state while reconnecting.";
    $("offline").hidden = off === "";
    if ($("offline").textContent !== off) $("offline").textContent = off;
    if (!known.status) return;
    const { view, name } = place();
    document.title = `${known.status.alarms.length > 0 ? `(${known.status.alarms.length}) ` : ""}${known.status.name} · weida gateway`;
    fill($("header"), header());
    fill($("tabs"), VIEWS.map((it) => h("a", { href: `#${it.id}`, "data-key": it.title, "aria-current": it === view ? "page" : null }, it.title)));
    const main = $("main");
    const unit = parseFloat(getComputedStyle(document.documentElement).fontSize);
    const width = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft);
    // A page that is not shown yet has no width; its first one draws it.
    if (width < 10 * unit) return;
    fill(main, [name && view.id === "routes" ? oneRoute(name, width, unit) : view.draw(width, unit)].flat(2).filter(Boolean));
  });
}

function go() {
  want(place().view.lists);
  draw();
  scrollTo(0, 0);
}

// --- dialogs: one place, and it gives back what was answered ---

function dialog(title, content, buttons) {
  const box = $("dialog");
  box.replaceChildren(h("form", { method: "dialog" }, h("h2", { id: "dialog-title" }, title), content, h("p", { class: "acts" }, buttons.map(([value, text, kind]) => h("button", { value, class: kind }, text)))));
  box.returnValue = "";
  box.showModal();
  return new Promise((resolve) => box.addEventListener("close", () => resolve(box.returnValue), { once: true }));
}

onTokenWanted(async (reason) => {
  const input = h("input", { type: "password", id: "token", autocomplete: "off", autofocus: true });
  const answer = await dialog("Authentication required", [h("p", {}, `${reason} The token is stored only in this browser tab.`), h("label", { for: "token" }, "Admin token"), input], [["ok", "Sign in", "main"], ["", "Cancel", ""]]);
  return answer === "ok" && input.value !== "" ? input.value : null;
});

function say(text, isBad = false) {
  const line = h("p", { class: isBad ? "bad" : "" }, text);
  $("said").replaceChildren(line);
  setTimeout(() => line.remove(), 8000);
}

const part = encodeURIComponent;
const sure = async (title, text, yes) => (await dialog(title, h("p", {}, text), [["yes", yes, "danger"], ["", "Cancel", ""]])) === "yes";

const ACTS = {
  pause: (name) => ask(`/api/v1/routes/${part(name)}:pause`, "POST").then(() => `Paused route ${name}.`),
  resume: (name) => ask(`/api/v1/routes/${part(name)}:resume`, "POST").then(() => `Resumed route ${name}.`),
  reconnect: (name) => ask(`/api/v1/brokers/${part(name)}:reconnect`, "POST").then(() => `Reconnecting to ${name}.`),
  end: async (name) => (await sure("Disconnect this client?", "The client can reconnect immediately. A persistent session is kept.", "Disconnect")) && ask(`/api/v1/sessions/${part(name)}`, "DELETE").then((it) => (it.ended > 0 ? "Client disconnected." : "The client was already disconnected.")),
  replay: (id) => ask(`/api/v1/deadletters/${part(id)}:replay`, "POST").then(() => "Message queued for replay."),
  "replay-all": (name) => ask(`/api/v1/deadletters:replay?route=${part(name)}`, "POST").then((it) => `Messages queued for replay: ${it.messages}.`),
  discard: async (id) => (await sure("Discard this message?", "This cannot be undone.", "Discard")) && ask(`/api/v1/deadletters/${part(id)}`, "DELETE").then(() => "Message discarded."),
  payload: async (id) => {
    const it = await ask(`/api/v1/deadletters/${part(id)}?payload=1`);
    const text = it.payload ?? it.payload_hex ?? "";
    await dialog(it.topic, [h("pre", { tabindex: "0" }, text.slice(0, 65_536)), it.meta.length > 0 && h("dl", { class: "facts" }, it.meta.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))))], [["", "Close", "main"]]);
  },
  key: (key) => dialog("Gateway fingerprint", [h("p", {}, "weida peers identify this gateway by the fingerprint of its public key. Add it to their trust list."), h("pre", { tabindex: "0" }, key)], [["", "Close", "main"]]),
  help: () => dialog("Keyboard shortcuts", h("dl", { class: "facts" }, [...VIEWS.map((view, at) => [String(at + 1), view.title]), ["/", "Filter the list"], ["t", "Toggle dark mode"], ["?", "Show keyboard shortcuts"], ["Esc", "Close the dialog"]].map(([key, what]) => h("div", {}, h("dt", {}, h("kbd", {}, key)), h("dd", {}, what)))), [["", "Close", "main"]]),
  theme: () => setTheme(isDark() ? "light" : "dark"),
  forget: forgetToken,
  group: toggleGroup,
  sort: (name) => void (filter.sort = name),
  choose: (name, value) => {
    chosen[name] = value;
    if (chosen.past === "day") loadDay().catch((error) => say(error.message, true));
  },
};

const isDark = () => (document.documentElement.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  localStorage.setItem("weida-gateway-theme", theme);
}

document.addEventListener("click", async (event) => {
  const button = event.target.closest("[data-act]");
  if (!button) return;
  try {
    const said = await ACTS[button.dataset.act](button.dataset.name, button.dataset.value);
    if (typeof said === "string") {
      say(said);
      await look();
    }
  } catch (error) {
    say(error.message, true);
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
  else if (event.key === "t") ACTS.theme();
  else if (event.key === "?") ACTS.help();
  else return;
  event.preventDefault();
});

const theme = localStorage.getItem("weida-gateway-theme");
if (theme) setTheme(theme);
addEventListener("hashchange", () => {
  filter.text = "";
  const input = $("filter");
  if (input) input.value = "";
  go();
});
new ResizeObserver(draw).observe($("main"));
setInterval(() => chosen.past === "day" && loadDay().catch(() => {}), 60_000);
begin(draw).then(go);
