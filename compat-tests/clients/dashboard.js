// Looks at the dashboard as a person would, in Chromium: dashboard.js URL TOKEN DEMO_URL. Says what it saw; the first thing that is wrong ends it.
// With WEIDA_SCREENSHOTS=FOLDER it leaves pictures there.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const { chromium } = require("playwright-core");

const [base, token, demo] = process.argv.slice(2);
const axe = fs.readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");
const browserPath = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium || command -v chromium-browser || command -v google-chrome"], { encoding: "utf8" }).trim();
const pictures = process.env.WEIDA_SCREENSHOTS;
const PATIENCE = 20_000;

const seen = (what) => console.log(`seen: ${what}`);

/** Texts, sizes, names and order: what a person with a screen reader, a keyboard or weak eyes needs. */
async function isOpenToAll(page, what) {
  const found = await page.evaluate(`${axe}; axe.run().then((it) => it.violations.map((one) => one.id + ": " + one.help + " " + one.nodes.slice(0, 3).map((node) => node.html.slice(0, 200)).join(" | ")))`);
  assert.deepEqual(found, [], what);
}

async function fits(page, what) {
  const beyond = await page.evaluate("document.documentElement.scrollWidth - innerWidth");
  assert.ok(beyond <= 0, `${what} is ${beyond} px too wide`);
}

