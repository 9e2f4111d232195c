// The tap of a route, and the form that tries a message on it or publishes one.

import { openStream, readLines, request } from "./api.js";
import { h, bytes, humanize, plural, time } from "./dom.js";
import { button, clientId, code, details, empty, panel, unlessReadOnly, visible } from "./widgets.js";

/** The number of tapped messages that the page keeps. */
const MAX_RECORDS = 50;
/** The number of parts of a tried message that the page shows. */
const MAX_PARTS = 20;
const REDRAW_INTERVAL_MS = 250;

/** `connection` aborts the open stream. `records` has the newest message last. */
const tap = { connection: null, records: new Map(), error: null };
/** `record` is the result of publishing, and `trial` that of trying. */
const NO_TEST = { isPending: false, record: null, trial: null, error: null };
const test = { ...NO_TEST };

const routePath = (name) => `/api/v1/routes/${encodeURIComponent(name)}`;
const fieldValue = (id) => document.getElementById(id).value;

export function stopTap() {
  tap.connection?.abort();
  tap.connection = null;
}

/** Closes the tap and forgets all messages, when the page leaves a route. */
export function resetTap() {
  stopTap();
  Object.assign(tap, { records: new Map(), error: null });
  Object.assign(test, NO_TEST);
}

/** Removes the oldest record that the user has not opened. */
function forgetOldest() {
  const opened = [...document.querySelectorAll(".records [open]")].map((row) => row.dataset.key);
  tap.records.delete([...tap.records.keys()].find((key) => !opened.includes(key)));
}

/** Reads the tap until it is stopped. Opens it again after a reload. */
export async function startTap(name, redraw) {
  stopTap();
  const connection = new AbortController();
  const topic = fieldValue("tap-topic");
  const path = `${routePath(name)}/tap${topic === "" ? "" : `?topic=${encodeURIComponent(topic)}`}`;
  Object.assign(tap, { connection, records: new Map(), error: null });
  const timer = setInterval(redraw, REDRAW_INTERVAL_MS);
  try {
    const resumable = ["reload", "lifetime", "handover"];
    for (let stream = 0, end = "reload"; resumable.includes(end); stream += 1) {
      end = null;
      for await (const line of readLines(await openStream(path, { signal: connection.signal }))) {
        const { message, end: last } = JSON.parse(line);
        if (message) tap.records.set(`${stream} ${message.number}`, message);
        if (tap.records.size > MAX_RECORDS) forgetOldest();
        end = last?.reason;
      }
    }
    tap.error = "The gateway closed the tap.";
  } catch (error) {
    if (!connection.signal.aborted) tap.error = error.message;
  }
  clearInterval(timer);
  if (tap.connection === connection) stopTap();
}

/** Returns the form's message, with its headers in the field `headersField`. */
function testMessage(headersField) {
  const headers = fieldValue("publish-headers")
    .split("\n")
    .filter((line) => line.trim() !== "")
    .map((line) => {
      const [header, ...value] = line.split(":");
      return [header.trim(), value.join(":").trim()];
    });
  return {
    topic: fieldValue("publish-topic"),
    payload: fieldValue("publish-payload"),
    [headersField]: headers,
    content_type: fieldValue("publish-type") || null,
    user: fieldValue("publish-user") || null,
  };
}

/** Posts `message` to `path`, and keeps the response as `test[key]`. */
async function submitTest(path, message, key, redraw) {
  const attempt = {};
  Object.assign(test, NO_TEST, { isPending: attempt });
  redraw();
  const result = await request(path, "POST", message).then(
    (response) => ({ [key]: response }),
    (error) => ({ error: error.message }),
  );
  // The page may have left the route in the meantime.
  if (test.isPending === attempt) Object.assign(test, { isPending: false }, result);
}

export const tryMessage = (name, redraw) => submitTest(`${routePath(name)}:test`, testMessage("meta"), "trial", redraw);
export const publish = (name, redraw) =>
  submitTest(`${routePath(name)}/publish`, testMessage("headers"), "record", redraw);

/** The route state whose color stands for an outcome. All others are failures. */
const OUTCOME_COLORS = {
  delivered: "flowing",
  spooled: "paused",
  filtered: "idle",
  waiting: "blocked",
  returned: "blocked",
};

function payloadText(sample) {
  if (sample.payload_bytes === 0) return "(empty payload)";
  return sample.payload === undefined
    ? `hex ${sample.payload_hex.replace(/../g, "$& ")}`
    : visible(sample.payload);
}

function sampleView(title, sample) {
  if (!sample) return null;
  const facts = [
    sample.destination,
    sample.content_type,
    bytes(sample.payload_bytes),
    sample.truncated && "only the start is shown",
    sample.payload_hex && "not UTF-8, so shown in hex",
  ];
  return h(
    "div",
    { class: "sample" },
    h(
      "p",
      {},
      h("b", {}, title),
      code(sample.request ?? sample.topic),
      h("small", {}, visible(facts.filter(Boolean).join(" · "))),
    ),
    sample.headers.map(([name, value]) => h("p", {}, code(`${name}: ${value}`))),
    h("pre", { tabindex: "0" }, payloadText(sample)),
  );
}

