// What the browser tests of the dashboard share. With WEIDA_SCREENSHOTS=DIR, they save screenshots
// there.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const { chromium } = require("playwright-core");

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

async function screenshot(name, page, fullPage = false) {
  if (screenshotDir) await page.screenshot({ path: `${screenshotDir}/dashboard-${name}.png`, fullPage });
}

/** Starts Chromium. `open` loads the dashboard at `base`, and its pages add their errors to `errors`. */
async function launch(base, fragment = "") {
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
      // The browser logs each error status. A 401 makes the page prompt for the token, and one
      // check provokes a 400.
      if (["error", "warning"].includes(message.type()) && !/status of 40[01]/.test(message.text())) errors.push(message.text());
    });
    page.on("request", (request) => {
      if (!request.url().startsWith(`${base}/`) && !request.url().startsWith("data:")) errors.push(`external request: ${request.url()}`);
    });
    await page.goto(`${base}/${fragment}`);
    return page;
  };
  return { browser, errors, open };
}

/** Runs a test, and exits at its first failure. */
const run = (main) =>
  main().catch((error) => {
    console.error(error);
    process.exit(1);
  });

module.exports = { TIMEOUT_MS, assertAccessible, assertNoOverflow, launch, passed, run, screenshot, screenshotDir };
