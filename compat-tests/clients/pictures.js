// Takes the pictures of the dashboard. `compat-tests/pictures` runs it.
// Usage: pictures.js GATEWAY_PROGRAM FOLDER [SCENE...]
"use strict";

const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { launch, run } = require("./browser.js");

const [program, output, ...selected] = process.argv.slice(2);
const TOKEN = "a-token-for-the-pictures";
/** How long a scene runs before its picture. After two minutes, the charts' time axis grows. */
const SCENE_MS = 100_000;
const WAIT = { timeout: 180_000 };

const root = fs.mkdtempSync(path.join(os.tmpdir(), "weida-pictures-"));
const children = [];

process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  fs.rmSync(root, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

const newFolder = () => fs.mkdtempSync(path.join(root, "folder-"));

function start(command, args, cwd = root) {
  const child = spawn(command, args.map(String), { cwd, stdio: ["ignore", "ignore", "pipe"] });
  child.log = "";
  child.stderr.on("data", (text) => (child.log += text));
  children.push(child);
  return child;
}

async function stop(child) {
  child.kill();
  await once(child, "exit");
}

async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
}

/** Waits until `child` accepts connections at `port`. */
async function listening(child, port) {
  for (const deadline = Date.now() + WAIT.timeout; child.exitCode === null && Date.now() < deadline; await sleep(100)) {
    const socket = net.connect(port, "127.0.0.1");
    const isOpen = await once(socket, "connect").then(() => true, () => false);
    socket.destroy();
    if (isOpen) return child;
  }
  assert.fail(`${child.spawnargs.join(" ")} did not start:\n${child.log}`);
}

async function mosquitto(port = undefined) {
  port ??= await freePort();
  const child = await listening(start("mosquitto", ["-p", port]), port);
  return { child, port, url: `mqtt://127.0.0.1:${port}` };
}

const publish = (broker, topic, payload, perSecond, qos = 1) =>
  start("mosquitto_pub", ["-h", "127.0.0.1", "-p", broker.port, "-t", topic, "-m", payload, "-q", qos, "--repeat", 1_000_000, "--repeat-delay", 1 / perSecond]);

const brokerTable = (name, url) => `[[broker]]\nname = "${name}"\nurl = "${url}"\n`;
const routeTable = (name, from, to, more = "") => `[[route]]\nname = "${name}"\nfrom = { ${from} }\nto = { ${to} }\n${more}\n`;

async function gateway(name, tables) {
  const folder = newFolder();
  const port = await freePort();
  const settings = `gateway = { name = "${name}", data_dir = "data", allow_inline_secrets = true }
    admin = { bind = "127.0.0.1:${port}", token = "${TOKEN}" }\n`;
  fs.writeFileSync(path.join(folder, "gateway.toml"), settings + tables);
  const child = await listening(start(program, ["run"], folder), port);
  const url = `http://127.0.0.1:${port}`;
  // The admin address opens before the start is complete.
  for (let attempt = 0; attempt < 100 && !(await fetch(`${url}/readyz`)).ok; attempt += 1) await sleep(100);
  const status = await (await fetch(`${url}/api/v1/status`, { headers: { authorization: `Bearer ${TOKEN}` } })).json();
  return { child, folder, url, token: TOKEN, key: status.fingerprint };
}

/** Saves the top of a view, down to the end of the element that `prepare` returns. */
async function picture(name, { url, token }, view, prepare, theme = "light") {
  const { browser, errors, open } = await launch(url, `#token=${token}`);
  const page = await open(theme, 1280, 1400, 1.25);
  page.setDefaultTimeout(WAIT.timeout);
  await page.locator("#tabs a").first().waitFor();
  await page.evaluate((hash) => (location.hash = hash), view);
  const last = await prepare(page);
  // The charts are loaded after the first drawing.
  await sleep(3000);
  await page.mouse.move(0, 0);
  const { y, height } = await last.boundingBox();
  const file = path.join(output, `dashboard-${name}.png`);
  await page.screenshot({ path: file, clip: { x: 0, y: 0, width: 1280, height: y + height + 7 } });
  assert.deepEqual(errors, []);
  await browser.close();
  // A palette makes the file a third of its size.
  execFileSync("pngquant", ["--force", "--nofs", "--strip", "--output", file, file]);
  console.log(`wrote ${file}`);
}

const panel = (page, title) => page.locator(`.panel[data-key="${title}"]`);

async function demo() {
  const folder = newFolder();
  const port = await freePort();
  const addresses = ["--mqtt", "127.0.0.1:0", "--weida", "127.0.0.1:0", "--admin", `127.0.0.1:${port}`];
  await listening(start(program, ["quickstart", "--demo", "--data-dir", "data", ...addresses], folder), port);
  await sleep(SCENE_MS);
  const token = fs.readFileSync(path.join(folder, "data/admin_token"), "utf8").trim();
  const running = { url: `http://127.0.0.1:${port}`, token };
  await Promise.all(["light", "dark"].map((theme) => picture(theme, running, "", (page) => panel(page, "Traffic"), theme)));
}

