// Browser test of what an operator relies on: actions that do what was confirmed, true times, a way out
// of every prompt, and the notice of a frozen gateway.
// Usage: dashboard-operator.js URL TOKEN PID MQTT_PORT URL_WITHOUT_TOKEN
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { assertAccessible, assertNoOverflow, launch, passed, run, screenshot } = require("./browser.js");

const [base, token, pid, port, tokenless] = process.argv.slice(2);
const FLOWING = "north-hall-pressure-sensors-of-line-7";

const api = async (path) => (await fetch(`${base}/api/v1/${path}`, { headers: { authorization: `Bearer ${token}` } })).json();
const deadLetterIds = async () => (await api("deadletters")).items.map(({ id }) => id);

async function until(condition) {
  for (let attempt = 0; attempt < 400; attempt += 1) {
    if (await condition()) return;
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  assert.fail(`timed out: ${condition}`);
}

/** Publishes payloads that the route `strict` cannot parse. */
async function addDeadLetters(count, payload = "not JSON") {
  const before = (await deadLetterIds()).length;
  execFileSync("mosquitto_pub", ["-p", port, "-q", "1", "-t", "strict", "-s", "--repeat", String(count)], { input: payload });
  await until(async () => (await deadLetterIds()).length === before + count);
}

async function checkSignIn(page) {
  await page.getByRole("button", { name: "Cancel" }).click();
  await page.getByRole("button", { name: "Enter a token" }).click();
  for (const [pasted, reason] of [["töken", "ASCII characters"], ["wrong", "rejected that token"]]) {
    await page.getByLabel("Admin token").fill(pasted);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByRole("dialog").getByText(reason).waitFor();
  }
  assert.equal(await page.getByText("Cannot reach the gateway").count(), 0);
  await page.getByLabel("Admin token").fill(` “${token}” `);
  await page.getByRole("button", { name: "Sign in" }).click();
  await page.locator("[data-route=strict]").waitFor();
  passed("Cancel, a wrong token and curly quotes all lead to a sign-in");
}

async function checkTimes(page) {
  // The gateway has run for less time than the axis spans.
  for (const range of ["24 h", "15 min"]) {
    await page.getByRole("button", { name: range }).click();
    await page.locator("button[aria-pressed=true]", { hasText: range }).waitFor();
    assert.doesNotMatch(await page.locator("main").innerHTML(), /NaN|Infinity/);
    if (range === "24 h") await page.locator(".figure[data-key=Lost] .unknown", { hasText: "no data" }).waitFor();
  }
  passed("the time before the start is not shown as zero, and no figure is NaN");

  const entry = (subject, since, until) => ({
    alarm: { code: "broker_down", severity: "critical", subject, message: "" },
    since: `2020-01-0${since}T00:00:00Z`,
    until: until && `2020-01-0${until}T00:00:00Z`,
    seconds: 1,
  });
  const history = { recent_alarms: [entry("brief", 3, 4), entry("long", 2, 5), entry("active", 1, null)], recent_starts: [] };
  await page.route(`${base}/api/v1/status`, async (route) => route.fulfill({ json: { ...(await api("status")), ...history } }));
  await page.getByText("broker down: brief").waitFor();
  assert.deepEqual(await page.locator("td.event b").allInnerTexts(), ["active", "long", "brief"].map((name) => `broker down: ${name}`));
  await page.unrouteAll({ behavior: "wait" });
  passed("the history is sorted by latest activity");

  await page.locator("[data-route=stuck]").click();
  const began = Date.parse(await page.locator(".last-error time").getAttribute("datetime"));
  const { waiting_seconds: waited } = await api("routes/stuck");
  assert.ok(waited > 2 && Date.now() - began > 2000, "the last error does not have the current time");
  passed("a lasting error shows when it began");
}

async function checkDeadLetters(page) {
  await addDeadLetters(3);
  await page.getByRole("link", { name: "Dead letters", exact: true }).click();
  await page.getByRole("button", { name: "Discard 3" }).dblclick();
  const dialog = page.getByRole("dialog");
  await dialog.getByText("Discard 3 dead letters of strict?").waitFor();
  await addDeadLetters(4);
  await dialog.getByRole("button", { name: "Discard" }).click();
  await page.getByText("Messages discarded: 3.").waitFor();
  assert.deepEqual(await deadLetterIds(), [3, 4, 5, 6].map((number) => `strict.${number}`));
  passed("a discard leaves the dead letters that arrive meanwhile");

  const row = (number) => page.locator(`tr[data-key='strict.${number}']`);
  await row(2).waitFor({ state: "detached" });
  await row(6).waitFor();
  await slowDoubleClick(page, row(3).getByRole("button", { name: "Replay" }), () => row(7).waitFor());
  await page.getByText("The replay failed for 1 message of strict").waitFor();
  await row(4).getByRole("button", { name: "Discard" }).click();
  await dialog.getByText("Discard the dead letter strict.4?").waitFor();
  assert.equal(await page.evaluate(() => document.activeElement.textContent), "Cancel");
  await page.keyboard.press("Enter");
  await dialog.waitFor({ state: "hidden" });
  assert.deepEqual(await deadLetterIds(), [4, 5, 6, 7].map((number) => `strict.${number}`));
  passed("a double click replays one message, a failed replay says so, and a dialog opens on Cancel");

  await addDeadLetters(1, Buffer.alloc(100 * 1024, 0xff));
  await row(8).getByRole("button", { name: "View" }).click();
  await dialog.getByText("shown in hex. Only the first 64 KiB of 100 KiB are shown.").waitFor();
  await page.keyboard.press("Escape");
  await page.getByRole("link", { name: "Skip to content" }).press("Enter");
  assert.deepEqual(await page.evaluate(() => [location.hash, document.activeElement.id]), ["#deadletters", "main"]);
  passed("a payload says how it is shown, and the skip link keeps the view");
}

/** Double-clicks so that the second click comes after the page has changed. */
async function slowDoubleClick(page, button, waitForChange) {
  await button.click();
  await waitForChange();
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
}

async function checkRoute(page) {
  await page.goto(`${base}/#routes/${FLOWING}`);
  const resume = page.getByRole("button", { name: "Resume" });
  await slowDoubleClick(page, page.getByRole("button", { name: "Pause" }), () => resume.waitFor());
  assert.equal((await api(`routes/${FLOWING}`)).state, "paused");
  await resume.click();
  passed("a double click only pauses");

  await page.getByRole("button", { name: "Start tap" }).click();
  await page.locator(".records summary").first().click();
  const facts = await page.locator(".records [open] dt").allInnerTexts();
  assert.ok(facts.includes("Broker") && !facts.includes("Client ID"), String(facts));
  await page.getByRole("button", { name: "Sign out" }).click();
  await page.getByRole("button", { name: "Cancel" }).click();
  await page.getByRole("heading", { name: "Not signed in" }).waitFor();
  assert.equal(await page.locator(".records").count(), 0);
  await assertAccessible(page, "signed out");
  passed("a tap names its broker, and ends with the sign-out");
}

async function checkFreeze(page) {
  const requests = [];
  page.on("request", (request) => requests.push(request.url().split("#")[0]));
  await page.goto(`${base}/#token=${token}`);
  await page.locator(".wire.moving").first().waitFor();
  assert.ok(![page.url(), ...requests].some((url) => url.includes(token)));
  passed("the printed link signs in, and its token leaves the address");

  await page.setViewportSize({ width: 390, height: 900 });
  const name = page.locator(`[data-route=${FLOWING}] strong`);
  assert.ok(await name.evaluate((element) => element.scrollWidth <= element.clientWidth));
  passed("a long name is shown whole at 390 px");

  process.kill(Number(pid), "SIGSTOP");
  try {
    await page.getByText("Cannot reach the gateway").waitFor();
    await page.locator("#header").getByText("unreachable").waitFor();
    assert.equal(await page.locator(".moving").count(), 0);
    assert.equal(await page.locator(".card[data-key=Delivered] b").innerText(), "–");
    await screenshot("frozen", page, true);
  } finally {
    process.kill(Number(pid), "SIGCONT");
  }
  await page.getByText("Cannot reach the gateway").waitFor({ state: "hidden" });
  await page.locator(".wire.moving").first().waitFor();
  passed("a frozen gateway is noticed, and shows no traffic");
}

async function checkWithoutToken() {
  const { browser, errors, open } = await launch(tokenless);
  const page = await open("light", 1280, 900);
  await page.getByRole("complementary").getByText("Only states and counters").waitFor();
  await page.getByText("Broker cloud").waitFor();
  await screenshot("tokenless", page, true);
  for (const [title, text] of [["Routes", "stuck"], ["Connections", "devices"], ["Sessions", "needs an admin token"], ["Queues", "No route writes"], ["Overview", "Throughput"]]) {
    await page.locator("#tabs a", { hasText: title }).click();
    await page.locator("main").getByText(text).first().waitFor();
    assert.doesNotMatch(await page.locator("body").innerText(), /undefined|NaN/, title);
    await assertNoOverflow(page, title);
  }
  await page.locator("[data-route=stuck]").click();
  assert.ok(await page.getByRole("button", { name: "Pause" }).isDisabled());
  await page.getByRole("button", { name: "How to create a token" }).click();
  await page.getByRole("dialog").getByText('token_file = "admin_token"', { exact: true }).waitFor();
  await assertAccessible(page, "the help for a dashboard without a token");
  assert.deepEqual(errors, []);
  await browser.close();
  passed("without a token, the dashboard shows states and counters, and says how to make one");
}

run(async () => {
  await checkWithoutToken();
  const { browser, errors, open } = await launch(base);
  const page = await open("light", 1280, 900);
  for (const check of [checkSignIn, checkTimes, checkDeadLetters, checkRoute, checkFreeze]) await check(page);
  assert.deepEqual(errors, []);
  await browser.close();
});
