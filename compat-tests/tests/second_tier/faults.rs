//! Black-box fault tests of the delivery guarantees in `docs/guides/delivery.md`.
//!
//! Producers send numbered messages through real gateways and brokers while a seeded [`driver`]
//! injects faults. A *flow* is the messages of one producer on one topic. The driver checks the
//! same invariants for every deployment:
//!
//! - A message that was acknowledged to its producer arrives, or is a dead letter.
//! - The first copies of a flow's messages arrive in order.
//! - No message arrives twice until a connection is lost.
//! - Only poison messages and those of a removed route become dead letters, since no destination
//!   here rejects anything.
//! - A fault stalls only the flows that it affects, and all flows recover.
//! - The counters of every route balance.
//!
//! The faults include restarts of the brokers. Setting `WEIDA_LONG` adds kills of RabbitMQ and
//! the Java brokers, and outages that outlast every default timer.
//!
//! A failure prints its seed and keeps the gateways' logs. `WEIDA_SEED` replays the same faults in
//! the same order; their timing relative to the messages can differ. `WEIDA_RECIPE` selects one
//! recipe of the cookbook by its title.

mod branch;
mod broker;
mod clusters;
mod consumer;
mod cookbook;
mod deployment;
mod driver;
mod flow;
mod http;
mod kafka;
mod limits;
mod link;
mod pairs;
mod postgres;
mod power_cuts;
mod producer;
mod site;
mod soak;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
