// The list of everything that needs an operator's attention, most severe first.

import { h, count, humanize, plural, time } from "./dom.js";
import { SEVERITY, condition, isProblem, routes, store } from "./store.js";
import { brokerIcon, button, paged, routeUrl, selection, siteUrl, stateIcon, visible } from "./widgets.js";

const SHOWN_AT_FIRST = 4;
const PROBLEMS_PER_PAGE = 15;

/** Describes why a route is not delivering, or what it drops. */
export function routeProblem(route) {
  const lost =
    route.edge?.lost_lately > 0 &&
    `${plural(route.edge.lost_lately, "message")} lost in the last minute`;
  return route.reason ?? [lost, route.last_error?.message].filter(Boolean).join("; ");
}

/** The icon and the rank of each severity. A wait without an alarm ranks by `SEVERITY`. */
export const ALARM_LOOKS = { critical: ["failing", 9], warning: ["warning", 8], info: ["idle", 0] };

/** Shows the parts of `text` that are in backticks as code. */
export const withCode = (text) =>
  visible(text ?? "")
    .split("`")
    .map((part, index) => (index % 2 === 1 ? h("code", {}, part) : part));

const remedyLine = (remedy) =>
  remedy && h("p", { class: "remedy" }, h("strong", {}, "Fix: "), withCode(remedy));

const isDown = (broker) => SEVERITY[brokerIcon(broker.state)] > 0;
const isAbout = (alarm, { name, id }) => [name, id].includes(alarm.subject);
const waitsFor = (route, broker) =>
  isDown(broker) &&
  ["retrying", "blocked", "broken"].includes(route.state) &&
  [route.edge?.from, route.edge?.to].includes(`broker:${broker.name}`);

/** Returns false for the alarm of a route that only waits for a broker with an alarm. */
function hasOwnCause(alarm) {
  const { alarms, brokers } = store.status;
  if (!["route_stuck", "route_failing", "messages_waiting"].includes(alarm.code)) return true;
  const route = routes().find((one) => isAbout(alarm, one));
  const hasAlarm = (broker) => alarms.some((one) => one.code === "broker_down" && isAbout(one, broker));
  return !route || !brokers.some((broker) => waitsFor(route, broker) && hasAlarm(broker));
}

/** Draws the remedies for the alarms of a route, and of the brokers that it waits for. */
export function routeRemedies(route) {
  const subjects = [route, ...store.status.brokers.filter((broker) => waitsFor(route, broker))];
  const alarms = store.status.alarms
    .filter((alarm) => subjects.some((one) => isAbout(alarm, one)))
    .filter(hasOwnCause);
  return [...new Set(alarms.map((alarm) => alarm.remedy))].map(remedyLine);
}

function brokerEntry(broker) {
  const waiting = routes().filter((route) => waitsFor(route, broker)).length;
  return {
    kind: "Broker",
    name: broker.name,
    href: "#connections",
    state: brokerIcon(broker.state),
    rank: 9,
    text: broker.reason,
    remedy: broker.remedy,
    notes: [
      isDown(broker) && `${broker.state} for ${time(broker.for_seconds)}`,
      waiting > 0 && `affects ${plural(waiting, "route")}`,
    ],
  };
}

function routeEntry(route) {
  const state = condition(route);
  return {
    kind: "Route",
    name: route.name,
    href: routeUrl(route.name),
    state,
    rank: SEVERITY[state],
    text: routeProblem(route),
    remedy: route.remedy,
    notes: [
      route.waiting_seconds >= 1 ? `${state} for ${time(route.waiting_seconds)}` : state,
      route.dead_letters > 0 && plural(route.dead_letters, "dead letter"),
    ],
  };
}

function alarmSubject(alarm) {
  const { code, subject: name } = alarm;
  const notes = [humanize(code)];
  if (code === "clients_refused") return { kind: "Listener", name, href: "#connections", notes };
  if (siteUrl(alarm)) return { kind: "Site", name, href: siteUrl(alarm), notes };
  const broker = store.status.brokers.find((one) => isAbout(alarm, one));
  const route = routes().find((one) => isAbout(alarm, one));
  // A route can have the name of its broker.
  if (broker && (!route || code.startsWith("broker_"))) return brokerEntry(broker);
  return route ? routeEntry(route) : { kind: "Alarm", name, notes };
}

/** Returns the alarms, and the brokers and routes that have a problem but no alarm yet. */
function collect() {
  const { alarms, brokers, cluster } = store.status;
  const entries = alarms.filter(hasOwnCause).map((alarm) => {
    const [state, rank] = ALARM_LOOKS[alarm.severity] ?? ALARM_LOOKS.warning;
    const { code, message: text, remedy } = alarm;
    return { ...alarmSubject(alarm), code, text, remedy, state, rank };
  });
  const lacksAlarm = (item) =>
    !alarms.some((alarm) => isAbout(alarm, item) && alarm.message.includes(item.reason ?? ""));
  entries.push(...brokers.filter(isDown).filter(lacksAlarm).map(brokerEntry));
  // A broker that is down is one problem, however many routes wait for it.
  const hasOwnProblem = (route) =>
    isProblem(route) && !brokers.some((broker) => waitsFor(route, broker));
  entries.push(...routes().filter(hasOwnProblem).filter(lacksAlarm).map(routeEntry));
  const { name, problem: text } = cluster ?? {};
  if (text && !alarms.some((alarm) => alarm.message.includes(text)))
    entries.push({ kind: "Cluster", name, state: "failing", rank: 10, text, notes: [] });
  return entries.sort((a, b) => b.rank - a.rank);
}

export const problemCount = () => collect().length;

export function problemsPanel() {
  const all = collect();
  if (all.length === 0) return null;
  const [shown, pager] = selection.allProblems
    ? paged("problems", all, PROBLEMS_PER_PAGE)
    : [all.slice(0, SHOWN_AT_FIRST)];
  const line = ({ kind, name, code, href, state, text, remedy, notes }) =>
    h(
      "li",
      { "data-key": [kind, name, code].join(" ") },
      stateIcon(state),
      h(
        "p",
        {},
        h("b", {}, `${kind} `, href ? h("a", { href }, name) : name),
        " ",
        withCode(text),
      ),
      h("small", {}, notes.filter(Boolean).join(" · ")),
      remedyLine(remedy),
    );
  const toggle =
    all.length > SHOWN_AT_FIRST &&
    button(
      "select",
      "allProblems",
      selection.allProblems ? "Show fewer" : `Show all ${count(all.length)}`,
      { "data-value": selection.allProblems ? "" : "yes", class: "quiet" },
    );
  return h(
    "section",
    { class: "panel problems", "data-key": "problems" },
    h("header", {}, h("h2", {}, plural(all.length, "problem")), toggle),
    h("ul", {}, shown.map(line)),
    pager,
  );
}
