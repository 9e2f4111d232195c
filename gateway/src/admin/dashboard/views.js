// The views for connections, sessions, rejections, dead letters, queues, sites and the cluster.

import { h, bytes, compact, count, humanize, time } from "./dom.js";
import { withCode } from "./problems.js";
import { protocolName, routes, store } from "./store.js";
import {
  brokerIcon,
  brokerState,
  button,
  clientId,
  code,
  details,
  empty,
  matches,
  panel,
  partButtons,
  routeLink,
  search,
  selectButton,
  selection,
  stateLabel,
  table,
  visible,
} from "./widgets.js";

const items = (name) => store.lists[name]?.items;
const actions = (...buttons) => h("span", { class: "actions" }, buttons);

export function connections() {
  const rejected = (listener) =>
    Object.entries(listener.refused)
      .map(([key, total]) => `${humanize(key.replace("/", ": "))} ${count(total)}`)
      .join(", ");
  const daysUntil = (seconds) => `${Math.floor((seconds - Date.now() / 1000) / 86_400)} days`;
  const brokers = store.status.brokers.toSorted(
    (a, b) => (a.state === "running") - (b.state === "running"),
  );
  return [
    panel(
      "Brokers",
      null,
      table(
        "Brokers",
        brokers,
        (broker) => broker.name,
        [
          ["Name", (broker) => broker.name],
          [
            "Protocol",
            (broker) => [protocolName(broker.protocol), broker.version && ` (${broker.version})`],
          ],
          ["Address", (broker) => code(broker.address ?? broker.url ?? "")],
          ["State", (broker) => stateLabel(brokerIcon(broker.state), brokerState(broker.state))],
          ["Time in state", (broker) => time(broker.for_seconds)],
          ["Reason", (broker) => broker.reason, "text"],
          ["Connections opened", (broker) => count(broker.connects)],
          ["In flight", (broker) => count(broker.in_flight)],
          ["Round-trip time", (broker) => time(broker.rtt_seconds)],
          ["Actions", (broker) => button("reconnect", broker.name, "Reconnect")],
        ],
        "No brokers are configured.",
      ),
    ),
    panel(
      "Listeners",
      null,
      table(
        "Listeners",
        items("listeners"),
        (listener) => listener.name,
        [
          ["Name", (listener) => listener.name],
          ["Protocol", (listener) => protocolName(listener.protocol)],
          ["Address", (listener) => code(listener.address)],
          ["Connections", (listener) => count(listener.sessions)],
          ["Accepted", (listener) => count(listener.accepted)],
          ["Rejected", (listener) => rejected(listener) || "none", "text"],
          [
            "Certificate expires in",
            (listener) => (listener.certificate_ends ? daysUntil(listener.certificate_ends) : null),
          ],
        ],
        "No listeners are configured.",
      ),
      partButtons("listeners"),
    ),
    recentRefusals(),
    // All anonymous peers share one row.
    !store.status.anonymous && panel(
      "weida peers",
      null,
      table(
        "weida peers",
        items("peers"),
        (peer) => peer.peer,
        [
          ["Principal", (peer) => fingerprint(peer.peer)],
          ["Inbound connections", (peer) => count(peer.accepted)],
          ["Outbound connections", (peer) => count(peer.dialed)],
          ["Connected for", (peer) => time(peer.for_seconds)],
          ["Received", (peer) => bytes(peer.bytes_received)],
          ["Sent", (peer) => bytes(peer.bytes_sent)],
          ["Round-trip time", (peer) => time(peer.rtt_seconds)],
          ["Packets lost", (peer) => count(peer.lost_packets)],
        ],
        "No weida peers are connected.",
      ),
      partButtons("peers"),
    ),
  ];
}

const GATEWAY_ICONS = { joining: "paused", running: "flowing", leaving: "paused", silent: "broken" };

export function cluster() {
  if (!store.status.cluster) return empty("This gateway is not in a cluster.");
  const { gateways } = store.status.cluster;
  return [
    panel(
      "Gateways",
      null,
      table(
        "Gateways",
        gateways,
        (gateway) => gateway.name,
        [
          ["Name", (gateway) => [gateway.name, gateway.is_self && h("small", {}, " this gateway")]],
          ["Address", (gateway) => code(gateway.address)],
          ["State", (gateway) => stateLabel(GATEWAY_ICONS[gateway.state], gateway.state)],
          ["Role", (gateway) => gateway.role],
          ["Log position", (gateway) => count(gateway.position)],
          ["Lag", (gateway) => count(gateway.lag)],
          ["Problem", (gateway) => gateway.problem, "text"],
        ],
        "This gateway has not joined the cluster yet.",
      ),
    ),
  ];
}

