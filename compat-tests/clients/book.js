// Browser test of the built book, in Chromium. Usage: book.js FOLDER
// Checks the search, and the layout on a laptop and on a phone. Exits at the first failure.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { pathToFileURL } = require("node:url");
const { chromium } = require("playwright-core");

const book = pathToFileURL(process.argv[2]).href;
const browserPath = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium || command -v chromium-browser || command -v google-chrome"], { encoding: "utf8" }).trim();
const TIMEOUT_MS = 60_000;

/** Search terms, each with the page of its first result. */
const FIRST_RESULTS = {
  failover: "operations/scaling.html",
  Kafka: "guides/protocols/kafka.html",
  InfluxDB: "cookbook.html",
  MQTT: "guides/protocols/mqtt.html",
  "{rest}": "guides/templates.html",
  max_in_flight: "reference/configuration/route.html",
};
/** The longest keys, and the widest tables. */
const WIDE_PAGES = ["reference/configuration/listener.html", "reference/pairs.html"];

async function checkSearch(page) {
  await page.goto(`${book}/index.html`);
  await page.locator("#mdbook-search-toggle").click();
  const [field, header] = [page.locator("#mdbook-searchbar"), page.locator("#mdbook-searchresults-header")];
  // The index loads when the search opens.
  await page.waitForFunction(() => window.search.doc_urls && !document.querySelector(".searching"));
  for (const [term, expected] of Object.entries(FIRST_RESULTS)) {
    await field.fill(term);
    await field.press("End");
    await header.getByText(`'${term}'`).waitFor();
    const first = await page.locator("#mdbook-searchresults a").first().getAttribute("href");
    assert.equal(first.split("?")[0], expected, `the first result for "${term}"`);
  }
}

/** Returns the start of each heading, paragraph and table that does not fit the page. */
async function clippedElements() {
  await document.fonts.ready;
  const isClipped = (element) => element.scrollWidth > element.clientWidth + 1;
  const elements = [...document.querySelectorAll("main, main :is(h1, h2, h3, p, li, .table-wrapper)")];
  return elements.filter(isClipped).map((element) => element.textContent.trim().slice(0, 80));
}

async function main() {
  const browser = await chromium.launch({ executablePath: browserPath, args: ["--disable-background-networking", "--disable-component-update"] });
  try {
    const page = await browser.newPage();
    page.setDefaultTimeout(TIMEOUT_MS);
    const errors = [];
    page.on("pageerror", (error) => errors.push(error.message));
    await checkSearch(page);
    for (const width of [1366, 360]) {
      await page.setViewportSize({ width, height: 768 });
      for (const name of WIDE_PAGES) {
        await page.goto(`${book}/${name}`);
        assert.deepEqual(await page.evaluate(clippedElements), [], `${name} at ${width} px`);
      }
    }
    assert.deepEqual(errors, []);
  } finally {
    await browser.close();
  }
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
