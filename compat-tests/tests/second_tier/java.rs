//! Tests the gateway against ActiveMQ Artemis, Qpid Broker-J and Qpid JMS.
//!
//! A JVM takes seconds to start, so each test checks several things.

mod brokers;
#[expect(dead_code, reason = "shared with the scenario tests")]
#[path = "../shared/harness.rs"]
mod harness;
mod listener;
mod mqtt;
#[expect(dead_code, reason = "shared with the fault tests")]
mod peers;
mod stock;