/** Shortens a principal that ends with a SHA-256 digest. */
const fingerprint = (peer) =>
  h("code", { title: peer }, peer.replace(/([0-9a-f]{12})[0-9a-f]{52}$/, "$1…"));

const SORTS = {
  client: (session) => session.unproved_id,
  principal: (session) => session.principal,
  queued: (session) => -session.queued,
  messages: (session) => -session.sent_messages,
  bytes: (session) => -session.sent_bytes,
};

const SESSION_COLUMNS = [
  ["Principal", (session) => fingerprint(session.site ? `peer:${session.site}` : session.principal)],
  ["Protocol", (session) => protocolName(session.protocol)],
  ["Listener", (session) => session.listener],
  ["Address", (session) => code(session.address)],
  [
    "Connected",
    (session) =>
      session.for_seconds !== null ? time(session.for_seconds) : session.connected ? "yes" : "no",
  ],
  ["Queued", (session) => `${count(session.queued)} · ${bytes(session.queued_bytes)}`],
  ["Sent", (session) => `${count(session.sent_messages)} · ${bytes(session.sent_bytes)}`],
];

const disconnectButton = (session) =>
  session.for_seconds !== null &&
  button("end", session.number, "Disconnect", {
    "aria-label": `Disconnect ${session.unproved_id}`,
    "data-value": session.unproved_id || session.principal,
  });

export function sessions() {
  const key = SORTS[selection.sort];
  // The gateway applies the search, so that it covers all parts of a long list.
  const all = items("sessions")?.toSorted((a, b) => (key(a) > key(b)) - (key(a) < key(b)));
  const link = (session) =>
    h("a", { href: `#sessions/${session.number}` }, clientId(session.unproved_id) || "(no ID)");
  const sorts = h(
    "div",
    { class: "choices", role: "group", "aria-label": "Sort by" },
    Object.keys(SORTS).map((name) => selectButton("sort", name, `Sort by ${name}`)),
  );
  const columns = [
    ["Client ID", link],
    ...SESSION_COLUMNS,
    ["Subscriptions", (session) => count(session.filters)],
    ["Actions", disconnectButton],
  ];
  return panel(
    "Sessions",
    [sorts, search("Search client, principal or address")],
    table("Sessions", all, (session) => session.number, columns, "No sessions."),
    partButtons("sessions"),
  );
}

export function sessionDetail() {
  if (!store.lists.session) return empty("Loading…");
  const [session] = items("session");
  if (!session)
    return panel(
      "Session not found",
      null,
      empty("The session has ended. ", h("a", { href: "#sessions" }, "All sessions")),
    );
  const facts = [
    ...SESSION_COLUMNS.map(([title, value]) => [title, value(session)]),
    ["In flight", count(session.in_flight)],
    ["Silent for", time(session.silent_seconds)],
  ];
  const filters = items("subscriptions")
    ?.map(({ filter }, index) => ({ filter, index }))
    .filter(({ filter }) => matches(filter));
  return [
    h(
      "section",
      { class: "panel", "data-key": "session" },
      h(
        "header",
        {},
        h("h2", {}, "Session ", clientId(session.unproved_id)),
        disconnectButton(session),
      ),
      details(facts),
    ),
    panel(
      "Subscriptions",
      search("Search subscriptions"),
      table(
        "Subscriptions",
        filters,
        ({ index }) => index,
        [
          [
            "Filter or address",
            ({ filter }) => (filter === "" ? "(all topics)" : code(filter)),
            "text",
          ],
        ],
        "No subscriptions.",
      ),
      partButtons("subscriptions"),
    ),
  ];
}

/** Draws what each listener has refused lately, by cause. */
function recentRefusals() {
  const byName = new Map(store.status.listeners.map((one) => [one.name, one.recent_refusals ?? []]));
  const rows = [...byName].flatMap(([name, causes]) =>
    causes.map((cause, rank) => ({ name, rank, ...cause })),
  );
  if (rows.length === 0) return null;
  return panel(
    "Refused in the last ten minutes",
    null,
    table("Recent refusals", rows, (row) => `${row.name} ${row.rank}`, [
      ["Listener", (row) => row.name],
      ["Refused", (row) => visible(row.message), "text"],
      ["Last", (row) => `${time(row.last_seen_seconds)} ago`],
      ["If the clients are yours", (row) => withCode(row.remedy), "text"],
    ]),
  );
}