async function main() {
  // Every other host is unknown to this browser, as on a machine without a network.
  const args = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath: browserPath, args });
  const troubles = [];
  const open = async (theme, width, height, scale = 1) => {
    const context = await browser.newContext({ viewport: { width, height }, colorScheme: theme, deviceScaleFactor: scale, reducedMotion: "reduce" });
    const page = await context.newPage();
    page.setDefaultTimeout(PATIENCE);
    page.on("pageerror", (error) => troubles.push(String(error)));
    page.on("console", (message) => {
      // The browser itself writes a line for each 401, and that answer is wanted: the page asks for the token then.
      if (["error", "warning"].includes(message.type()) && !message.text().includes("401")) troubles.push(message.text());
    });
    page.on("request", (request) => {
      if (!request.url().startsWith(`${base}/`) && !request.url().startsWith("data:")) troubles.push(`asked for ${request.url()}`);
    });
    await page.goto(`${base}/`);
    await page.getByLabel("Admin token").fill(token);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.locator("[data-route=readings]").waitFor();
    return page;
  };

  const page = await open("light", 1280, 900);
  seen("a token is asked for, and opens the page");

  const answer = await page.request.get(`${base}/api/v1/topology`, { headers: { authorization: `Bearer ${token}` } });
  const { nodes, edges } = await answer.json();
  assert.deepEqual(nodes.map((node) => node.id).sort(), ["broker:market-feed", "broker:mosquitto", "listen:devices", "weida:/archive", "weida:/commands", "weida:/readings", "weida:/ticks"]);
  for (const node of nodes) assert.ok(await page.locator(`[data-node="${node.id}"]`).first().isVisible(), node.id);
  for (const edge of edges) assert.ok(await page.locator(`[data-route="${edge.route}"]`).isVisible(), edge.route);
  assert.equal(await page.locator(".lines .way").count(), 2 * edges.length);
  seen(`${nodes.length} ends and ${edges.length} routes`);

  await page.locator("[data-route=readings] small", { hasText: /^[1-9].*\/s$/ }).waitFor();
  const delivered = () => page.locator("table.law tr", { hasText: "readings" }).locator("td").nth(1).innerText().then((text) => Number(text.replaceAll(",", "")));
  const before = await delivered();
  await page.waitForFunction((least) => Number([...document.querySelectorAll("table.law tr")].find((row) => row.textContent.startsWith("readings")).cells[2].textContent.replaceAll(",", "")) > least, before);
  seen("rates move");

  await page.locator("[data-drops=to-archive]").waitFor();
  await page.locator("[data-route=to-archive] .notch").waitFor();
  assert.match(await page.locator(".legend", { hasText: "no subscriber" }).innerText(), /no subscriber/);
  const difference = await page.locator("table.law tbody tr td:last-child").allInnerTexts();
  assert.ok(difference.every((text) => Math.abs(Number(text)) <= 1), `every message is accounted for: ${difference}`);
  seen("what is lost, with its cause");

  const keep = async (name, of) => {
    if (pictures) await of.screenshot({ path: `${pictures}/dashboard-${name}.png` });
  };
  if (pictures) {
    fs.mkdirSync(pictures, { recursive: true });
    await keep("light", page);
    await keep("dark", await open("dark", 1280, 900));
  }

  for (const [key, title] of [["2", "Routes"], ["3", "Brokers"], ["4", "Sessions"], ["5", "Rejections"], ["6", "Dead letters"], ["1", "Topology"]]) {
    await page.keyboard.press(key);
    await page.getByRole("heading", { name: title, exact: true }).waitFor();
    await isOpenToAll(page, title);
    await fits(page, title);
  }
  seen("every view by its key");

  // The reader is known by the key that it proved.
  await page.keyboard.press("3");
  const peers = page.getByRole("region", { name: "weida peers" });
  await peers.locator("tr", { hasText: /sha256:[0-9a-f]{12}…/ }).first().waitFor();
  await page.keyboard.press("1");
  seen("a weida peer");

  await page.locator("[data-route=to-devices]").click();
  await page.getByRole("button", { name: "Pause" }).click();
  await page.getByRole("button", { name: "Resume" }).click();
  await page.getByRole("button", { name: "Pause" }).waitFor();
  await isOpenToAll(page, "one route");
  seen("a route is paused and goes on");

  await page.keyboard.press("4");
  await page.getByRole("heading", { name: "Sessions", exact: true }).waitFor();
  await page.locator("tr", { hasText: "press-7" }).waitFor();
  await page.keyboard.press("5");
  await page.locator("tr", { hasText: "secret/#" }).filter({ hasText: "press-7" }).waitFor();
  seen("a session, and what it was refused");

  await page.keyboard.press("6");
  const letter = page.locator("tr", { hasText: /locked.7/ });
  await letter.getByRole("button", { name: "View" }).click();
  await page.locator("pre", { hasText: "jammed" }).waitFor();
  await page.keyboard.press("Escape");
  await letter.getByRole("button", { name: "Replay" }).click();
  await page.getByText("Message queued for replay.").waitFor();
  seen("a dead letter is read and sent again");

  const small = await open("dark", 360, 780, 2);
  await fits(small, "the overview on a telephone");
  await isOpenToAll(small, "on a telephone, dark");
  await keep("small", small);
  for (const key of ["2", "3", "4", "5", "6"]) {
    await small.keyboard.press(key);
    await small.waitForTimeout(100);
    await fits(small, `view ${key} on a telephone`);
  }
  seen("nothing is cut off at 360 px");
  const wall = await open("dark", 3840, 2160);
  await fits(wall, "the overview on a wall");
  await keep("wall", wall);

  // As when the gateway is stopped: the page says so, and keeps what it knew.
  assert.deepEqual(troubles, []);
  await page.context().setOffline(true);
  await page.getByText("Cannot reach the gateway").waitFor();
  await page.context().setOffline(false);
  await page.getByText("Cannot reach the gateway").waitFor({ state: "hidden" });
  seen("a cut, and its end");

  const visitor = await browser.newPage();
  visitor.setDefaultTimeout(PATIENCE);
  await visitor.goto(demo);
  await visitor.locator("[data-route=mqtt-to-amqp]").click();
  await visitor.getByRole("button", { name: "Pause" }).click();
  await visitor.getByRole("button", { name: "Resume" }).click();
  await visitor.getByText("Resumed route mqtt-to-amqp.").waitFor();
  seen("the demo's buttons work without a token");
  await browser.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
