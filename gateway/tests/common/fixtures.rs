//! The fixtures that the programs of both tiers share.

#![expect(dead_code, reason = "each program uses a part of the fixtures")]

pub(crate) mod brokers;
pub(crate) mod chain;
pub(crate) mod config;
pub(crate) mod contract;
pub(crate) mod queues;
pub(crate) mod quickstart;
pub(crate) mod reports;
pub(crate) mod routes;
pub(crate) mod running;
pub(crate) mod tables;
pub(crate) mod unattended;
