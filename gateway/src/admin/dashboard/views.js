// The views for connections, sessions, rejections, dead letters, queues and the cluster.

import { h, bytes, compact, count, humanize, time } from "./dom.js";
import { moment } from "./history.js";
import { items, lists } from "./lists.js";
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
  fingerprint,
  listFooter,
  loss,
  note,
  panel,
  peer,
  routeLink,
  rowMatches,
  search,
  searchTable,
  selectButton,
  selection,
  stateLabel,
  table,
  visible,
} from "./widgets.js";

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
      listFooter("listeners"),
    ),
    recentRefusals(),
    // All anonymous peers share one row.
    !store.status.anonymous && panel(
      "weida peers",
      null,
      table(
        "weida peers",
        items("peers"),
        (info) => info.peer,
        [
          ["Principal", (info) => peer(info.peer)],
          ["Inbound connections", (info) => count(info.accepted)],
          ["Outbound connections", (info) => count(info.dialed)],
          ["Connected for", (info) => time(info.for_seconds)],
          ["Received", (info) => bytes(info.bytes_received)],
          ["Sent", (info) => bytes(info.bytes_sent)],
          ["Round-trip time", (info) => time(info.rtt_seconds)],
          ["Packets lost", (info) => count(info.lost_packets)],
        ],
        "No weida peers are connected.",
      ),
      listFooter("peers"),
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

/** The orders of `/api/v1/sessions`. */
const SESSION_ORDERS = ["client", "principal", "absence", "queued", "messages", "bytes"];

function sessionState({ connected, for_seconds: present, absent_seconds: absent }) {
  const seconds = connected ? present : absent;
  const label = connected ? stateLabel("flowing", "connected") : stateLabel("idle", "offline");
  return [label, seconds !== null && note(`for ${time(seconds)}`)];
}

const SESSION_COLUMNS = [
  ["Principal", (session) => peer(session.principal, fingerprint, session.site), "words"],
  ["Listener", (session) => [session.listener ?? "–", note(session.protocol)]],
  ["Address", (session) => code(session.address)],
  ["State", sessionState],
  ["Queued", (session) => [count(session.queued), note(bytes(session.queued_bytes))]],
  ["Sent", (session) => [count(session.sent_messages), note(bytes(session.sent_bytes))]],
];

/** Draws the button that disconnects a client, or deletes the stored session of an offline one. */
function sessionButton(session) {
  const client = session.unproved_id || session.principal;
  const draw = (action, text, kind) =>
    button(action, session.number, text, { "aria-label": `${text} ${client}`, "data-value": client, class: kind });
  if (!session.connected) return draw("delete-session", "Delete", "danger");
  return session.for_seconds !== null && draw("end", "Disconnect");
}

/** Returns the rows of a list that is searched as it loads, or undefined until one has been found. */
const foundSoFar = (name, rows) => (lists[name]?.isOutdated && rows?.length === 0 ? undefined : rows);

/** The gateway searches and sorts the sessions, so that this covers all parts of a long list. */
export function sessionList() {
  const query = new URLSearchParams({ search: selection.text.trim(), sort: selection.sort });
  return { path: `sessions?${query}`, inParts: true };
}

export function sessions() {
  const all = foundSoFar("sessions", items("sessions"));
  const link = (session) =>
    h("a", { href: `#sessions/${session.number}` }, clientId(session.unproved_id) || "(no ID)");
  const sorts = h(
    "div",
    { class: "choices", role: "group", "aria-label": "Sort by" },
    h("small", {}, "Sort by"),
    SESSION_ORDERS.map((name) => selectButton("sort", name, name)),
  );
  const columns = [
    ["Client ID", link, "words"],
    ...SESSION_COLUMNS,
    ["Subscriptions", (session) => count(session.filters)],
    ["Actions", sessionButton],
  ];
  return panel(
    "Sessions",
    [sorts, search("Search client, state or address")],
    table("Sessions", all, (session) => session.number, columns, "No sessions."),
    listFooter("sessions"),
  );
}

export function sessionDetail() {
  if (!lists.session) return empty("Loading…");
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
  const filters = items("subscriptions")?.map(({ filter }, index) => ({ filter, index }));
  return [
    h(
      "section",
      { class: "panel", "data-key": "session" },
      h(
        "header",
        {},
        h("h2", {}, "Session ", clientId(session.unproved_id)),
        sessionButton(session),
      ),
      details(facts),
    ),
    panel(
      "Subscriptions",
      search("Search subscriptions"),
      searchTable(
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
      listFooter("subscriptions"),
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
    searchTable(
      "Rejections",
      items("refusals"),
      (rejection) => rejection.id,
      [
        ["Time", (rejection) => moment(rejection.at, Date.now())],
        [
          "Operation",
          (rejection) =>
            `${rejection.op}${rejection.count > 1 ? ` ×${count(rejection.count)}` : ""}`,
        ],
        ["Cause", (rejection) => humanize(rejection.cause), "words"],
        ["Topic or address", (rejection) => code(rejection.name), "words"],
        ["Reason code", (rejection) => rejection.answer, "words"],
        ["Client ID", (rejection) => clientId(rejection.unproved_id), "words"],
        ["User name", (rejection) => clientId(rejection.claimed_user)],
        ["Principal", (rejection) => (rejection.principal ? peer(rejection.principal) : "unauthenticated")],
        ["Listener", (rejection) => rejection.listener],
        ["Client address", (rejection) => code(rejection.address)],
      ],
      "No rejected operations.",
    ),
    listFooter("refusals"),
  );
}

function deadLetterReasons() {
  const groups = items("reasons");
  if (!groups?.length) return null;
  return panel(
    "Dead letters by reason",
    null,
    searchTable(
      "Dead letters by reason",
      groups,
      (group) => group.id,
      [
        ["Route", ({ newest }) => routeLink(newest.route)],
        ["Dead letters", (group) => count(group.messages), "number"],
        ["Cause", ({ newest }) => humanize(newest.cause), "words"],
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
    listFooter("reasons"),
  );
}

const DEAD_LETTER_COLUMNS = [
  ["Dead-lettered at", (letter) => moment(new Date(letter.dead_at_ms).toISOString())],
  ["Route", (letter) => routeLink(letter.route), "words"],
  ["Topic", (letter) => code(letter.topic), "words"],
  ["Cause", (letter) => humanize(letter.cause), "words"],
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
];

/** Returns the lists for the dead letters of the route `name`, or of all. A search reads them all. */
export function deadLetterLists(name) {
  const query = name ? `?route=${encodeURIComponent(name)}` : "";
  const filter = selection.text !== "" && rowMatches(DEAD_LETTER_COLUMNS);
  return {
    deadletters: { path: `deadletters${query}`, inParts: true, search: selection.text, filter },
    reasons: `deadletters:groups${query}`,
  };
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
      searchTable(
        "Dead letters by route",
        stored,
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
        foundSoFar("deadletters", items("deadletters")?.filter(rowMatches(DEAD_LETTER_COLUMNS))),
        (letter) => letter.id,
        DEAD_LETTER_COLUMNS,
        "No dead letters.",
      ),
      listFooter("deadletters"),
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
      ? [queue.peer && peer(queue.peer), " ", code(queue.filter)]
      : queue.routes.flatMap((route, index) => [index > 0 && ", ", routeLink(route)]);
  const usage = (queue) =>
    Math.max(queue.messages / queue.max_messages || 0, queue.bytes / queue.max_bytes || 0);
  const messages = (queue) => [
    count(queue.messages),
    queue.unacknowledged > 0 && note(`${compact(queue.unacknowledged)} unacked`),
  ];
  const lost = ({ dropped, expired }) => [
    loss(dropped + expired),
    expired > 0 && note(`${compact(expired)} expired`),
  ];
  return panel(
    "Queues",
    search("Search path, name or route"),
    searchTable(
      "Queues",
      items("queues"),
      (queue) => queue.path,
      [
        ["Queue", name, "words"],
        ["Kind", (queue) => queue.kind],
        ["Routes or subscriber", owner, "words"],
        ["Messages", messages, "number"],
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
        ["Lost", lost, "number"],
        [
          "Actions",
          (queue) =>
            actions(
              button("purge", queue.path, `Purge ${compact(queue.messages)}`, {
                class: "danger",
                disabled: queue.messages === 0,
              }),
              isSubscription(queue) &&
                button("delete-queue", queue.path, "Delete", { class: "danger" }),
            ),
        ],
      ],
      "No route writes to a weida queue.",
    ),
    listFooter("queues"),
  );
}
