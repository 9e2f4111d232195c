// Browser test of the dashboard, in Chromium. Usage: dashboard.js URL TOKEN DEMO_LINK
// Prints each check that passed, and exits at the first failure.
"use strict";

const assert = require("node:assert/strict");
const { TIMEOUT_MS, assertAccessible, assertNoOverflow, launch, passed, run, screenshot, screenshotDir } = require("./browser.js");

const [base, token, demo] = process.argv.slice(2);

/** Opens a view by its keyboard shortcut, and waits for its data. */
async function openView(page, key) {
  await page.keyboard.press(key);
  await page.locator(`#tabs > :nth-child(${key})[aria-current]`).waitFor();
  await page.getByText("Loading…").first().waitFor({ state: "detached" });
}

/** Checks that the focused row keeps the focus when a list changes to any subset and order of rows. */
async function assertUpdatesKeepFocus(page) {
  const failures = await page.evaluate(async () => {
    const { h, patchChildren } = await import("/dashboard/dom.js");
    const orders = (keys) => [[], ...keys.flatMap((key) => orders(keys.filter((other) => other !== key)).map((rest) => [key, ...rest]))];
    // The row "-" has no key.
    const row = (key) => (key === "-" ? h("p", {}, key) : h("div", { "data-key": key }, h("button", {}, key)));
    const list = document.body.appendChild(h("div"));
    const failures = [];
    for (const order of orders([..."ab-cd"])) {
      for (const focused of "abc") {
        list.replaceChildren(...[..."a-bc"].map(row));
        const button = list.querySelector(`[data-key=${focused}] button`);
        button.focus();
        patchChildren(list, order.map(row));
        if (list.textContent !== order.join("")) failures.push(`expected ${order.join("")}, found ${list.textContent}`);
        if (order.includes(focused) && document.activeElement !== button) failures.push(`${focused} lost the focus in ${order.join("")}`);
      }
    }
    list.remove();
    return failures;
  });
  assert.deepEqual(failures.slice(0, 5), []);
}

