// A minimal queueing broker built on rhea, for tests/second_tier/amqp/nodes.rs.
// Usage: amqp_node.js PORT
"use strict";

const container = require("rhea").create_container({ id: "node" });

const queues = new Map();
const queue = (address) => {
  if (!queues.has(address)) queues.set(address, { messages: [], consumers: new Set() });
  return queues.get(address);
};

const dispatch = (address) => {
  const { messages, consumers } = queue(address);
  for (const consumer of consumers) {
    while (messages.length > 0 && consumer.sendable()) {
      const message = messages.shift();
      consumer.send(message).message = message;
    }
  }
};

// A client attaches a receiver, to a named or a dynamic address.
container.on("sender_open", ({ sender }) => {
  const requested = sender.remote.attach.source;
  const address = requested.dynamic ? container.generate_uuid() : requested.address;
  if (address === "missing") {
    sender.close({ condition: "amqp:not-found", description: "no such node" });
    return;
  }
  sender.set_source({ address, dynamic: requested.dynamic });
  sender.node = address;
  queue(address).consumers.add(sender);
});
container.on("receiver_open", ({ receiver }) => {
  receiver.node = receiver.remote.attach.target.address;
  receiver.set_target({ address: receiver.node });
});
container.on("message", ({ message, receiver }) => {
  queue(receiver.node).messages.push(message);
  dispatch(receiver.node);
});
// Deferred, so that the `attach` response is written first.
container.on("sendable", ({ sender }) => sender.node && setImmediate(() => dispatch(sender.node)));

const requeue = ({ delivery, sender }) => {
  queue(sender.node).messages.unshift(delivery.message);
  dispatch(sender.node);
};
container.on("released", requeue);
container.on("modified", requeue);

const removeConsumers = ({ connection }) => {
  for (const { consumers } of queues.values()) {
    for (const consumer of consumers) {
      if (consumer.connection === connection) consumers.delete(consumer);
    }
  }
};
container.on("connection_close", removeConsumers);
container.on("disconnected", removeConsumers);

container.listen({ host: "127.0.0.1", port: Number(process.argv[2]) });
