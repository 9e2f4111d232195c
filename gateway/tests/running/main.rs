//! The gateway as a process, and what its operator sees of it. [gateway 4, 6.1, 7, 14]
#![expect(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod brokers;
mod clients;
mod logs;
mod operators;
mod reserved;
mod storage;
mod world;
