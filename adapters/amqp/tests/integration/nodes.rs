//! Tests of the AMQP 1.0 broker client, with scripted brokers and an in-memory route table. A node
//! is AMQP 1.0's term for a queue or topic at the broker.

mod broker;
mod event_hubs;
mod failures;
mod harness;
mod jms;
mod links;
mod requests;
mod service_bus;
mod sink;
mod source;
