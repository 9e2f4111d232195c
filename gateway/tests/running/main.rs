//! The gateway as a process, and what its operator sees of it. [gateway 4, 6.1, 7, 14]
#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod brokers;
mod clients;
mod logs;
mod operators;
mod reserved;
mod storage;
mod world;
