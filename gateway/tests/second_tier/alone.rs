//! Tests that need real seconds, a flood or a memory reading. They run one at a time.

mod acl_query;
mod brokers;
mod chain;
mod connection_loss;
mod contract;
mod fill;
mod inbound;
mod kills;
mod leaks;
mod loading;
mod logs;
mod operators;
mod outbound;
mod pairs;
mod queues;
mod quickstart;
mod reload;
mod renames;
mod reports;
mod unattended;