async function routes() {
  const plant = await mosquitto();
  const cloud = await mosquitto();
  const fromPlant = (topic) => `broker = "plant", topic = "${topic}"`;
  const hall = (_, number) => routeTable(`hall-${number + 1}`, fromPlant(`hall/${number + 1}/#`), 'broker = "cloud"');
  const tables = [
    brokerTable("plant", plant.url),
    brokerTable("cloud", cloud.url),
    brokerTable("archive", `mqtt://127.0.0.1:${await freePort()}`),
    routeTable("to-archive", fromPlant("batches/#"), 'broker = "archive"'),
    routeTable("commands", 'broker = "cloud", topic = "commands/#"', 'broker = "plant"'),
    ...Array.from({ length: 198 }, hall),
  ];
  const running = await gateway("plant-7", tables.join(""));
  for (const number of [3, 17, 18, 42, 77, 120, 121, 164]) publish(plant, `hall/${number}/temp`, "21.5", 3);
  publish(plant, "batches/7", "{}", 1);
  publish(cloud, "commands/7/valve", "open", 1);
  await sleep(SCENE_MS);
  await picture("routes", running, "", (page) => panel(page, "Routes"));
}

async function history() {
  const plant = await mosquitto();
  const cloud = await mosquitto();
  const toCloud = (name, more) => routeTable(name, `broker = "plant", topic = "${name}/#"`, 'broker = "cloud"', more);
  const tables = [brokerTable("plant", plant.url), brokerTable("cloud", cloud.url), toCloud("orders"), toCloud("readings", 'timeout = "30s"')];
  const running = await gateway("plant-7", tables.join(""));
  publish(plant, "orders/7", '{"part":1041}', 10);
  publish(plant, "readings/7", "21.5", 5, 0);
  await sleep(12_000);
  await stop(cloud.child);
  await sleep(63_000);
  await mosquitto(cloud.port);
  await picture("history", running, "", async (page) => {
    await page.locator("tr", { hasText: "broker down" }).filter({ hasNotText: "still active" }).waitFor();
    await sleep(8000);
    return panel(page, "History");
  });
}

async function tap() {
  const plant = await mosquitto();
  const cloud = await mosquitto();
  const expressions = `when = 'json.temp > 30'\ntransform = '{"device": json.id, "fahrenheit": double(json.temp) * 1.8 + 32.0}'`;
  const alerts = routeTable("alerts", 'broker = "plant", topic = "sensors/+/temp"', 'broker = "cloud", topic = "alerts/{json.id}"', expressions);
  const running = await gateway("plant-7", brokerTable("plant", plant.url) + brokerTable("cloud", cloud.url) + alerts);
  publish(plant, "sensors/7/temp", '{"id":"press-7","temp":35}', 1);
  publish(plant, "sensors/8/temp", '{"id":"press-8","temp":21.5}', 1);
  await sleep(SCENE_MS - 5000);
  await picture("tap", running, "routes/alerts", async (page) => {
    await page.getByRole("button", { name: "Start tap" }).click();
    await page.locator(".records summary").nth(5).waitFor();
    await page.getByRole("button", { name: "Stop tap" }).click();
    await page.locator(".records summary", { hasText: "delivered" }).first().click();
    return page.locator(".columns");
  });
}

async function sites() {
  const centre = await mosquitto();
  const port = await freePort();
  const hub = await gateway("hub", [
    `[[listener]]\nname = "sites"\nprotocol = "weida"\nbind = "127.0.0.1:${port}"\n`,
    '[[acl]]\nprincipals = ["group:sites"]\npublish = ["/up"]\nsubscribe = ["/down/{peer}"]\n',
    brokerTable("centre", centre.url),
    routeTable("up", 'weida = "/up", pattern = "pull"', 'broker = "centre", topic = "sites/{peer}/{topic}"'),
    routeTable("down", 'broker = "centre", topic = "commands/+/#"', 'weida = "/down/{1}", pattern = "queue", topic = "cmd.{rest}"', 'timeout = "45s"'),
  ].join(""));
  const url = `weida://${hub.key}@127.0.0.1:${port}`;
  const all = [];
  for (const name of ["site-5", "site-6", "site-7", "site-8"]) {
    const broker = await mosquitto();
    const site = await gateway(name, [
      brokerTable("plant", broker.url),
      routeTable("up", 'broker = "plant", topic = "plant/#"', `weida = "${url}/up"`),
      routeTable("down", `weida = "${url}/down/{peer}", pattern = "queue", topic = "cmd.#"`, 'broker = "plant"'),
    ].join(""));
    execFileSync(program, ["sites", "add", name, site.key], { cwd: hub.folder, stdio: "pipe" });
    publish(broker, "plant/temp", "21.5", 2);
    all.push({ site, broker });
  }
  await sleep(20_000);
  await stop(all[2].broker.child);
  await stop(all[3].site.child);
  publish(centre, "commands/site-8/valve", "open", 0.2);
  await sleep(70_000);
  await picture("sites", hub, "sites", async (page) => {
    await page.locator("tr", { hasText: "site-7" }).getByText("degraded").waitFor();
    return panel(page, "Sites");
  });
}

const SCENES = { demo, routes, history, tap, sites };

run(async () => {
  const names = selected.length > 0 ? selected : Object.keys(SCENES);
  for (const name of names) assert.ok(Object.hasOwn(SCENES, name), `unknown picture ${name}; choose from ${Object.keys(SCENES).join(", ")}`);
  for (const name of names) {
    await SCENES[name]();
    for (const child of children.splice(0)) child.kill("SIGKILL");
  }
  process.exit(0);
});