export function rejections() {
  return panel(
    "Rejections",
    search("Search cause, client or topic"),
    table(
      "Rejections",
      items("refusals")?.filter(matches),
      (rejection) => rejection.id,
      [
        [
          "Time",
          (rejection) =>
            h("time", { datetime: rejection.at }, new Date(rejection.at).toLocaleTimeString()),
        ],
        [
          "Operation",
          (rejection) =>
            `${rejection.op}${rejection.count > 1 ? ` ×${count(rejection.count)}` : ""}`,
        ],
        ["Cause", (rejection) => humanize(rejection.cause)],
        ["Topic or address", (rejection) => code(rejection.name)],
        ["Reason code", (rejection) => rejection.answer],
        ["Client ID", (rejection) => clientId(rejection.unproved_id)],
        ["User name", (rejection) => clientId(rejection.claimed_user)],
        ["Principal", (rejection) => rejection.principal ?? "unauthenticated"],
        ["Listener", (rejection) => rejection.listener],
        ["Client address", (rejection) => code(rejection.address)],
      ],
      "No rejected operations.",
    ),
    partButtons("refusals"),
  );
}

function deadLetterReasons() {
  const groups = items("reasons");
  if (!groups?.length) return null;
  return panel(
    "Dead letters by reason",
    null,
    table(
      "Dead letters by reason",
      groups.filter(({ newest }) => matches(newest)),
      (group) => group.id,
      [
        ["Route", ({ newest }) => routeLink(newest.route)],
        ["Dead letters", (group) => count(group.messages), "number"],
        ["Cause", ({ newest }) => humanize(newest.cause)],
        ["Newest error", ({ newest }) => visible(newest.error), "text"],
        [
          "Actions",
          ({ id, messages, newest }) =>
            actions(
              button("replay-all", newest.route, `Replay ${compact(messages)}`, { "data-value": id }),
              button("payload", newest.id, "View newest"),
              button("discard-group", newest.route, `Discard ${compact(messages)}`, {
                "data-value": id,
                class: "danger",
              }),
            ),
        ],
      ],
    ),
    partButtons("reasons"),
  );
}

/** Lists the dead letters of the route `name`, or of all routes. */
export function deadLetters(name) {
  const stored = routes().filter(
    (route) => route.dead_letters > 0 && (!name || route.name === name),
  );
  const controls = h(
    "div",
    { class: "choices" },
    name && h("a", { class: "button", href: "#deadletters" }, "← All routes"),
    stored.length === 1 &&
      button(
        "replay-all",
        stored[0].name,
        `Replay all from ${stored[0].name} (${compact(stored[0].dead_letters)})`,
      ),
  );
  const byRoute =
    stored.length > 1 &&
    panel(
      "Dead letters by route",
      null,
      table(
        "Dead letters by route",
        stored.filter((route) => matches(route.name)),
        (route) => route.name,
        [
          [
            "Route",
            (route) =>
              h("a", { href: `#deadletters/${encodeURIComponent(route.name)}` }, route.name),
          ],
          ["Dead letters", (route) => count(route.dead_letters)],
          ["Actions", (route) => button("replay-all", route.name, "Replay all")],
        ],
      ),
    );
  return [
    deadLetterReasons(),
    panel(
      "Dead letters",
      [controls, search("Search route, topic or cause")],
      table(
        "Dead letters",
        items("deadletters")?.filter(matches),
        (letter) => letter.id,
        [
          ["Dead-lettered at", (letter) => new Date(letter.dead_at_ms).toLocaleString()],
          ["Route", (letter) => routeLink(letter.route)],
          ["Topic", (letter) => code(letter.topic)],
          ["Cause", (letter) => humanize(letter.cause)],
          ["Attempts", (letter) => count(letter.attempts)],
          ["Size", (letter) => bytes(letter.payload_bytes)],
          [
            "Actions",
            ({ id }) =>
              actions(
                button("replay", id, "Replay"),
                button("payload", id, "View"),
                button("discard", id, "Discard", { class: "danger" }),
              ),
          ],
        ],
        "No dead letters.",
      ),
      partButtons("deadletters"),
    ),
    byRoute,
  ];
}