async function main() {
  const { browser, errors, open: openSignedOut } = await launch(base);
  const open = async (...screen) => {
    const page = await openSignedOut(...screen);
    await page.getByLabel("Admin token").fill(token);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.locator("[data-route=commands]").waitFor();
    return page;
  };

  const page = await open("light", 1280, 900);
  assert.equal(await page.getByText("Read-only").count(), 0);
  passed("sign-in with a token");

  const api = async (path) => (await page.request.get(`${base}/api/v1/${path}`, { headers: { authorization: `Bearer ${token}` } })).json();
  const { edges } = await api("topology");
  assert.equal(edges.length, 200);
  const left = async (locator) => (await locator.boundingBox()).x;
  const order = [await left(page.locator('.from[data-node="weida:"]')), await left(page.locator("[data-route=commands]")), await left(page.locator('.to[data-node="broker:mosquitto"]'))];
  assert.deepEqual(order, order.toSorted((a, b) => a - b));
  passed("source, route and destination run from left to right");

  for (const side of ["from", "to"]) {
    const ids = await page.locator(`.node.${side}`).evaluateAll((nodes) => nodes.map((node) => node.dataset.node));
    assert.deepEqual(ids, [...new Set(ids)]);
  }
  await page.locator('.node.down[data-node="broker:market-feed"]', { hasText: "disconnected" }).waitFor();
  await page.locator(".line[data-key=ticks] .wire.from.cut").waitFor();
  assert.equal(await page.locator(".cut").count(), 1);
  passed("each node is drawn once per side, and only a dead connection is cut");

  const problems = page.locator("main > :first-child");
  await problems.locator("li", { hasText: "Broker market-feed" }).filter({ hasText: "affects 1 route" }).waitFor();
  await problems.locator("li", { hasText: "Route to-archive" }).locator(".remedy").first().waitFor();
  passed("problems come first, with their remedies");

  assert.equal(await page.locator(".diagram .tiles a, .diagram [data-route]").count(), 200);
  const diagram = await page.locator(".diagram").boundingBox();
  assert.ok(diagram.y + diagram.height <= 900, `the routes end at ${diagram.y + diagram.height} px`);
  await page.getByRole("button", { name: /194 routes/ }).click();
  await page.getByRole("navigation", { name: "Pages of routes" }).getByRole("button", { name: "Next" }).click();
  await page.getByText("11–20 of 194").waitFor();
  await page.keyboard.press("/");
  // The button beside the search field disappears while the field has the focus.
  const back = page.getByRole("button", { name: "All groups" });
  await back.dispatchEvent("click");
  await back.waitFor({ state: "detached" });
  await page.keyboard.type("hall/137/");
  assert.equal(await page.getByLabel("Search").inputValue(), "hall/137/");
  await page.locator("[data-route=hall-137]").waitFor();
  await page.waitForFunction(() => document.querySelectorAll("[data-route]").length === 1);
  passed("200 routes fit one screen, and are paged and searchable");

  await page.locator("[data-route=hall-137] small", { hasText: "idle" }).waitFor();
  await page.locator(".card[data-key=Store]", { hasText: /\d+ %/ }).waitFor();
  passed("a quiet route is idle, and the store's fill level is shown");

  await assertUpdatesKeepFocus(page);
  passed("updates keep the focus when rows are added, removed or reordered");

  await page.getByLabel("Search").fill("at-most-once");
  await page.getByText("No route matches.").waitFor();
  passed("the search ignores the keys of a route that are not shown");

  await page.getByLabel("Search").fill("weida");
  await page.locator("[data-route=readings] small", { hasText: /^[1-9].*\/s$/ }).waitFor();
  await page.locator("[data-route=to-archive] .drop-badge").waitFor();
  await page.locator("[data-drops=to-archive]").waitFor();
  await page.locator(".legend", { hasText: "bad name" }).waitFor();
  passed("rates are shown, and drops with their cause");

  await page.locator("[data-route=readings]").click();
  await page.locator("pre", { hasText: 'topic = "plant/#"' }).waitFor();
  await page.locator("pre", { hasText: `when = '''\n!topic.endsWith("/skip")\n  && topic != 'it\\'s''''` }).waitFor();
  const total = (title) => page.locator(".details > div", { has: page.getByText(title, { exact: true }) }).locator("dd");
  await total("Delivered").filter({ hasNotText: new RegExp(`^${await total("Delivered").innerText()}$`) }).waitFor();
  assert.ok(Math.abs(Number(await total("Unaccounted").innerText())) <= 1, "every message is accounted for");
  passed("a route shows its definition, and its totals update");

  await page.getByLabel("Topic filter").fill("plant/7/#");
  await page.getByRole("button", { name: "Start tap" }).click();
  await page.locator(".records [data-outcome=delivered]").first().waitFor();
  await page.getByRole("button", { name: "Stop tap" }).click();
  await page.getByRole("button", { name: "Start tap" }).waitFor();
  await page.locator(".records summary").first().click();
  await page.locator(".records [open] .sample", { hasText: "Output" }).getByText("21.5").waitFor();
  passed("a tap shows input, output and outcome");

  for (const [topic, result, value] of [["plant/8/skip", "filtered", "= false"], ["plant/8/tried", "sent", "= true"]]) {
    await page.getByLabel("Topic at the source").fill(topic);
    await page.getByRole("button", { name: "Try" }).click();
    await page.locator(`.trial[data-result=${result}] .step`, { hasText: value }).waitFor();
  }
  await page.locator(".trial .sample", { hasText: "plant.8.tried" }).waitFor();
  await assertAccessible(page, "a tried message");
  passed("a message is tried, with the value of each expression");

  await page.getByLabel("Topic at the source").fill("office/7");
  await page.getByRole("button", { name: "Publish" }).click();
  await page.getByRole("alert").getByText("does not read the topic").waitFor();
  await page.getByLabel("Topic at the source").fill("plant/8/note");
  await page.getByLabel("Payload").fill("<img src=x>\u202e");
  await page.getByRole("button", { name: "Publish" }).click();
  await page.locator(".result [data-outcome=delivered] pre", { hasText: "<img src=x>\\u{202e}" }).first().waitFor();
  await assertAccessible(page, "a route with a tap");
  await page.getByRole("link", { name: "Overview" }).click();
  passed("a test message is published, and its payload is shown as text");

  if (screenshotDir) {
    await screenshot("light", page);
    await screenshot("dark", await open("dark", 1280, 900));
  }

  for (const [key, title] of [["2", "Routes"], ["3", "Brokers"], ["4", "Sessions"], ["5", "Rejections"], ["6", "Dead letters"], ["7", "Queues"], ["1", "Throughput by protocol"]]) {
    await openView(page, key);
    await page.getByRole("heading", { name: title, exact: true }).waitFor();
    await assertAccessible(page, title);
    await assertNoOverflow(page, title);
  }
  passed("keyboard shortcuts open every view");

  // The subscriber is listed under its key fingerprint.
  await page.keyboard.press("3");
  const peers = page.getByRole("region", { name: "weida peers" });
  await peers.locator("tr", { hasText: /sha256:[0-9a-f]{12}…/ }).first().waitFor();
  await page.keyboard.press("1");
  passed("weida peers are listed");

  await page.locator("[data-route=to-devices]").click();
  await page.getByRole("button", { name: "Pause" }).click();
  await page.getByRole("button", { name: "Resume" }).click();
  await page.getByRole("button", { name: "Pause" }).waitFor();
  await assertAccessible(page, "one route");
  passed("pause and resume");

  await openView(page, "4");
  await page.getByLabel("Search").fill("no-such-client");
  await page.getByText("Nothing matches the search.").waitFor();
  await page.getByLabel("Search").fill("PRESS");
  await page.getByRole("link", { name: "press-7" }).click();
  await page.getByRole("region", { name: "Subscriptions" }).getByText("cmd/#").waitFor();
  await page.getByRole("link", { name: "Sessions" }).click();
  await page.locator("tr", { hasText: "peer:sha256:" }).getByRole("link").first().click();
  await page.getByRole("region", { name: "Subscriptions" }).getByText("/readings").waitFor();
  await page.getByRole("link", { name: "Sessions" }).first().click();
  const sorted = page.waitForResponse((response) => response.url().includes("sort=messages"));
  await page.getByRole("group", { name: "Sort by" }).getByRole("button", { name: "messages" }).click();
  assert.equal((await sorted).status(), 200);
  await page.keyboard.press("5");
  await page.locator("tr", { hasText: "secret/#" }).filter({ hasText: "press-7" }).waitFor();
  passed("sessions, subscriptions and rejections are listed");

  await page.keyboard.press("6");
  const deadLetter = page.getByRole("region", { name: "Dead letters", exact: true }).locator("tr", { hasText: /locked.7/ });
  await deadLetter.getByRole("button", { name: "View" }).click();
  await page.locator("pre", { hasText: "jammed" }).waitFor();
  await page.keyboard.press("Escape");
  await deadLetter.getByRole("button", { name: "Replay" }).click();
  // The broker rejects the message again.
  await page.getByText("The replay failed for 1 message of reports").waitFor();
  await page.getByRole("region", { name: "Dead letters", exact: true }).locator("tr[data-key='reports.1']").waitFor();
  await page.getByRole("region", { name: "Dead letters by reason" }).getByRole("button", { name: "Replay 1" }).click();
  await page.locator("tr[data-key='reports.2']").waitFor();
  passed("a dead letter is viewed and replayed, alone and with its group");

  const [{ error }] = (await api("deadletters")).items;
  await page.locator("main").getByText(error).waitFor();
  assert.equal(await page.locator("main").getByText(error).count(), 1);
  for (const answer of ["Cancel", "Discard"]) {
    await page.getByRole("button", { name: "Discard 1" }).click();
    assert.equal((await api("deadletters")).items.length, 1);
    await page.getByRole("dialog").getByRole("button", { name: answer }).click();
  }
  await page.getByText("Messages discarded: 1.").waitFor();
  passed("a group shows its error once, and is discarded after a confirmation");

  await page.goto(`${base}/#routes/jobs`);
  await page.getByLabel("Topic at the source").fill("print");
  await page.getByRole("button", { name: "Publish" }).click();
  await page.locator(".result [data-outcome=delivered]").waitFor();
  await page.getByRole("link", { name: "Queues" }).click();
  const queue = page.locator("tr", { hasText: "/jobs" });
  await queue.locator("[data-label=Messages]", { hasText: "1" }).waitFor();
  await screenshot("queues", page);
  await queue.getByRole("button", { name: "Purge" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Purge" }).click();
  await queue.locator("[data-label=Messages]", { hasText: "0" }).waitFor();
  passed("a queue is listed and purged");

  await page.getByRole("link", { name: "Sites" }).click();
  await page.locator("tr", { hasText: "site-7" }).getByText("online (UDP)").waitFor();
  await page.locator("tr", { hasText: "site-8" }).getByText("never seen").waitFor();
  await page.locator("tr", { hasText: "/alarms" }).getByText("publish").waitFor();
  await assertAccessible(page, "the sites");
  await screenshot("sites", page);
  passed("sites are listed with their state, and a missing rule with its path");

  const phone = await open("dark", 360, 780, 2);
  await assertNoOverflow(phone, "the overview on a phone");
  await assertAccessible(phone, "on a phone, dark");
  await screenshot("small", phone);
  for (const key of ["2", "3", "4", "5", "6", "7", "8"]) {
    await openView(phone, key);
    await assertNoOverflow(phone, `view ${key} on a phone`);
  }
  await phone.goto(`${base}/#routes/readings`);
  await phone.getByRole("button", { name: "Start tap" }).click();
  await phone.locator(".records summary").first().waitFor();
  await assertNoOverflow(phone, "a tap on a phone");
  await phone.close();
  passed("nothing is cut off at 360 px");

  // Make the gateway appear as the active one of a cluster.
  const member = await open("light", 1280, 900);
  const gateways = ["active", "standby"].map((role, index) => ({
    name: `plant-${index}`, address: `10.0.0.${index + 1}:7480`, state: "running", is_self: index === 0, role, position: 742, lag: 0,
  }));
  const cluster = { name: "plant", role: "active", active: "plant-0", gateways };
  await member.route(`${base}/api/v1/status`, async (route) => route.fulfill({ json: { ...(await api("status")), cluster } }));
  await member.getByRole("link", { name: "Cluster" }).click();
  await member.getByRole("row", { name: /plant-1.*standby.*742/ }).waitFor();
  await member.unrouteAll({ behavior: "wait" });
  await member.close();
  passed("the cluster view shows the role of each gateway");

  const large = await open("dark", 3840, 2160);
  await assertNoOverflow(large, "the overview on a 4K screen");
  await screenshot("wall", large);

  // While the gateway is unreachable, the page shows a notice and keeps its last state.
  assert.deepEqual(errors, []);
  await page.context().setOffline(true);
  await page.getByText("Cannot reach the gateway").waitFor();
  await page.context().setOffline(false);
  await page.getByText("Cannot reach the gateway").waitFor({ state: "hidden" });
  passed("the offline notice appears and clears");

  const demoPage = await browser.newPage();
  demoPage.setDefaultTimeout(TIMEOUT_MS);
  await demoPage.goto(demo);
  const path = demoPage.locator('[data-node="path:/plant"]', { hasText: /3 writers.*2 readers.*2 peers/ });
  await path.waitFor();
  const star = [demoPage.locator("[data-route=amqp-to-weida]"), path, demoPage.locator("[data-route=plant-to-zmq]")];
  const columns = await Promise.all(star.map(left));
  assert.deepEqual(columns, columns.toSorted((a, b) => a - b));
  passed("a path is drawn once, between its writers and its readers");

  await demoPage.getByLabel("Search").fill("plant-to-mqtt");
  await demoPage.locator("[data-route=plant-to-mqtt]").click();
  await demoPage.getByRole("button", { name: "Start tap" }).click();
  await demoPage.locator(".records summary").first().waitFor();
  await demoPage.getByRole("button", { name: "Pause" }).click();
  await demoPage.getByRole("button", { name: "Resume" }).click();
  await demoPage.getByText("Resumed route plant-to-mqtt.").waitFor();
  passed("the demo's buttons work after its link has signed in");
  await browser.close();
}

run(main);
