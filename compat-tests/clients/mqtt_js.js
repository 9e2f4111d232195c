// Scriptable MQTT.js clients for tests/second_tier/clients/script.rs.
// Reads one JSON command per line and writes one JSON result per line.
"use strict";

const crypto = require("node:crypto");
const fs = require("node:fs");
const readline = require("node:readline");
const mqtt = require("mqtt");

const TIMEOUT = 15_000; // milliseconds per command

function withTimeout(promise) {
  let timer;
  const timeout = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error("timed out")), TIMEOUT);
  });
  return Promise.race([promise, timeout]).finally(() => clearTimeout(timer));
}

// The client side of SCRAM-SHA-256. [RFC 5802]
class Scram {
  constructor({ user, password }) {
    this.password = password;
    this.bare = `n=${user},r=${crypto.randomBytes(18).toString("base64")}`;
  }

  first() {
    return Buffer.from(`n,,${this.bare}`);
  }

  prove(challenge) {
    const fields = Object.fromEntries(challenge.split(",").map((field) => [field[0], field.slice(2)]));
    const salt = Buffer.from(fields.s, "base64");
    const salted = crypto.pbkdf2Sync(this.password, salt, Number(fields.i), 32, "sha256");
    const sign = (key, text) => crypto.createHmac("sha256", key).update(text).digest();
    const clientKey = sign(salted, "Client Key");
    const storedKey = crypto.createHash("sha256").update(clientKey).digest();
    const withoutProof = `c=biws,r=${fields.r}`;
    const authMessage = `${this.bare},${challenge},${withoutProof}`;
    const signature = sign(storedKey, authMessage);
    const proof = Buffer.from(clientKey.map((byte, at) => byte ^ signature[at]));
    this.expected = `v=${sign(sign(salted, "Server Key"), authMessage).toString("base64")}`;
    return Buffer.from(`${withoutProof},p=${proof.toString("base64")}`);
  }
}

class Client {
  constructor(command) {
    const scheme = command.websocket ? (command.ca ? "wss" : "ws") : command.ca ? "mqtts" : "mqtt";
    const path = command.websocket ? "/mqtt" : "";
    const url = command.socket ? `mqtt+unix://${command.socket}` : `${scheme}://localhost:${command.port}${path}`;
    const properties = command.version === 5 ? { sessionExpiryInterval: command.expiry } : undefined;
    this.scram = command.scram && new Scram(command.scram);
    if (this.scram) {
      properties.authenticationMethod = "SCRAM-SHA-256";
      properties.authenticationData = this.scram.first();
    }
    this.messages = [];
    this.waiting = [];
    this.client = mqtt.connect(url, {
      clientId: command.as,
      protocolVersion: command.version,
      clean: command.clean,
      properties,
      ca: command.ca ? fs.readFileSync(command.ca) : undefined,
      reconnectPeriod: 0,
      resubscribe: false,
    });
    this.client.handleAuth = (packet, callback) => {
      const authenticationData = this.scram.prove(packet.properties.authenticationData.toString());
      const properties = { authenticationMethod: "SCRAM-SHA-256", authenticationData };
      callback(null, { cmd: "auth", reasonCode: 24, properties });
    };
    this.client.on("message", (topic, payload, packet) => {
      const message = { topic, payload: payload.toString(), qos: packet.qos, retain: packet.retain };
      const waiter = this.waiting.shift();
      if (waiter) waiter(message);
      else this.messages.push(message);
    });
  }

  connect() {
    return new Promise((resolve, reject) => {
      this.client.once("connect", (connack) => {
        const proof = connack.properties?.authenticationData?.toString();
        if (proof !== this.scram?.expected) reject(new Error("invalid server signature"));
        resolve({ present: connack.sessionPresent });
      });
      this.client.once("error", reject);
      this.client.once("close", () => reject(new Error("closed")));
    });
  }

  async subscribe(command) {
    const granted = await this.client.subscribeAsync(command.filter, { qos: command.qos });
    return { granted: granted[0].qos };
  }

  async publish(command) {
    await this.client.publishAsync(command.topic, command.payload, { qos: command.qos, retain: command.retain });
    return {};
  }

  receive() {
    return this.messages.shift() ?? new Promise((resolve) => this.waiting.push(resolve));
  }

  async disconnect() {
    await this.client.endAsync();
    return {};
  }
}

async function main() {
  const clients = new Map();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const command = JSON.parse(line);
    let result;
    try {
      if (command.do === "connect") clients.set(command.as, new Client(command));
      result = await withTimeout(Promise.resolve(clients.get(command.as)[command.do](command)));
    } catch (error) {
      result = { error: String(error) };
    }
    process.stdout.write(`${JSON.stringify(result)}\n`);
  }
  process.exit(0);
}

main();
