//! AMQP against real peers: RabbitMQ 3 of Debian and RabbitMQ 4, python-qpid-proton and rhea as clients of the 1.0 listener and as nodes.
//! [amqp 21] [amqp 20]

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod clients;
mod complaints;
mod declaring;
mod exchanges;
mod nodes;
mod outages;
mod queues;
mod rabbit;
mod relay;
mod requests;
mod tls;
mod world;
