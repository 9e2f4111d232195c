// The list of everything that needs an operator's attention, most severe first.

import { h, count, humanize, plural, time } from "./dom.js";
import { SEVERITY, condition, isProblem, routes, store } from "./store.js";
import { brokerIcon, button, paged, routeUrl, selection, stateIcon } from "./widgets.js";

const SHOWN_AT_FIRST = 4;
const PROBLEMS_PER_PAGE = 15;

/** Describes why a route is not delivering, or what it drops. */
export function routeProblem(route) {
  const lost =
    route.edge?.lost_lately > 0 &&
    `${plural(route.edge.lost_lately, "message")} lost in the last minute`;
  return route.reason ?? [lost, route.last_error?.message].filter(Boolean).join("; ");
}

function collect() {
  const down = store.status.brokers.filter((broker) => SEVERITY[brokerIcon(broker.state)] > 0);
  const uses = (route, broker) =>
    [route.edge?.from, route.edge?.to].includes(`broker:${broker.name}`);
  // A broker that is down is one problem, however many routes wait for it.
  const waitsFor = (route, broker) =>
    uses(route, broker) && !["failing", "dropping"].includes(condition(route));
  const affected = routes().filter(isProblem);
  const brokers = down.map((broker) => {
    const waiting = affected.filter((route) => waitsFor(route, broker)).length;
    const notes = [
      `${broker.state} for ${time(broker.for_seconds)}`,
      waiting > 0 && `affects ${plural(waiting, "route")}`,
    ];
    return {
      kind: "Broker",
      name: broker.name,
      href: "#connections",
      state: brokerIcon(broker.state),
      rank: 9,
      text: broker.reason,
      notes,
    };
  });
  const own = affected
    .filter((route) => !down.some((broker) => waitsFor(route, broker)))
    .map((route) => {
      const state = condition(route);
      const notes = [
        route.waiting_seconds >= 1 ? `${state} for ${time(route.waiting_seconds)}` : state,
        route.dead_letters > 0 && plural(route.dead_letters, "dead letter"),
      ];
      return {
        kind: "Route",
        name: route.name,
        href: routeUrl(route.name),
        state,
        rank: SEVERITY[state],
        text: routeProblem(route),
        notes,
      };
    });
  // Other lines already cover these alarms.
  const covered = (alarm) => ["broker_down", "route_stuck"].includes(alarm.code);
  const others = store.status.alarms.filter(
    (alarm) =>
      !covered(alarm) && !(alarm.code === "cluster_log_unavailable" && alarm.subject === "cluster"),
  );
  const alarms = others.map((alarm) => ({
    kind: "Alarm",
    name: alarm.subject,
    code: alarm.code,
    href: alarm.code === "site_offline" ? "#sites" : null,
    state: "failing",
    rank: 8,
    text: alarm.message,
    notes: [humanize(alarm.code)],
  }));
  const { name, problem: text } = store.status.cluster ?? {};
  const log = text ? [{ kind: "Cluster", name, state: "failing", rank: 10, text, notes: [] }] : [];
  return [...log, ...brokers, ...alarms, ...own].sort((a, b) => b.rank - a.rank);
}

export const problemCount = () => collect().length;

export function problemsPanel() {
  const all = collect();
  if (all.length === 0) return null;
  const [shown, pager] = selection.allProblems
    ? paged("problems", all, PROBLEMS_PER_PAGE)
    : [all.slice(0, SHOWN_AT_FIRST)];
  const line = ({ kind, name, code, href, state, text, notes }) =>
    h(
      "li",
      { "data-key": [kind, name, code].join(" ") },
      stateIcon(state),
      h("b", {}, `${kind} `, href ? h("a", { href }, name) : name),
      h("span", { title: text }, text),
      h("small", {}, notes.filter(Boolean).join(" · ")),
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
