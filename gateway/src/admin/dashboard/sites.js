// The view of a hub's sites, and of the keys that it has not admitted.

import { h, bytes, count, duration, time } from "./dom.js";
import { moment } from "./history.js";
import { items } from "./lists.js";
import { store } from "./store.js";
import {
  code,
  empty,
  fingerprint,
  listFooter,
  loss,
  note,
  panel,
  peer,
  search,
  searchTable,
  selection,
  stateLabel,
  visible,
} from "./widgets.js";

const isAbsent = (site) => !site.online && site.last_seen_seconds !== null;

/** Returns a number by which the sites that need attention come first. */
function rank(site) {
  // The link of an alarm searches for a name, which can be the start of others.
  const tests = [site.name === selection.text, site.gone, isAbsent(site), site.unhealthy, !site.online, true];
  return tests.indexOf(true);
}

const identity = (site) => [
  site.name !== site.key && h("b", {}, site.name),
  note(fingerprint(site.key)),
  site.other_key && note("unused: ", fingerprint(site.other_key)),
];

function state(site) {
  if (site.online) return stateLabel("flowing", `online (${site.transport.toUpperCase()})`);
  const text = [isAbsent(site) ? "offline" : "never seen", site.banned && "banned"].filter(Boolean).join(", ");
  if (!isAbsent(site)) return stateLabel("idle", text);
  return stateLabel(site.gone ? "broken" : "retrying", text);
}

function lastSeen({ last_seen_at: at, last_seen_seconds: seconds }) {
  if (at === null) return null;
  const ago = seconds === 0 ? "now" : `${duration(seconds)} ago`;
  return [moment(new Date(at * 1000).toISOString(), Date.now()), note(ago)];
}

/** Draws a site's last report, which says nothing about a site that has left since. */
function report({ online, health }) {
  if (!online || !health) return null;
  const { alarms, alarm_count: total, dead_letters: dead } = health;
  return [
    stateLabel(health.healthy ? "flowing" : "broken", health.state),
    dead > 0 && h("div", {}, `Dead letters: ${count(dead)}`),
    ...alarms.map((alarm) => h("div", {}, visible(`${alarm.subject}: ${alarm.message}`))),
    total > alarms.length && h("div", {}, `and ${count(total - alarms.length)} more`),
    note(visible(health.version), " · config ", code(health.config_hash)),
  ];
}

const traffic = (site) => [
  note(`${bytes(site.bytes_received)} in`),
  note(`${bytes(site.bytes_sent)} out`),
  site.online && note(`RTT ${time(site.rtt_seconds)}`),
];

const SITE_COLUMNS = [
  ["Site", identity, "words"],
  ["State", state],
  ["Last seen", lastSeen],
  ["Backlog at the site", (site) => count(site.site_backlog), "number"],
  ["Backlog here", (site) => count(site.hub_backlog), "number"],
  ["Lost here", (site) => loss(site.hub_lost), "number"],
  ["Health", report, "text"],
  ["Groups", (site) => site.groups.join(", "), "words"],
  ["Traffic", traffic],
];

const ADD_COMMAND = "weida-gateway sites add NAME KEY";

function unknownKeys() {
  const keys = items("unknown");
  if (!keys?.length) return null;
  return panel(
    "Unknown keys",
    null,
    empty(
      "Anyone can call, so compare a key with ",
      code("weida-gateway identity show"),
      " at the site. To admit it, run ",
      code(ADD_COMMAND),
      " here.",
    ),
    searchTable("Unknown keys", keys, (caller) => caller.key, [
      ["Key", (caller) => code(caller.key), "text"],
      ["Address", (caller) => code(caller.address)],
      ["Last seen", (caller) => `${duration(caller.last_seen_seconds)} ago`],
    ]),
  );
}

function deniedKeys() {
  // An unknown key needs to be admitted first.
  const unknown = new Set(items("unknown")?.map(({ key }) => key));
  const denied = store.status.denied_peers.filter(({ key }) => !unknown.has(key));
  if (denied.length === 0) return null;
  return panel(
    "Keys without an ACL rule",
    null,
    searchTable("Keys without an ACL rule", denied, (denial) => Object.values(denial).join(" "), [
      ["Key", (denial) => peer(denial.key, code), "text"],
      ["Needs", (denial) => denial.operation],
      ["Path", (denial) => code(denial.path), "text"],
    ]),
  );
}

export function sites() {
  const { site_count: total, sites_online: online } = store.status;
  const sorted = items("sites")?.toSorted((a, b) => rank(a) - rank(b));
  const none = [
    "No sites yet. A site is another gateway that connects to this one. To admit one, run ",
    code(ADD_COMMAND),
    " with the key that ",
    code("weida-gateway identity show"),
    " prints there.",
  ];
  return [
    panel(
      "Sites",
      [total > 0 && h("small", {}, `${count(online)} of ${count(total)} online`), search("Search name, state, group or key")],
      searchTable("Sites", sorted, (site) => site.key, SITE_COLUMNS, none),
      listFooter("sites"),
    ),
    unknownKeys(),
    deniedKeys(),
  ];
}
