//! Tests that run the gateway as a process and observe it as an operator does.

mod brokers;
mod clients;
mod durable_paths;
mod earlier_folders;
mod expressions;
mod files;
mod first_mistakes;
mod history;
mod http;
mod logs;
mod operators;
mod own_file;
mod paths;
mod peer_writers;
mod polling;
mod privacy;
mod probe;
mod queues;
mod refusals;
mod renames;
mod report;
mod reserved;
mod secrets;
#[cfg(not(feature = "cluster"))]
mod standalone;
mod storage;
mod store_commands;
mod unattended;
mod unmatched;
mod variables;