export function queues() {
  const isSubscription = (queue) => queue.kind === "subscription";
  const name = (queue) =>
    isSubscription(queue) ? [code(queue.parent), " ", clientId(queue.name)] : code(queue.path);
  const owner = (queue) =>
    isSubscription(queue)
      ? [queue.peer && fingerprint(queue.peer), " ", code(queue.filter)]
      : queue.routes.flatMap((route, index) => [index > 0 && ", ", routeLink(route)]);
  const usage = (queue) =>
    Math.max(queue.messages / queue.max_messages || 0, queue.bytes / queue.max_bytes || 0);
  return panel(
    "Queues",
    search("Search path, name or route"),
    table(
      "Queues",
      items("queues")?.filter(matches),
      (queue) => queue.path,
      [
        ["Queue", name],
        ["Kind", (queue) => queue.kind],
        ["Routes or subscriber", owner, "text"],
        ["Messages", (queue) => count(queue.messages), "number"],
        ["Unacknowledged", (queue) => count(queue.unacknowledged), "number"],
        ["Size", (queue) => bytes(queue.bytes), "number"],
        [
          "Full",
          (queue) =>
            h(
              "span",
              { class: usage(queue) >= 0.9 ? "bad" : null },
              `${Math.round(usage(queue) * 100)} %`,
            ),
          "number",
        ],
        ["Oldest", (queue) => time(queue.oldest_age_seconds), "number"],
        ["Consumers", (queue) => count(queue.consumers), "number"],
        ["Dropped", (queue) => count(queue.dropped), "number"],
        [
          "Actions",
          (queue) =>
            actions(
              button("purge", queue.path, "Purge", { class: "danger" }),
              isSubscription(queue) &&
                button("delete-queue", queue.path, "Delete", { class: "danger" }),
            ),
        ],
      ],
      "No route writes to a weida queue.",
    ),
    partButtons("queues"),
  );
}

function siteHealth({ health }) {
  if (!health) return null;
  const { alarms, alarm_count: total, dead_letters: dead } = health;
  return [
    stateLabel(health.healthy ? "flowing" : "broken", health.state),
    dead > 0 && h("div", {}, `Dead letters: ${count(dead)}`),
    ...alarms.map((alarm) => h("div", {}, visible(`${alarm.subject}: ${alarm.message}`))),
    total > alarms.length && h("div", {}, `and ${count(total - alarms.length)} more`),
  ];
}

const siteVersion = ({ health }) =>
  health && [health.version, h("div", { title: "Configuration hash" }, code(health.config_hash))];

function siteState(site) {
  if (site.online) return stateLabel("flowing", `online (${site.transport.toUpperCase()})`);
  if (site.last_seen_seconds === null) return stateLabel("idle", "never seen");
  return stateLabel(site.gone ? "broken" : "retrying", "offline");
}

export function sites() {
  const { site_count: total, sites_online: online, denied_peers: denied } = store.status;
  const lastSeen = ({ last_seen_seconds: seconds }) => (seconds === 0 ? "now" : time(seconds));
  return [
    panel(
      `Sites: ${count(online)} of ${count(total)} online`,
      search("Search name, group or key"),
      table(
        "Sites",
        items("sites")
          ?.filter(matches)
          .toSorted((a, b) => b.gone - a.gone || b.unhealthy - a.unhealthy || a.online - b.online),
        (site) => site.key,
        [
          ["Site", (site) => (site.name === site.key ? fingerprint(site.key) : site.name)],
          ["State", siteState],
          ["Health", siteHealth, "text"],
          ["Version", siteVersion],
          ["Groups", (site) => site.groups.join(", "), "text"],
          ["Last seen", lastSeen, "number"],
          ["Round trip", (site) => time(site.rtt_seconds), "number"],
          ["Received", (site) => bytes(site.bytes_received), "number"],
          ["Sent", (site) => bytes(site.bytes_sent), "number"],
          ["Backlog at the site", (site) => count(site.site_backlog), "number"],
          ["Backlog here", (site) => count(site.hub_backlog), "number"],
        ],
        "No site matches.",
      ),
      partButtons("sites"),
    ),
    denied.length > 0 &&
      panel(
        "Keys without an ACL rule",
        null,
        table("Keys without an ACL rule", denied, (peer) => Object.values(peer).join(" "), [
          ["Key", (peer) => code(peer.key), "text"],
          ["Needs", (peer) => peer.operation],
          ["Path", (peer) => code(peer.path), "text"],
        ]),
      ),
  ];
}