function recordView(key, record, isOpen = false) {
  const at = new Date(record.received_at_ms);
  const facts = [
    ["Principal", record.principal],
    ["Client ID", clientId(record.client_id)],
    ["Broker", record.broker],
    ["Level reached", record.level],
    ["Cause", record.cause && humanize(record.cause)],
    ["Time to outcome", record.seconds !== null && time(record.seconds)],
  ];
  return h(
    "details",
    { class: "record", "data-key": key, "data-outcome": record.outcome, open: isOpen },
    h(
      "summary",
      {},
      h("time", { datetime: at.toISOString() }, at.toLocaleTimeString("en-GB")),
      h(
        "span",
        { class: `outcome ${OUTCOME_COLORS[record.outcome] ?? "failing"}` },
        record.outcome,
      ),
      code(record.input.topic),
      h(
        "span",
        { class: "preview" },
        record.reason && record.outcome !== "filtered"
          ? visible(record.reason)
          : code(payloadText(record.input).slice(0, 200)),
      ),
    ),
    record.reason && h("p", { class: "reason" }, visible(record.reason)),
    h(
      "div",
      { class: "samples" },
      sampleView("Input", record.input),
      sampleView("Output", record.output),
      sampleView("Reply", record.reply),
    ),
    details(facts.filter(([, value]) => value)),
  );
}

const stepView = ({ key, expression, value, error }) =>
  h(
    "div",
    { class: "step" },
    h("small", {}, key),
    h("pre", { tabindex: "0" }, expression),
    h("p", { class: error ? "bad" : null }, error ? visible(error) : ["= ", code(value)]),
  );

const TRIAL_LABELS = {
  sent: ["flowing", "would be delivered"],
  filtered: ["idle", "would be filtered"],
  "no-match": ["idle", "no match"],
};

/** Shows what the route would do with a message, or with the part that has this `title`. */
function trialView(trial, title) {
  const [color, label] = TRIAL_LABELS[trial.result] ?? ["failing", `would be ${trial.result}`];
  const parts = trial.parts ?? [];
  const isExplained = parts.length > 0 || trial.steps.at(-1)?.error;
  return h(
    "div",
    { class: "trial", "data-result": trial.result },
    h("p", { class: "choices" }, title, h("span", { class: `outcome ${color}` }, label)),
    trial.steps.map(stepView),
    trial.reason && !isExplained && h("p", {}, visible(trial.reason)),
    sampleView("Output", trial.output),
    parts.slice(0, MAX_PARTS).map((part, index) => trialView(part, h("b", {}, `Part ${index + 1}`))),
    parts.length > MAX_PARTS && h("small", {}, `and ${plural(parts.length - MAX_PARTS, "more part")}`),
  );
}

const errorLine = (text) => text && h("p", { class: "error", role: "alert" }, text);
const textInput = (id, extra) =>
  h("input", { id, autocomplete: "off", spellcheck: "false", ...extra });

export function tapPanel(name) {
  const isOpen = tap.connection !== null;
  const controls = h(
    "form",
    { class: "choices", "data-submit": isOpen ? "stop-tap" : "tap", "data-name": name },
    textInput("tap-topic", {
      "aria-label": "Topic filter",
      placeholder: "Topic filter (optional)",
      disabled: isOpen,
      ...unlessReadOnly(),
    }),
    h("button", { class: isOpen ? null : "main", ...unlessReadOnly() }, isOpen ? "Stop tap" : "Start tap"),
  );
  const records = [...tap.records].reverse().map(([key, record]) => recordView(key, record));
  const hint = isOpen
    ? "Waiting for messages…"
    : "Watch up to 10 messages per second with their outcomes. A tap does not slow the route down.";
  return panel(
    "Tap",
    controls,
    errorLine(tap.error),
    records.length > 0
      ? h("div", { class: "records", "data-key": "records" }, records)
      : empty(hint),
  );
}

export function testPanel(name) {
  const field = (label, input) => h("label", {}, h("small", {}, label), input);
  const form = h(
    "form",
    { class: "fields", "data-submit": "try", "data-name": name },
    field("Topic at the source", textInput("publish-topic")),
    field("Payload", h("textarea", { id: "publish-payload", rows: 2, spellcheck: "false" })),
    h(
      "details",
      {},
      h("summary", {}, "Headers and sender"),
      h(
        "div",
        { class: "fields" },
        field("Content type", textInput("publish-type")),
        field(
          "Headers, one “name: value” per line",
          h("textarea", { id: "publish-headers", rows: 2, spellcheck: "false" }),
        ),
        field("Sender’s user name", textInput("publish-user")),
      ),
    ),
    h(
      "p",
      { class: "choices" },
      h("button", { class: "main", disabled: Boolean(test.isPending), ...unlessReadOnly() }, "Try"),
      button("publish", name, "Publish", { disabled: Boolean(test.isPending) }),
      h("small", {}, "Try sends nothing. Publish delivers a real message."),
    ),
  );
  const result = [
    test.isPending && h("small", {}, "Waiting for the result…"),
    test.record && recordView(test.record.received_at_ms, test.record, true),
    test.trial && trialView(test.trial),
  ];
  return panel(
    "Test a message",
    null,
    form,
    h("div", { class: "result", "aria-live": "polite" }, errorLine(test.error), result),
  );
}
