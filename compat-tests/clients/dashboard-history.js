// Browser test of a gateway after an outage of its broker `cloud` and a restart.
// Usage: dashboard-history.js URL TOKEN BACKLOG LOST SHORTEST_SECONDS
"use strict";

const assert = require("node:assert/strict");
const { assertAccessible, assertNoOverflow, launch, passed, run, screenshot } = require("./browser.js");

const [base, token, backlog, lost, shortest] = process.argv.slice(2);

async function assertOutageIsListed(page) {
  const outage = page.getByRole("region", { name: "Past alarms and starts" }).locator("tr", { hasText: "broker down: cloud" });
  const cell = (title) => outage.locator(`[data-label="${title}"]`).innerText();
  assert.equal(await cell("Largest backlog"), backlog);
  assert.equal(await cell("Lost"), lost);
  const [since, until] = await outage.locator("time").evaluateAll((times) => times.map((time) => Date.parse(time.dateTime)));
  assert.ok(Date.now() - since < 600_000 && until <= Date.now());
  const [, minutes = 0, seconds = 0] = (await cell("Duration")).match(/^(?:(\d+) min ?)?(?:(\d+) s)?$/);
  assert.equal(minutes * 60 + Number(seconds), (until - since) / 1000);
  assert.ok(until - since >= shortest * 1000, "the outage includes the time before its alarm");
}

run(async () => {
  const { browser, errors, open } = await launch(base, `#token=${token}`);
  for (const [name, theme, width] of [["light", "light", 1280], ["dark", "dark", 1280], ["small", "light", 390]]) {
    const page = await open(theme, width, 900);
    await assertOutageIsListed(page);
    await page.locator("tr", { hasText: "started after an orderly stop" }).waitFor();
    await page.locator("tr", { hasText: "started with a new data folder" }).waitFor();
    await page.locator(".card[data-key=Memory]", { hasText: /\d+ MiB/ }).waitFor();
    await assertAccessible(page, `the history, ${name}`);
    await assertNoOverflow(page, `the history, ${name}`);
    await screenshot(`history-${name}`, page, true);
    await page.close();
  }
  passed("the overview shows when the outage was, how long, its backlog and its losses");

  const page = await open("light", 1280, 900);
  await page.locator("[data-route=orders]").click();
  await page.getByRole("heading", { name: "orders" }).waitFor();
  assert.equal(await page.locator("main dt").first().innerText(), "Backlog");
  assert.deepEqual(await page.locator(".figure h3").allInnerTexts(), ["Backlog", "Throughput", "Lost"]);
  await assertOutageIsListed(page);
  passed("a route's page shows its backlog first, and the outages of its broker");

  const heights = await page.evaluate(async () => {
    const { areaChart } = await import("/dashboard/chart.js");
    const draw = (values) => {
      const frame = { width: 600, height: 200, unit: 14, step: 1, sampleCount: 0, points: 120, known: 120 };
      const chart = document.body.appendChild(areaChart({ ...frame, sides: [{ series: [{ name: "received", values }] }] }));
      const isFilled = chart.querySelector(".area").isPointInFill(new DOMPoint(550, 140));
      chart.remove();
      return [isFilled, chart.querySelector(".peak")?.textContent ?? null];
    };
    const steady = Array(120).fill(10);
    return [draw(steady), draw(steady.with(30, 5000))];
  });
  assert.deepEqual(heights, [[true, null], [true, "peak 5,000"]]);
  passed("a spike is labeled, and does not flatten a chart");

  assert.deepEqual(errors, []);
  await browser.close();
});
