//! Tests the gateway against ActiveMQ Artemis, Qpid Broker-J and Qpid JMS.
//!
//! A JVM takes seconds to start, so each test checks several things.

mod brokers;
mod listener;
mod mqtt;
mod stock;
