// A rhea client for tests/second_tier/amqp/clients.rs. Prints one line per result, like amqp_proton.py.
// Usage: amqp_rhea.js JOB HOST:PORT ADDRESS [COUNT]
"use strict";

const rhea = require("rhea");

const [job, hostPort, address, count] = process.argv.slice(2);
const total = Number(count ?? 1);
const [host, port] = hostPort.split(":");
// Additional connection options, such as TLS.
const options = JSON.parse(process.env.CONNECT ?? "{}");
const connection = rhea.connect({ host, port: Number(port), reconnect: false, ...options });

const data = (text) => rhea.message.data_section(Buffer.from(text));
const text = (message) => message.body.content.toString();

const jobs = {
  // Sends numbers, and prints how many were accepted.
  send() {
    let [sent, settled, accepted] = [0, 0, 0];
    connection.open_sender(address);
    rhea.on("sendable", ({ sender }) => {
      while (sender.sendable() && sent < total) {
        sender.send({
          message_id: String(sent),
          subject: "eu.new",
          body: data(String(sent)),
          application_properties: { n: sent },
        });
        sent += 1;
      }
    });
    rhea.on("accepted", () => (accepted += 1));
    rhea.on("settled", () => {
      settled += 1;
      if (settled === total) {
        console.log(accepted);
        connection.close();
      }
    });
  },

  // Receives and prints messages, granting credit in steps of 1, 10 and 100.
  receive() {
    const steps = [1, 10, 100];
    let [credit, received] = [0, 0];
    const receiver = connection.open_receiver({ source: address, credit_window: 0 });
    const grant = () => {
      credit = Math.min(steps.shift() ?? 100, total - received);
      receiver.add_credit(credit);
    };
    rhea.once("receiver_open", grant);
    rhea.on("message", ({ message }) => {
      console.log(message.subject, text(message));
      received += 1;
      credit -= 1;
      if (credit < 0) throw new Error("more messages than credit");
      // Deferred, so that the last disposition is sent before `close`.
      if (received === total) setImmediate(() => connection.close());
      else if (credit === 0) grant();
    });
  },

  // Sends requests one at a time, and prints the replies from a dynamic address.
  call() {
    let requests = 0;
    const receiver = connection.open_receiver({ source: { dynamic: true } });
    const sender = connection.open_sender(address);
    const sendRequest = () => {
      requests += 1;
      const reply_to = receiver.source.address;
      sender.send({ subject: "price", reply_to, correlation_id: requests, body: data("?") });
    };
    rhea.once("receiver_open", () => {
      if (sender.sendable()) sendRequest();
      else rhea.once("sendable", sendRequest);
    });
    rhea.on("message", ({ message }) => {
      if (message.correlation_id !== requests) throw new Error("unexpected correlation ID");
      console.log(text(message));
      if (requests === total) setImmediate(() => connection.close());
      else sendRequest();
    });
  },

  // Prints the error conditions with which a sender and a receiver are refused.
  refused() {
    rhea.on("sender_error", ({ sender }) => {
      console.log(sender.error.condition);
      connection.open_receiver(address);
    });
    rhea.on("receiver_error", ({ receiver }) => {
      console.log(receiver.error.condition);
      connection.close();
    });
    connection.open_sender(address);
  },
};

jobs[job]();
