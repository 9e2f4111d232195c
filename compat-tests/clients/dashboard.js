// Browser test of the dashboard, in Chromium. Usage: dashboard.js URL TOKEN DEMO_URL
// Prints each check that passed, and exits at the first failure. With WEIDA_SCREENSHOTS=DIR, it
// also saves screenshots there.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const { chromium } = require("playwright-core");

const [base, token, demo] = process.argv.slice(2);
const axe = fs.readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");
const browserPath = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium || command -v chromium-browser || command -v google-chrome"], { encoding: "utf8" }).trim();
const screenshotDir = process.env.WEIDA_SCREENSHOTS;
const TIMEOUT_MS = 20_000;

const passed = (label) => console.log(`passed: ${label}`);

/** Runs the axe accessibility checks. */
async function assertAccessible(page, label) {
  const violations = await page.evaluate(`${axe}; axe.run().then((result) => result.violations.map((rule) => rule.id + ": " + rule.help + " " + rule.nodes.slice(0, 3).map((node) => node.html.slice(0, 200)).join(" | ")))`);
  assert.deepEqual(violations, [], label);
}

async function assertNoOverflow(page, label) {
  const overflow = await page.evaluate("document.documentElement.scrollWidth - innerWidth");
  assert.ok(overflow <= 0, `${label} is ${overflow} px too wide`);
}

async function main() {
  // Block all other hosts, as on a machine without a network.
  const args = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath: browserPath, args });
  const errors = [];
  const open = async (theme, width, height, scale = 1) => {
    const context = await browser.newContext({ viewport: { width, height }, colorScheme: theme, deviceScaleFactor: scale, reducedMotion: "reduce" });
    const page = await context.newPage();
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => errors.push(String(error)));
    page.on("console", (message) => {
      // The browser logs each 401, which is expected: it makes the page prompt for the token.
      if (["error", "warning"].includes(message.type()) && !message.text().includes("401")) errors.push(message.text());
    });
    page.on("request", (request) => {
      if (!request.url().startsWith(`${base}/`) && !request.url().startsWith("data:")) errors.push(`external request: ${request.url()}`);
    });
    await page.goto(`${base}/`);
    await page.getByLabel("Admin token").fill(token);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.locator("[data-route=readings]").waitFor();
    return page;
  };

  const page = await open("light", 1280, 900);
  passed("sign-in with a token");

  const response = await page.request.get(`${base}/api/v1/topology`, { headers: { authorization: `Bearer ${token}` } });
  const { nodes, edges } = await response.json();
  assert.deepEqual(nodes.map((node) => node.id).sort(), ["broker:market-feed", "broker:mosquitto", "listen:devices", "weida:/archive", "weida:/commands", "weida:/readings", "weida:/ticks"]);
  for (const node of nodes) assert.ok(await page.locator(`[data-node="${node.id}"]`).first().isVisible(), node.id);
  for (const edge of edges) assert.ok(await page.locator(`[data-route="${edge.route}"]`).isVisible(), edge.route);
  assert.equal(await page.locator(".lines .wire").count(), 2 * edges.length);
  passed(`${nodes.length} nodes and ${edges.length} routes`);

  await page.locator("[data-route=readings] small", { hasText: /^[1-9].*\/s$/ }).waitFor();
  const delivered = () => page.locator("table.totals tr", { hasText: "readings" }).locator("td").nth(1).innerText().then((text) => Number(text.replaceAll(",", "")));
  const before = await delivered();
  await page.waitForFunction((previous) => Number([...document.querySelectorAll("table.totals tr")].find((row) => row.textContent.startsWith("readings")).cells[2].textContent.replaceAll(",", "")) > previous, before);
  passed("rates update");

  await page.locator("[data-drops=to-archive]").waitFor();
  await page.locator("[data-route=to-archive] .drop-badge").waitFor();
  assert.match(await page.locator(".legend", { hasText: "no subscriber" }).innerText(), /no subscriber/);
  const difference = await page.locator("table.totals tbody tr td:last-child").allInnerTexts();
  assert.ok(difference.every((text) => Math.abs(Number(text)) <= 1), `every message is accounted for: ${difference}`);
  passed("drops are shown with their cause");

  const screenshot = async (name, target) => {
    if (screenshotDir) await target.screenshot({ path: `${screenshotDir}/dashboard-${name}.png` });
  };
  if (screenshotDir) {
    fs.mkdirSync(screenshotDir, { recursive: true });
    await screenshot("light", page);
    await screenshot("dark", await open("dark", 1280, 900));
  }

  for (const [key, title] of [["2", "Routes"], ["3", "Brokers"], ["4", "Sessions"], ["5", "Rejections"], ["6", "Dead letters"], ["1", "Topology"]]) {
    await page.keyboard.press(key);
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

  await page.keyboard.press("4");
  await page.getByRole("heading", { name: "Sessions", exact: true }).waitFor();
  await page.locator("tr", { hasText: "press-7" }).waitFor();
  await page.keyboard.press("5");
  await page.locator("tr", { hasText: "secret/#" }).filter({ hasText: "press-7" }).waitFor();
  passed("sessions and rejections are listed");

  await page.keyboard.press("6");
  const deadLetter = page.locator("tr", { hasText: /locked.7/ });
  await deadLetter.getByRole("button", { name: "View" }).click();
  await page.locator("pre", { hasText: "jammed" }).waitFor();
  await page.keyboard.press("Escape");
  await deadLetter.getByRole("button", { name: "Replay" }).click();
  await page.getByText("Message queued for replay.").waitFor();
  passed("a dead letter is viewed and replayed");

  const phone = await open("dark", 360, 780, 2);
  await assertNoOverflow(phone, "the overview on a phone");
  await assertAccessible(phone, "on a phone, dark");
  await screenshot("small", phone);
  for (const key of ["2", "3", "4", "5", "6"]) {
    await phone.keyboard.press(key);
    await phone.waitForTimeout(100);
    await assertNoOverflow(phone, `view ${key} on a phone`);
  }
  passed("nothing is cut off at 360 px");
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
  await demoPage.locator("[data-route=mqtt-to-amqp]").click();
  await demoPage.getByRole("button", { name: "Pause" }).click();
  await demoPage.getByRole("button", { name: "Resume" }).click();
  await demoPage.getByText("Resumed route mqtt-to-amqp.").waitFor();
  passed("the demo's buttons work without a token");
  await browser.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
