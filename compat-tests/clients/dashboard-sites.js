// Browser test of a hub with more sites than one page of the API holds. The site `zurich` is the last
// by name. Usage: dashboard-sites.js URL TOKEN STEP ARGUMENTS..., with the steps of `STEPS`.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { assertAccessible, launch, passed, run, screenshot } = require("./browser.js");

const [base, token, step, ...stepArguments] = process.argv.slice(2);
/** A site raises its alarm a minute after its last packet. */
const GONE = { timeout: 120_000 };
/** How far the time of the last packet may be from the time that the test has noted. */
const TOLERANCE_MS = 20_000;

const api = async (path) => (await fetch(`${base}/api/v1/${path}`, { headers: { authorization: `Bearer ${token}` } })).json();
const rows = (page, table) => page.getByRole("region", { name: table, exact: true }).locator("tbody tr");
const cell = (row, title) => row.locator(`[data-label="${title}"]`);
const absences = (page) => rows(page, "Past alarms and starts").filter({ hasText: "site offline: zurich" });
const publish = (port, topic, count) =>
  execFileSync("mosquitto_pub", ["-p", port, "-q", "1", "-t", topic, "-m", "not JSON", "--repeat", String(count)]);

async function openView(page, title, search = null) {
  await page.locator("#tabs a", { hasText: title }).click();
  await page.locator("#tabs a[aria-current]", { hasText: title }).waitFor();
  if (search !== null) await page.getByLabel("Search").fill(search);
}

/** Waits until a table has exactly one row, which contains `text`. */
async function onlyRow(page, table, text) {
  const row = rows(page, table).filter({ hasText: text });
  await row.waitFor();
  await rows(page, table).nth(1).waitFor({ state: "detached" });
  return row;
}

async function assertTime(locator, expected) {
  const shown = Date.parse(await locator.locator("time").first().getAttribute("datetime"));
  assert.ok(Math.abs(shown - expected) < TOLERANCE_MS, `${new Date(shown)} is not ${new Date(Number(expected))}`);
  assert.match(await locator.innerText(), /\d\d:\d\d:\d\d/);
}

async function assertFits(page, table) {
  const region = page.getByRole("region", { name: table, exact: true });
  const hidden = await region.evaluate((element) => element.scrollWidth - element.clientWidth);
  assert.ok(hidden <= 0, `${hidden} px of the table ${table} are off the screen`);
  await screenshot(`1024-${table}`, page);
}

async function checkNewHub(page, key) {
  await openView(page, "Sites");
  await page.locator("p", { hasText: "No sites yet" }).getByText("weida-gateway sites add NAME KEY").waitFor();
  await onlyRow(page, "Unknown keys", key);
  await assertAccessible(page, "a new hub");
  await screenshot("new-hub", page);
  passed("a new hub shows how to admit a site, and the keys that have called");

  await page.goto(`${base}/#routes/%E0%A4%A`);
  await page.getByRole("heading", { name: "Route not found" }).waitFor();
  const uptime = page.locator("#header [data-key=Uptime] dd");
  await uptime.filter({ hasNotText: new RegExp(`^${await uptime.innerText()}$`) }).waitFor(GONE);
  passed("an address that cannot be decoded stops no updates");
}

async function checkSearch(page, stoppedAt, key) {
  await openView(page, "Sites");
  await rows(page, "Sites").first().filter({ hasText: "zurich" }).waitFor();
  await assertFits(page, "Sites");
  await page.getByLabel("Search").fill("true");
  await page.getByText("Nothing matches the search.").waitFor();
  for (const search of ["offline", "ZURICH sites", key]) {
    await page.getByLabel("Search").fill(search);
    await onlyRow(page, "Sites", "zurich");
  }
  passed("the order and the search cover all sites, and the search matches what is shown");

  const site = rows(page, "Sites");
  assert.match(await cell(site, "Site").innerText(), new RegExp(`zurich\\s+${key.slice(0, 19)}`));
  assert.equal(await cell(site, "Health").innerText(), "–");
  await assertTime(cell(site, "Last seen"), stoppedAt);
  passed("a stopped site has its name, its key and its clock time, and is not ready");
}

async function checkExpiry(page, port) {
  publish(port, "commands/zurich", 6);
  await cell(rows(page, "Sites"), "Lost here").getByText("6", { exact: true }).waitFor();
  await assertAccessible(page, "the sites");
  await openView(page, "Queues", "zurich");
  await cell(await onlyRow(page, "Queues", "/down/zurich"), "Lost").getByText("6 expired").waitFor();
  await assertFits(page, "Queues");
  await openView(page, "Routes");
  const route = rows(page, "Routes").filter({ hasText: "down" });
  await cell(route, "Lost").getByText("6 in queues").waitFor();
  assert.match(await cell(route, "Delivered").innerText(), /into queues/);
  await assertFits(page, "Routes");
  await route.getByRole("link", { name: "down" }).click();
  await page.locator('.card[data-key="Lost since startup"] b', { hasText: "6" }).waitFor();
  await page.locator(".figure[data-key=Lost] header", { hasText: "6 messages" }).waitFor();
  passed("expired commands count as lost for their site, their queue and their route");
}

