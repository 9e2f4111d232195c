//! The configuration tables for AMQP 1.0.

pub mod broker;
pub mod listener;