async function checkPurge(page, port) {
  publish(port, "jobs", 3);
  await openView(page, "Queues", "/jobs");
  await page.getByRole("button", { name: "Purge 3" }).click();
  await page.getByRole("dialog").getByText("Purge 3 messages from /jobs?").waitFor();
  publish(port, "jobs", 1);
  await page.getByRole("button", { name: "Purge 4", includeHidden: true }).waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Purge" }).click();
  await page.getByText("Messages purged: 3.").waitFor();
  await page.getByRole("button", { name: "Purge 1" }).waitFor();
  passed("a purge names its count, and leaves a message that arrives meanwhile");
}

async function checkSessions(page, port) {
  // The other 600 stored sessions are older, and have no messages.
  execFileSync("mosquitto_sub", ["-p", port, "-c", "-i", "abandoned", "-q", "1", "-t", "news", "-E"]);
  publish(port, "news", 2);
  await openView(page, "Sessions");
  for (const order of ["queued", "client"]) {
    const sorted = page.waitForResponse((response) => response.url().includes(`sort=${order}`));
    await page.getByRole("group", { name: "Sort by" }).getByRole("button", { name: order }).click();
    await (await sorted).finished();
    await rows(page, "Sessions").first().filter({ hasText: "abandoned" }).waitFor();
  }
  await assertFits(page, "Sessions");
  await page.getByLabel("Search").fill("offline MQTT aband");
  const session = await onlyRow(page, "Sessions", "abandoned");
  assert.match(await cell(session, "State").innerText(), /offline\s+for \d/);
  await session.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("dialog").getByText("1 subscription and 2 queued messages").waitFor();
  const client = spawn("mosquitto_sub", ["-p", port, "-c", "-i", "abandoned", "-q", "1", "-t", "news"], { timeout: 60_000 });
  // The search is for an offline client.
  await page.locator("main tbody tr").waitFor({ state: "detached" });
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await page.getByText("its session was kept").waitFor();
  client.kill();
  await session.waitFor();
  publish(port, "news", 2);
  await cell(session, "Queued").filter({ hasText: /^2/ }).waitFor();
  await session.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("dialog").getByText("1 subscription and 2 queued messages").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await page.getByText("Session deleted.").waitFor();
  await session.waitFor({ state: "detached" });
  assert.deepEqual((await api("sessions?unproved_id=abandoned")).items, []);
  passed("the last of 601 stored sessions is sorted first, found, and deleted unless its client has returned");
}

async function checkDeadLetters(page, port) {
  publish(port, "strict/common", 1100);
  publish(port, "strict/rare", 1);
  await openView(page, "Dead letters");
  await page.getByText("Part 1 of a longer list").waitFor();
  await assertFits(page, "Dead letters");
  await page.getByLabel("Search").fill("rare");
  await onlyRow(page, "Dead letters", "rare");
  passed("the search finds the last of 1,101 dead letters");
}

async function checkStoppedSite(page, stoppedAt, key, port) {
  await checkSearch(page, stoppedAt, key);
  for (const check of [checkExpiry, checkPurge, checkSessions, checkDeadLetters]) await check(page, port);

  await openView(page, "Overview");
  await absences(page).waitFor(GONE);
  await assertTime(cell(absences(page), "When"), stoppedAt);
  assert.match(await cell(absences(page), "Duration").innerText(), /min/);
  assert.equal(await cell(absences(page), "Largest backlog").innerText(), "6");
  assert.equal(await cell(absences(page), "Lost").innerText(), "6");
  await screenshot("absence", page, true);
  passed("an absence counts from the last packet, with the losses before its alarm");

  await page.locator(".problems").getByRole("link", { name: "zurich", exact: true }).click();
  await onlyRow(page, "Sites", "zurich");
  passed("an alarm leads to its site");
}

async function checkBannedSite(page, stoppedAt, bannedAt) {
  await openView(page, "Sites", "banned");
  await assertTime(cell(await onlyRow(page, "Sites", "zurich"), "Last seen"), bannedAt);
  passed("a site was last seen at the right time after a restart of the hub");

  await openView(page, "Overview");
  await absences(page).nth(1).waitFor(GONE);
  await assertTime(cell(absences(page).nth(0), "When"), bannedAt);
  await assertTime(cell(absences(page).nth(1), "When"), stoppedAt);
  passed("a second absence has an entry of its own");

  const problem = await page.locator(".problems li", { hasText: "Site zurich" }).innerText();
  assert.match(problem, /it is banned.*weida-gateway bans/s);
  assert.doesNotMatch(problem, /power|uplink/);
  await screenshot("banned", page, true);
  passed("the advice for a banned site names its ban");
}

const STEPS = { new: checkNewHub, stopped: checkStoppedSite, banned: checkBannedSite };

run(async () => {
  const { browser, errors, open } = await launch(base, `#token=${token}`);
  await STEPS[step](await open("light", 1024, 768), ...stepArguments);
  assert.deepEqual(errors, []);
  await browser.close();
});
